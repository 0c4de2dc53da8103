"""Test program for celery-singleton's Redis backend, which clears its locks with SCAN. Arguments: two nodes' ports."""

from __future__ import annotations

import sys

from celery_singleton.backends import RedisBackend
from held import leader_dies

first, second = (RedisBackend(f"redis://127.0.0.1:{port}") for port in sys.argv[1:3])
names = [f"SINGLETONLOCK_{number}" for number in range(40)]
assert all(first.lock(name, "task-1") for name in names)
assert first.lock("OTHER_SINGLETON", "task-1", expiry=600)
leader_dies()
assert not second.lock(names[0], "task-2")
assert second.get(names[0]) == "task-1"
second.clear("SINGLETONLOCK_")
assert [first.get(name) for name in names] == [None] * len(names)
assert first.get("OTHER_SINGLETON") == "task-1"
first.unlock("OTHER_SINGLETON")
