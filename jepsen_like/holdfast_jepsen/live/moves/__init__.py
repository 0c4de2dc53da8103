"""Runs in which `holdfast move` takes a running payment workload from one store to another. Begin with `run.py`."""
