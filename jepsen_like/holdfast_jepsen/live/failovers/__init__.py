"""Runs in which a SQL or Redis store loses its latest writes while workers hold locks. Begin with `run.py`.

Use `--jobs 1` on a busy machine: a starved client can lose its lock, which makes the run unknown.
"""
