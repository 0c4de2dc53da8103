"""Who belongs to a cluster, as its log says it: names, addresses, and who votes. Plain values and their bytes.

    time 0   a cluster is founded by the nodes that cluster.yml names: its configuration has index 0, and stands in no entry
    time 1   an entry of the log holds another configuration, whole: it counts from the moment when it is appended
    time 2   a snapshot holds the last configuration before its end in front of the host's state

Rule: a configuration differs from the one before it by one node, so that any majority of one meets any majority of the other
(Raft's thesis, 4.1). Who changes it, and when that is safe, is decided by `membership`.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final

import msgpack

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

FORMAT_VERSION: Final = 1
MEMBERS_MAX: Final = 9
"""As many as cluster.yml may name: each grant waits for a majority of the disks."""
NAME_BYTES_MAX: Final = 255
ADDRESS_BYTES_MAX: Final = 512
PORT_MAX: Final = 65_535
DIRECTORY_BYTES: Final = 16
NUMBER_MAX: Final = 2**62
"""Terms, indices and stamps stay below this, so that they fit msgpack and signed 64-bit files."""
PACKED_BYTES_MAX: Final = 64 * 1024
"""More than so many members with the longest names and addresses take."""

SNAPSHOT_MAGIC: Final = b"\xc1HFMEMB1"
"""What a payload begins with if a configuration stands in front of the state. No msgpack value begins with 0xc1."""
_SECTION = struct.Struct("<QI")


class Unreadable(ValueError):
    """These bytes are no configuration that this version can read."""


@dataclass(frozen=True, slots=True)
class Member:
    """One node. `raft`: host and port where other nodes find it; `http`: the URL where callers do."""

    name: str
    raft: tuple[str, int] = ("", 0)
    http: str = ""
    votes: bool = True
    """False: it learns. It gets the log, and counts in no majority."""
    directory: str = ""
    """The id of its data directory, as the leader knew it when it wrote this; empty: it has not come yet."""
    admission: int = 0
    """Index of the entry that admitted that directory; 0: of a founder (see `peers`)."""


@dataclass(frozen=True, slots=True)
class Configuration:
    """The members, sorted by name. `index`: of the entry that says so; 0: the founders. `epoch`: of the cluster.yml of the leader
    that wrote it; a file with a later one knows better where its nodes are."""

    index: int
    members: tuple[Member, ...]
    epoch: int = 0

    @property
    def names(self) -> frozenset[str]:
        return frozenset([member.name for member in self.members])

    @property
    def voters(self) -> frozenset[str]:
        return frozenset([member.name for member in self.members if member.votes])

    @property
    def learner(self) -> Member | None:
        """The one that is to become a voter. There is one at the most."""
        return next((member for member in self.members if not member.votes), None)

    def member(self, name: str) -> Member | None:
        return next((member for member in self.members if member.name == name), None)

    def with_learner(self, member: Member) -> tuple[Member, ...]:
        """The members, and one that learns."""
        return _sorted([*self.members, replace(member, votes=False)])

    def with_vote(self, name: str) -> tuple[Member, ...]:
        """The members, and `name` votes."""
        return tuple([replace(m, votes=m.votes or m.name == name) for m in self.members])

    def without(self, name: str) -> tuple[Member, ...]:
        """The other members."""
        return tuple([member for member in self.members if member.name != name])


@dataclass(frozen=True, slots=True)
class Electorate:
    """Who votes, from the point of view of `node`."""

    node: str
    voters: frozenset[str]

    @property
    def is_voter(self) -> bool:
        """Whether the node itself votes. Others may ask for its vote all the same (`Election.on_vote_request`)."""
        return self.node in self.voters

    @property
    def others(self) -> frozenset[str]:
        return self.voters - {self.node}

    def decides(self, others: Iterable[str]) -> bool:
        """Whether the node, together with these, is a majority."""
        return is_majority([self.node, *others], self.voters)


def is_majority(names: Iterable[str], voters: frozenset[str]) -> bool:
    """Whether these decide, where `voters` vote. Whoever does not vote does not count."""
    return 2 * len(voters.intersection(names)) > len(voters)


def founders(names: Iterable[str]) -> Configuration:
    """The configuration of a cluster whose members have never changed."""
    return Configuration(0, _sorted(map(Member, names)))


def located(
    configuration: Configuration, places: Mapping[str, Member], epoch: int
) -> tuple[Member, ...]:
    """The members, each where it is: `places` are those of a cluster.yml of this epoch."""
    is_newer = configuration.index == 0 or epoch > configuration.epoch
    return tuple(
        [
            replace(member, raft=place.raft, http=place.http)
            if is_newer and (place := places.get(member.name)) is not None
            else member
            for member in configuration.members
        ]
    )


def pack(members: Iterable[Member], epoch: int = 0) -> bytes:
    """Equal members give equal bytes."""
    fields = [
        [m.name, m.raft[0], m.raft[1], m.http, m.votes, m.directory, m.admission]
        for m in _sorted(members)
    ]
    packed: bytes = msgpack.packb([FORMAT_VERSION, epoch, fields])
    return packed


def unpack(index: int, data: bytes) -> Configuration:
    """What entry `index` says. Raises `Unreadable` for anything that `pack` does not write."""
    if len(data) > PACKED_BYTES_MAX:
        raise Unreadable("a configuration over the limit")
    try:
        version, epoch, fields = msgpack.unpackb(
            data, strict_map_key=True, max_map_len=0, max_ext_len=0
        )
    except (ValueError, TypeError, msgpack.UnpackException, RecursionError):
        raise Unreadable("not a configuration") from None
    if type(version) is not int or version != FORMAT_VERSION or type(fields) is not list:
        raise Unreadable("a configuration of an unknown version")
    if type(epoch) is not int or not 0 <= epoch < NUMBER_MAX:
        raise Unreadable("a configuration of no epoch")
    members = tuple([_member(each) for each in fields])
    names = [member.name for member in members]
    if not 0 < len(members) <= MEMBERS_MAX or names != sorted(set(names)):
        raise Unreadable("a configuration names each member once, in order")
    if not any(member.votes for member in members):
        raise Unreadable("a configuration in which nobody votes")
    return Configuration(index, members, epoch)


def _member(fields: Any) -> Member:
    types = [str, str, int, str, bool, str, int]
    if type(fields) is not list or [type(each) for each in fields] != types:
        raise Unreadable("a member has seven fields")
    name, host, port, http, votes, directory, admission = fields
    sizes = [len(text.encode("utf-8", "replace")) for text in (name, host, http)]
    if not 0 < sizes[0] <= NAME_BYTES_MAX or max(sizes[1:]) > ADDRESS_BYTES_MAX:
        raise Unreadable("a member's name or address is over the limit")
    is_id = len(directory) == 2 * DIRECTORY_BYTES and set(directory) <= set("0123456789abcdef")
    if not (is_id or not directory) or not 0 <= admission < NUMBER_MAX or not 0 <= port <= PORT_MAX:
        raise Unreadable("a member that cannot be")
    return Member(name, (host, port), http, votes, directory, admission)


def _sorted(members: Iterable[Member]) -> tuple[Member, ...]:
    return tuple(sorted(members, key=lambda member: member.name))


# In a snapshot.


def wrap(configuration: Configuration | None, state: bytes) -> bytes:
    """The payload of a snapshot: the state, and in front of it the configuration, unless it is still that of the founders."""
    if configuration is None or configuration.index == 0:
        return state
    packed = pack(configuration.members, configuration.epoch)
    return SNAPSHOT_MAGIC + _SECTION.pack(configuration.index, len(packed)) + packed + state


def unwrap(payload: bytes) -> tuple[Configuration | None, bytes]:
    """(configuration, state). None: the members had never changed. Raises `Unreadable`."""
    if not payload.startswith(SNAPSHOT_MAGIC):
        return None, payload
    begin = len(SNAPSHOT_MAGIC) + _SECTION.size
    if len(payload) < begin:
        raise Unreadable("the configuration is cut off")
    index, length = _SECTION.unpack_from(payload, len(SNAPSHOT_MAGIC))
    return unpack(index, payload[begin : begin + length]), payload[begin + length :]
