"""Test program for typical uses of redis-py's own lock, in any version. Arguments: the ports of two nodes."""

from __future__ import annotations

import sys

import redis
from held import leader_dies
from redis.exceptions import LockError

first, second = (redis.StrictRedis("127.0.0.1", int(port)) for port in sys.argv[1:3])
name = f"redis-py {redis.__version__}"

mine = first.lock(name, timeout=60)
yours = second.lock(name, timeout=60, blocking_timeout=0.1)
assert mine.acquire()
assert not yours.acquire()
assert 0 < second.pttl(name) <= 60_000

stranger = second.lock(name, timeout=60)
stranger.local.token = b"somebody else"
try:
    stranger.release()
except LockError:
    pass
else:
    raise AssertionError("released by the wrong owner")

mine.extend(60)
assert 60_000 < second.pttl(name) <= 120_000
if hasattr(mine, "reacquire"):
    assert mine.reacquire()
    assert 0 < second.pttl(name) <= 60_000
mine.release()
assert yours.acquire()
yours.release()

endless = first.lock(name)
assert endless.acquire(blocking=False)
assert second.ttl(name) in (-1, None)  # None: how versions before 3 say it
assert not second.lock(name).acquire(blocking=False)
endless.release()
assert not second.exists(name)

brief = first.lock(name, timeout=1)
assert brief.acquire()
patient = second.lock(name, timeout=60, blocking_timeout=30)
assert patient.acquire()
try:
    brief.release()
except LockError:
    pass
else:
    raise AssertionError("released after it had expired")
patient.release()

mine = first.lock(name, timeout=60)
assert mine.acquire()
leader_dies()
assert not second.lock(name, timeout=60).acquire(blocking=False)
mine.extend(60)
mine.release()
with second.lock(name, timeout=60):
    pass
