"""The stored formats of the lock table: log entries, snapshots and records on disk.

A change to the bytes that these modules write needs a new format level (`levels.py`).
"""
