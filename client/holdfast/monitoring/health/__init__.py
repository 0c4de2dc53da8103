"""The health checks of a cluster, shared by `holdfast doctor` and the console.

A check turns the reports of the nodes into findings, and prints nothing. `diagnosis.py` runs all checks.
"""
