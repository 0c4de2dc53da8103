"""An in-memory cluster with a virtual clock and fault injection, for testing code that uses locks.

    async def test_a_stale_worker_is_refused(holdfast_cluster):
        hf = holdfast_cluster.connect()
        async with hf.lock("payments/7") as grant:
            holdfast_cluster.expire(grant)
            ...

The fixture comes with the installation (pytest finds it by itself); `Cluster` works without pytest too. Clients, sessions,
leases, tokens, queues and retries are the real ones; only the network and the time are simulated. `check_handler` uses such a
cluster to test a payment handler with crashes, timeouts, late requests and duplicates.
"""

from holdfast.testing.checker.findings import UnsafeHandler
from holdfast.testing.checker.search import check_handler
from holdfast.testing.clock import VirtualClock, VirtualTime
from holdfast.testing.cluster import Cluster

__all__ = ["Cluster", "UnsafeHandler", "VirtualClock", "VirtualTime", "check_handler"]
