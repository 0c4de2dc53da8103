"""A real Redis Cluster of three primaries on free loopback ports. It needs Redis 7 or later, for `cluster-port`."""

from __future__ import annotations

import contextlib
import itertools
import time
from typing import TYPE_CHECKING, Any, Final

from holdfast_coordinator.local_cluster import find_free_ports
from holdfast_jepsen.servers import POLL_SECONDS, CannotStart
from holdfast_jepsen.servers.redis import RedisServer

if TYPE_CHECKING:
    from collections.abc import Iterator

SLOT_RANGES: Final = ((0, 5460), (5461, 10922), (10923, 16383))
FORMED_WITHIN_SECONDS: Final = 60.0


def run_cluster_command(node: RedisServer, *arguments: object) -> Any:
    """Run a subcommand of `CLUSTER` on `node`, and return its unparsed response."""
    with node.client() as client:
        return client.execute_command("CLUSTER", *arguments)


@contextlib.contextmanager
def run_redis_cluster() -> Iterator[list[RedisServer]]:
    """Run a cluster during a `with` block, and yield its nodes in the order of `SLOT_RANGES`."""
    with contextlib.ExitStack() as stack:
        bus_ports: dict[RedisServer, int] = {}
        for epoch, slots in enumerate(SLOT_RANGES, 1):
            port, bus_port = find_free_ports(2)
            settings = ["--cluster-enabled", "yes", "--cluster-port", str(bus_port)]
            node = stack.enter_context(RedisServer(port=port, settings=settings))
            bus_ports[node] = bus_port
            run_cluster_command(node, "SET-CONFIG-EPOCH", epoch)
            run_cluster_command(node, "ADDSLOTSRANGE", *slots)
        for node, other in itertools.combinations(bus_ports, 2):
            run_cluster_command(node, "MEET", "127.0.0.1", other.port, bus_ports[other])
        for _ in range(int(FORMED_WITHIN_SECONDS / POLL_SECONDS)):
            if all("cluster_state:ok" in run_cluster_command(each, "INFO") for each in bus_ports):
                break
            time.sleep(POLL_SECONDS)  # other processes: there is no event to wait for
        else:
            raise CannotStart("the Redis nodes did not form a cluster")
        yield list(bus_ports)
