"""Internals shared by the asynchronous and blocking clients: acquiring locks, running decorated functions, and operator calls."""
