"""The parts of which `AsyncClient` is made: the acquire loop, locks, grants, elections, watches and operator calls.

The blocking client is built on the same parts. Programs import the public classes from `holdfast`.
"""
