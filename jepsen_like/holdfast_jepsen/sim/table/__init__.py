"""Simulations of the lock table and its Redis-compatible interface without Raft, which test far more cases per second."""
