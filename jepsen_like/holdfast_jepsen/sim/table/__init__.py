"""Simulations of the lock table and the Redis port without Raft, which reach far more cases per second than a cluster."""
