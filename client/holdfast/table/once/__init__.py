"""The rules of the lock table for `once`: attempts, doubts, done records, verification periods and imported records.

The SQL stores call the same functions to decide what happens to a single key.
"""
