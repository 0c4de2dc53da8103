"""Liveness checkers, which read the state of the simulated machines while a run proceeds."""
