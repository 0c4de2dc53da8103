"""Workloads that need access to the simulated nodes, and so cannot run live."""
