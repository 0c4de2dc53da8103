"""The lock table's rules for `once`: running work, storing results, tracking unknown outcomes, and importing records.

The SQL stores call the same functions to decide what happens to a single key.
"""
