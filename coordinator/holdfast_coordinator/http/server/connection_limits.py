"""The limits on a node's client connections, which the HTTP port and the Redis port share.

Connections count towards the limits from the moment of acceptance, including those that never complete TLS. A
connection above a limit is reset, which is cheaper than any response, and the client tries another node.
"""

from __future__ import annotations

import asyncio
import ipaddress
import math
import time
from collections import Counter
from typing import TYPE_CHECKING, Any, Final

import structlog

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_coordinator.http.server.connection_reserve import Guest

log = structlog.get_logger("holdfast.http")

IPV6_NETWORK_BITS: Final = 64
"""Length of the IPv6 prefix whose addresses count as a single client."""

LOG_INTERVAL_SECONDS: Final = 60.0
"""The least time between two log lines about one limit, because refused clients retry many times a second."""

REASON_CONNECTION_LIMIT: Final = "connections_max"
REASON_PER_PEER_LIMIT: Final = "connections_per_peer_max"


class ConnectionLimiter:
    """A limit on open connections, in total and per client address.

    `on_dropped` is called with the reason whenever a connection is rejected or aborted. `now` returns seconds, and spaces the
    log lines.
    """

    def __init__(
        self,
        total_max: int,
        per_peer_max: int,
        on_dropped: Callable[[str], object] = lambda _: None,
        now: Callable[[], float] = time.perf_counter,  # noqa: TID251 - only the default
    ) -> None:
        self._total_max = total_max
        self._per_peer_max = per_peer_max
        self._by_peer: dict[str, int] = {}
        self._now = now
        self._logged_at: dict[str, float] = {}
        self._unlogged_refusals: Counter[str] = Counter()
        self.on_dropped = on_dropped
        self.count = 0

    @property
    def is_full(self) -> bool:
        """Whether the limit on all connections is reached."""
        return self.count >= self._total_max

    def try_reserve_slot(self, peer: str) -> bool:
        """Reserve a connection slot for `peer`, or report the exceeded limit and return False."""
        peer_count = self._by_peer.get(peer, 0)
        if self.is_full or peer_count >= self._per_peer_max:
            self.report_refusal(
                REASON_CONNECTION_LIMIT if self.is_full else REASON_PER_PEER_LIMIT, peer
            )
            return False
        self._by_peer[peer] = peer_count + 1
        self.count += 1
        return True

    def release_slot(self, peer: str) -> None:
        """Release a connection slot that was reserved for `peer`."""
        self.count -= 1
        remaining = self._by_peer[peer] - 1
        if remaining:
            self._by_peer[peer] = remaining
        else:
            del self._by_peer[peer]

    def report_refusal(self, limit: str, peer: str) -> None:
        """Count a connection of `peer` that is reset because of `limit`, and log the limit unless that was done recently."""
        self.on_dropped(limit)
        self._unlogged_refusals[limit] += 1
        now = self._now()
        if now - self._logged_at.get(limit, -math.inf) >= LOG_INTERVAL_SECONDS:
            self._logged_at[limit] = now
            log.warning(
                "connection_limit_reached",
                limit=limit,
                maximum=self._total_max if limit == REASON_CONNECTION_LIMIT else self._per_peer_max,
                peer=peer,
                refused=self._unlogged_refusals.pop(limit),
            )

    def measure_usage(self) -> dict[str, tuple[int, int]]:
        """Return the usage and the maximum of both limits by name; the per-peer usage is that of the busiest peer."""
        return {
            REASON_CONNECTION_LIMIT: (self.count, self._total_max),
            REASON_PER_PEER_LIMIT: (max(self._by_peer.values(), default=0), self._per_peer_max),
        }


def normalize_peer_address(peername: Any) -> str:
    """Return the IPv4 address or IPv6 network under which a socket's peer counts towards connection limits."""
    try:
        address = ipaddress.ip_address(str(peername[0]).partition("%")[0])
    except ValueError, TypeError, IndexError:
        return ""
    if isinstance(address, ipaddress.IPv6Address):
        if address.ipv4_mapped is not None:
            return str(address.ipv4_mapped)
        return str(ipaddress.IPv6Network((address, IPV6_NETWORK_BITS), strict=False))
    return str(address)


class SlotHoldingProtocol(asyncio.Protocol):
    """The base protocol of HTTP and Redis connections that occupy a slot in the connection limiter.

    A subclass sets `was_established` in `connection_made` and calls `release_slot` in `connection_lost`. If the TLS
    handshake fails, the listener releases the slot instead.
    """

    connection_limiter: ConnectionLimiter
    release_slot: Callable[[], object]
    was_established = False
    guest: Guest | None = None
    """The connection's place in the reserve, if the node was full when it accepted the connection."""
