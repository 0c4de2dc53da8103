"""The lock table: a deterministic state machine that turns log entries into outcomes.

Start with `machine.py` (the order of work within an entry), then read `table.py` (granting a waiter) and `rules/lock_rules.py`
(sessions, acquire and release). `operations.py` and `outcomes.py` define the inputs and outputs of the machine, and `entities.py`
and `state.py` define its state. Nothing in this package uses a clock, a socket or a disk.

The folders have no order of imports, because they are topics. A topic such as `once/`, `redis/` or `limits/` has both data, which
`state.py` imports, and rules, which import `state.py`. An order would scatter each topic. The modules have no import cycles.
"""
