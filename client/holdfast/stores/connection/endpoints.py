"""The list of cluster addresses: its parsing, failover, and discovery of new members."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast.stores.connection.activity import Activity

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

DISCOVERED_ENDPOINTS_MAX: Final = 16
"""The maximum number of addresses accepted from a node's member list."""
CLUSTER_NODES_MIN: Final = 3
"""The nodes of the smallest cluster that survives a failure. A client with fewer addresses may reach them through a proxy."""


class Endpoints:
    """The addresses of the cluster's nodes, and the one currently in use.

    Each client tries the members in its own random order, so the clients of a failed node spread over the others. It keeps its
    endpoint until that fails, or until it moves to the leader (`leader_endpoint.py`) or back home (`rebalancing.py`).

    Configured addresses that the cluster no longer lists as members may be switched off, so they are tried only after every
    member has failed.
    """

    def __init__(self, addresses: Sequence[str], draw: Callable[[], float]) -> None:
        """Start at a random address to spread the load. `draw` returns a uniform number in [0, 1)."""
        self._configured: Final = tuple(addresses)
        self.all: tuple[str, ...] = self._configured
        """The configured addresses, followed by those discovered from the cluster."""
        self._members: tuple[str, ...] = _shuffle(self._configured, draw)
        self._failed: set[str] = set()
        """The endpoints that have failed since the last definite response."""
        self.draw: Final = draw
        self.current: str = self.home
        """The endpoint that gets the next request."""
        self.activity: Final = Activity()
        self.has_node_addresses: bool = False
        """Whether a node has named one of the endpoints as the leader's address, which shows that they are not those of proxies."""
        self.leader: str = ""
        """The leader's address as a node last reported it, or an empty string."""
        self.on_new_leader: Callable[[], None] = lambda: None
        """A callback that runs when a node reports another leader than before."""
        self.on_overloaded: Callable[[], None] = lambda: None
        """A callback that runs after the client switches away from an overloaded endpoint."""
        self.on_success: Callable[[], None] = lambda: None
        """A callback that runs after a definite response on the general path, which every renewal takes."""

    def __len__(self) -> int:
        return len(self.all)

    @property
    def home(self) -> str:
        """The first member in this client's order, where it begins, and where it belongs while it is quiet."""
        return self._members[0]

    @property
    def may_hide_nodes(self) -> bool:
        """Whether there are so few addresses that only a new connection to the same one may reach another node."""
        return len(self.all) < CLUSTER_NODES_MIN

    def may_move_to(self, endpoint: str) -> bool:
        """Return whether `endpoint` is another known address, and has TLS if the current one has. It gets the credential."""
        if endpoint == self.current or endpoint not in self.all:
            return False
        return endpoint.startswith("https:") or not self.current.startswith("https:")

    def next_after(self, endpoint: str) -> str:
        """Return the address to try after `endpoint`: the next member in this client's order, unless all have failed."""
        members = self._members
        if self._failed.issuperset(members):
            for each in self.all:
                if each not in self._failed:
                    return each
        return members[(members.index(endpoint) + 1) % len(members) if endpoint in members else 0]

    def fail_over_from(self, endpoint: str) -> None:
        """Fail over from `endpoint` to the next one, unless another request already has."""
        if endpoint == self.current:
            self._failed.add(endpoint)
            self.current = self.next_after(endpoint)
            if self._failed.issuperset(self.all):
                self._failed.clear()

    def record_success(self) -> None:
        """Clear the set of failed endpoints, because a node has answered a request."""
        self._failed.clear()
        self.on_success()

    def mark_overloaded(self, endpoint: str) -> None:
        """Switch away from an overloaded endpoint temporarily."""
        self.fail_over_from(endpoint)
        self.on_overloaded()

    def update_members(self, reporter: str, addresses: Sequence[str]) -> None:
        """Update the discovered addresses from the member list that one node reported.

        That node already has the client's credential. Its list is ignored if the client reaches it at an address that is
        not on the list, such as a proxy, because the listed addresses would not work. A TLS endpoint never adds plaintext
        ones.
        """
        scheme = reporter.partition("://")[0]
        if reporter in addresses and reporter in self.all:
            new = [each for each in addresses if each.partition("://")[0] == scheme]
            del new[DISCOVERED_ENDPOINTS_MAX:]
            self._members = _reorder(self._members, new, self.draw)
            self.all = tuple(dict.fromkeys([*self._configured, *new]))

    def set_leader(self, leader: str) -> None:
        """Record the leader's address as reported by a node."""
        self.has_node_addresses |= leader in self.all
        if leader != self.leader:
            self.leader = leader
            self.on_new_leader()

    def switch_to(self, endpoint: str) -> None:
        """Send requests to `endpoint` until it fails."""
        self.current = endpoint


