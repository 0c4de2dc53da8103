"""The division of a client's database connections among calls, renewals and notifications.

A thread uses one connection at a time, also while it checks the tables. So `?max_connections=` sets the numbers of threads:

    max_connections     3   4   8   9   11
    notifications       1   1   1   1   1     only with psycopg; other drivers have one more to divide
    renewals            1   1   1   2   2
    calls               1   2   6   6   8     the sweep and an index build count as calls

Renewals get a quarter of the connections that are not for notifications, but one to eight. Calls get up to eight of the rest.

Invariants under a limit:
* The pool has exactly one connection for each thread, so a renewal never waits for one. `Database` keeps some outside the pool,
  but a thread takes or returns those before it asks the pool.
* The pool is never replaced. A new one would not count the connections of the old one that are still in use.

A low limit has a price:
* With one connection for calls, a call that hangs delays the others until its deadline, and the client does not add a missing
  index of due keys.
* A renewal that has timed out keeps its connection until that has been silent for 1 s. The next renewal may have to wait for it,
  and a lease under about 3 s can run out meanwhile.

The server may still list a connection that the client has closed and replaced. To test an application's engine, Holdfast briefly
opens its first connections twice, which can exceed the limit.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

RENEWAL_THREADS_MAX: Final = 8
"""The most threads for renewals. Another one starts only while all are busy."""
CONNECTIONS_PER_RENEWAL_THREAD: Final = 4


@dataclass(frozen=True, slots=True)
class ConnectionBudget:
    """The numbers of a client's threads that use connections. Without a limit, the sweep has a further one."""

    calls: int
    renewals: int
    is_limited: bool

    @property
    def can_build_index(self) -> bool:
        """Whether calls go on while an index build occupies a connection for minutes."""
        return self.calls > 1

    def build_pool_options(self) -> dict[str, Any]:
        """Return the arguments of `create_engine` for a pool that serves these threads."""
        if not self.is_limited:
            return {"pool_size": self.calls + 2}
        return {"pool_size": self.calls + self.renewals, "max_overflow": 0}


def divide_connections(limit: int | None, driver: str, calls_max: int) -> ConnectionBudget:
    """Return the budget of a client that may open `limit` connections with `driver`, of which at most `calls_max` serve calls."""
    if limit is None:
        return ConnectionBudget(calls_max, RENEWAL_THREADS_MAX, is_limited=False)
    listeners = 1 if driver == "psycopg" else 0
    pooled = limit - listeners
    renewals = max(1, min(pooled // CONNECTIONS_PER_RENEWAL_THREAD, RENEWAL_THREADS_MAX))
    return ConnectionBudget(min(pooled - renewals, calls_max), renewals, is_limited=True)
