"""Workloads: the operations that clients perform while the nemesis injects faults."""
