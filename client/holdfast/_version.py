__version__ = "0.9.0"

PREVIOUS_RELEASE = "0.8.0"
"""The oldest release whose nodes and workers may run beside this one."""