def _shuffle(addresses: Sequence[str], draw: Callable[[], float]) -> tuple[str, ...]:
    """Return the addresses in a random order. If `draw` always returns 0, that is the given order."""
    others = list(addresses)
    first = others.pop(int(draw() * len(others)) % len(others))
    return first, *sorted(others, key=lambda _: draw())


def _reorder(
    order: Sequence[str], members: Sequence[str], draw: Callable[[], float]
) -> tuple[str, ...]:
    """Return `members` in the existing `order`, with each new one at a random place, so that it gets its share of the homes."""
    reordered = [each for each in order if each in members]
    for each in members:
        if each not in reordered:
            places_from_end = int(draw() * (len(reordered) + 1))
            reordered.insert(len(reordered) - places_from_end, each)
    return tuple(reordered)


def parse_endpoints(endpoints: str | Sequence[str], *, has_tls: bool = False) -> tuple[str, ...]:
    """Parse a comma-separated string or a sequence of addresses into base URLs without a trailing slash.

    A console URL (`http://a:7601/ui/`) stands for its node. An address without a scheme means `https://` if the client has
    TLS settings (`has_tls`) or another address has that scheme, and otherwise `http://`.

    Raises:
        ValueError: The list is empty, has a scheme other than http or https, has a separator other than a comma, or has
            `http://` in spite of `has_tls`.
    """
    parts = endpoints.split(",") if isinstance(endpoints, str) else list(endpoints)
    is_encrypted = has_tls or any(each.strip().startswith("https://") for each in parts)
    default_scheme = "https" if is_encrypted else "http"
    found: list[str] = []
    for part in (each.strip().rstrip("/") for each in parts):
        if not part:
            continue
        address = part if "://" in part else f"{default_scheme}://{part}"
        scheme, _, rest = address.partition("://")
        if scheme not in ("http", "https") or not rest:
            raise ValueError(
                f"an endpoint must be http://host:port or https://host:port, not {part!r}"
            )
        if ";" in part or len(part.split()) > 1:
            raise ValueError(f"invalid endpoint {part!r}: endpoints must be separated by commas")
        host, _, path = rest.partition("/")
        if has_tls and scheme == "http":
            raise ValueError(_describe_plaintext_refusal(host))
        if path.partition("#")[0].strip("/") == "ui":
            address = f"{scheme}://{host}"
        if address not in found:
            found.append(address)
    if not found:
        raise ValueError("no endpoint was given; for example http://127.0.0.1:7601")
    return tuple(found)


def _describe_plaintext_refusal(authority: str) -> str:
    """Explain why a client with TLS settings sends nothing to `http://authority`. The text omits a login in `authority`."""
    host = authority.rpartition("@")[2]
    return (
        f"TLS is configured, but http://{host} would get the requests and the token unencrypted; write https://{host}. "
        "If the cluster has no TLS, remove the TLS settings: tls=, --ca and --cert, HOLDFAST_CA_FILE and HOLDFAST_CERTIFICATE_FILE"
    )
