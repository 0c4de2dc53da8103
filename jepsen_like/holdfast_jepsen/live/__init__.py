"""Live runs: the simulator's workloads, histories and checkers, applied to real node and client processes."""
