"""The few connections beyond `connections_max` on which a full node still serves probes, metrics and `doctor`.

Without them, a supervisor would kill a healthy node because it is popular. Only the request tells a probe from a worker, so
the HTTP port admits any connection as a *guest* while the reserve has room. A guest gets one request, which is authenticated
as usual. It is reset if that request is not one of `RESERVE_ROUTES`, or when `GUEST_SECONDS_MAX` have passed.

The workers that a full node turns away keep trying, and would occupy the whole reserve. So an address whose last guest was
reset may use only the first half of it.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable

GUESTS_MAX: Final = 32
"""Connections in the reserve. Their file descriptors come from those that the node keeps for itself."""

GUESTS_PER_PEER_MAX: Final = 4
"""Guests from one address: two probes, a scrape and `doctor` at the same time."""

GUEST_SECONDS_MAX: Final = 5.0
"""The lifetime of a guest, including its TLS handshake; five intercontinental round trips with one lost packet take under 3 s."""

TURNED_AWAY_PEERS_MAX: Final = 10_000
"""The number of addresses remembered for having been turned away, which take about 1.5 MB."""

RESERVE_ROUTES: Final = frozenset(
    {
        "GET /healthz",
        "GET /readyz",
        "GET /metrics",
        "GET /v1/cluster",
        "GET /v1/cluster/node",
        "GET /v1/verification",
        "POST /v1/closed/read",
    }
)
"""The routes of probes, scrapes and `doctor`. None of them changes anything, or waits for a lock or an event."""


class Guest(NamedTuple):
    """The two decisions about a connection in the reserve, of which its request calls for one."""

    welcome: Callable[[], None]
    """Record that the connection is served."""
    turn_away: Callable[[asyncio.Transport | None], None]
    """Reset the connection's transport, if it still has one, and report the limit."""


class ConnectionReserve:
    """The count of a port's guests, in total and per client address."""

    def __init__(self) -> None:
        self._by_peer: Counter[str] = Counter()
        self._turned_away: OrderedDict[str, None] = OrderedDict()

    @property
    def count(self) -> int:
        """The number of guests."""
        return self._by_peer.total()

    def try_admit(self, peer: str) -> bool:
        """Take a place for a connection of `peer`, and return whether there was one."""
        places = GUESTS_MAX // 2 if peer in self._turned_away else GUESTS_MAX
        if self.count >= places or self._by_peer[peer] >= GUESTS_PER_PEER_MAX:
            return False
        self._by_peer[peer] += 1
        return True

    def release(self, peer: str) -> None:
        """Free the place of a connection of `peer`."""
        self._by_peer[peer] -= 1
        if not self._by_peer[peer]:
            del self._by_peer[peer]

    def record_served(self, peer: str) -> None:
        """Let `peer` use the whole reserve, because it has used a place as intended."""
        self._turned_away.pop(peer, None)

    def record_turned_away(self, peer: str) -> None:
        """Keep `peer` out of the second half of the reserve, until one of its guests is served."""
        self._turned_away[peer] = None
        if len(self._turned_away) > TURNED_AWAY_PEERS_MAX:
            self._turned_away.popitem(last=False)
