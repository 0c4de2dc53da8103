"""Test program for pottery's Redlock with a single address. Arguments: the ports of two nodes."""

from __future__ import annotations

import sys

import redis
from held import leader_dies
from pottery import Redlock, ReleaseUnlockedLock

first, second = (redis.Redis("127.0.0.1", int(port)) for port in sys.argv[1:3])
mine = Redlock(key="pottery", masters={first}, auto_release_time=60)
yours = Redlock(key="pottery", masters={second}, auto_release_time=60)
assert mine.acquire()
assert not yours.acquire(blocking=False)
assert mine.locked() > 5
mine.extend()
try:
    yours.release()
except ReleaseUnlockedLock:
    pass
else:
    raise AssertionError("released by the wrong owner")
mine.release()
with yours:
    assert not mine.acquire(blocking=False)
    leader_dies()
    assert not mine.acquire(blocking=False)
    yours.extend()
assert mine.acquire()
mine.release()
