"""Online checkers of safety and liveness, which read the state of the simulated nodes while a run proceeds."""
