"""Test program for redlock-py with a single address. Arguments: the ports of two nodes."""

from __future__ import annotations

import sys

from held import leader_dies
from redlock import Lock, Redlock

first, second = (
    Redlock([{"host": "127.0.0.1", "port": int(port), "db": 0}], retry_count=1)
    for port in sys.argv[1:3]
)
mine = first.lock("redlock-py", 60_000)
assert mine
assert mine.validity > 5_000
assert not second.lock("redlock-py", 60_000)
second.unlock(Lock(0, "redlock-py", "somebody else"))
assert not second.lock("redlock-py", 60_000)
first.unlock(mine)
yours = second.lock("redlock-py", 60_000)
assert yours
leader_dies()
assert not first.lock("redlock-py", 60_000)
second.unlock(yours)
assert first.lock("redlock-py", 60_000)
