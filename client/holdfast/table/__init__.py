"""The lock table: a deterministic state machine that turns log entries into outcomes.

Start with `machine.py` (the order of work within an entry), then read `table.py` (granting a waiter) and `rules/lock_rules.py`
(sessions, acquire and release). `operations.py` and `outcomes.py` define the inputs and outputs of the machine, and `entities.py`
and `state.py` define its state. Nothing in this package uses a clock, a socket or a disk.
"""
