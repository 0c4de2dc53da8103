"""Test program for python-redis-lock, which waits with BLPOP. Arguments: the ports of two nodes."""

from __future__ import annotations

import sys
import threading

import redis
import redis_lock
from held import leader_dies

first, second = (redis.StrictRedis("127.0.0.1", int(port)) for port in sys.argv[1:3])
name = "python-redis-lock"

mine = redis_lock.Lock(first, name, expire=60)
yours = redis_lock.Lock(second, name, expire=60)
assert mine.acquire()
assert not yours.acquire(blocking=False)
assert not yours.acquire(timeout=1)
mine.extend(120)
assert 60 < second.ttl(f"lock:{name}") <= 120
try:
    yours.release()
except redis_lock.NotAcquired:
    pass
else:
    raise AssertionError("released by the wrong owner")

waiting = threading.Thread(target=yours.acquire)
waiting.start()
mine.release()
waiting.join(30)
assert not waiting.is_alive(), "nobody told who waited"
assert yours.get_owner_id() == yours.id
yours.reset()
assert not mine.locked()
with redis_lock.Lock(first, name, expire=15, auto_renewal=True):
    assert yours.locked()
    leader_dies()
    assert not yours.acquire(blocking=False)
assert yours.acquire(timeout=30)
yours.release()

# A database of its own, because reset_all takes every lock that it finds.
first, second = (redis.StrictRedis("127.0.0.1", int(port), db=5) for port in sys.argv[1:3])
locks = [redis_lock.Lock(first, f"{name}-{number}") for number in range(30)]
assert all(each.acquire() for each in locks)
redis_lock.reset_all(second)
assert not any(each.locked() for each in locks)
