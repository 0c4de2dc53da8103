"""Fixtures of the framework integration tests."""

from kit.frameworks import locks, logging_as_before, module_locks, signals, unreachable

__all__ = ["locks", "logging_as_before", "module_locks", "signals", "unreachable"]
