"""Runs in which a SQL or Redis store loses its latest writes while workers hold locks. Begin with `run.py`."""
