"""The evidence that a SQL store has lost data through a restore, a failover or dropped tables.

Begin with `markers.py`. Each database adds signs of its own, and `calls/loss_checks.py` decides what follows from them.
"""
