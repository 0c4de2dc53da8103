"""Cluster membership as immutable values, and its encoding in log entries and snapshots.

The initial configuration lists the nodes of cluster.yml, has index 0, and is in no log entry. Each later configuration
is stored whole in one entry and takes effect when appended. A snapshot stores its last configuration before the host's
state.

Consecutive configurations differ by one node, so their quorums overlap (Raft thesis, 4.1). `reconfiguration` decides
when a change is safe.

Until the log has a membership entry, the file `peers` keeps the initial members, so editing cluster.yml cannot change the quorum.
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
"""Maximum number of cluster members; kept small because each commit waits for a quorum of disks."""
NAME_BYTES_MAX: Final = 255
ADDRESS_BYTES_MAX: Final = 512
PORT_MAX: Final = 65_535
DIRECTORY_BYTES: Final = 16
NUMBER_MAX: Final = 2**62
"""Exclusive upper bound of terms, indices and timestamps, so that they fit signed 64-bit integers."""
PACKED_BYTES_MAX: Final = 64 * 1024
"""Maximum size of an encoded membership, above that of a full cluster with the longest names and addresses."""

SNAPSHOT_MAGIC: Final = b"\xc1HFMEMB1"
"""Prefix of a snapshot payload that includes the membership; no msgpack value starts with 0xc1."""
_SNAPSHOT_SECTION_HEADER = struct.Struct("<QI")


class ConfigurationDecodeError(ValueError):
    """An encoded cluster membership is malformed or has an unsupported version."""


@dataclass(frozen=True, slots=True)
class Member:
    """One cluster member, with its peer address (`raft`) and its client URL (`http`)."""

    name: str
    raft: tuple[str, int] = ("", 0)
    http: str = ""
    votes: bool = True
    """Whether the member is a voter; a learner receives the log but counts in no quorum."""
    directory: str = ""
    """The id of the member's data directory, or empty if the leader did not know it yet."""
    admit_index: int = 0
    """The log index that admitted the member's data directory, or 0 for an initial member's original directory."""


@dataclass(frozen=True, slots=True)
class Configuration:
    """The cluster's membership at one point in the log.

    Attributes:
        index: Log index of the membership entry, or 0 for the initial members.
        members: The members, sorted by name.
        epoch: Revision of the leader's cluster.yml. A file with a higher epoch overrides the members' addresses.
    """

    index: int
    members: tuple[Member, ...]
    epoch: int = 0

    @property
    def names(self) -> frozenset[str]:
        """The names of all members."""
        return frozenset([member.name for member in self.members])

    @property
    def voters(self) -> frozenset[str]:
        """The names of the voting members."""
        return frozenset([member.name for member in self.members if member.votes])

    @property
    def learner(self) -> Member | None:
        """The one non-voting member, or None if all members vote."""
        return next((member for member in self.members if not member.votes), None)

    def member(self, name: str) -> Member | None:
        """Return the member with this name, or None."""
        return next((member for member in self.members if member.name == name), None)

    def with_learner(self, member: Member) -> tuple[Member, ...]:
        """Return the members with `member` added as a learner."""
        return _sort_by_name([*self.members, replace(member, votes=False)])

    def with_promoted_learner(self, name: str) -> tuple[Member, ...]:
        """Return the members with `name` promoted to voter."""
        return tuple([replace(m, votes=m.votes or m.name == name) for m in self.members])

    def without_member(self, name: str) -> tuple[Member, ...]:
        """Return the members with `name` removed."""
        return tuple([member for member in self.members if member.name != name])


@dataclass(frozen=True, slots=True)
class VoterSet:
    """The cluster's voters, as seen from one node."""

    node: str
    voters: frozenset[str]

    @property
    def is_voter(self) -> bool:
        """Whether this node is a voter according to its own log."""
        return self.node in self.voters

    @property
    def other_voters(self) -> frozenset[str]:
        """The voters other than this node."""
        return self.voters - {self.node}

    def has_quorum_with(self, others: Iterable[str]) -> bool:
        """Return whether this node and `others` together form a quorum."""
        return is_majority([self.node, *others], self.voters)


def is_majority(names: Iterable[str], voters: frozenset[str]) -> bool:
    """Return whether `names` includes more than half of `voters`."""
    return 2 * len(voters.intersection(names)) > len(voters)


def initial_configuration(names: Iterable[str]) -> Configuration:
    """Return the initial membership of a cluster with these nodes."""
    return Configuration(0, _sort_by_name(map(Member, names)))


def resolve_member_addresses(
    configuration: Configuration, places: Mapping[str, Member], epoch: int
) -> tuple[Member, ...]:
    """Return the members, with the addresses from cluster.yml if that file is newer than the log entry."""
    is_newer = configuration.index == 0 or epoch > configuration.epoch
    return tuple(
        [
            replace(member, raft=place.raft, http=place.http)
            if is_newer and (place := places.get(member.name)) is not None
            else member
            for member in configuration.members
        ]
    )


def encode_members(members: Iterable[Member], epoch: int = 0) -> bytes:
    """Encode a member list deterministically as msgpack."""
    fields = [
        [m.name, m.raft[0], m.raft[1], m.http, m.votes, m.directory, m.admit_index]
        for m in _sort_by_name(members)
    ]
    packed: bytes = msgpack.packb([FORMAT_VERSION, epoch, fields])
    return packed


def decode_configuration(index: int, data: bytes) -> Configuration:
    """Decode and validate the member list stored at log index `index`.

    Raises:
        Unreadable: The data is malformed or has an unsupported version.
    """
    if len(data) > PACKED_BYTES_MAX:
        raise ConfigurationDecodeError(
            f"the member list has {len(data)} bytes; the limit is {PACKED_BYTES_MAX}"
        )
    try:
        version, epoch, fields = msgpack.unpackb(
            data, strict_map_key=True, max_map_len=0, max_ext_len=0
        )
    except ValueError, TypeError, msgpack.UnpackException, RecursionError:
        raise ConfigurationDecodeError(
            "the member list is not a valid msgpack array of three fields"
        ) from None
    if type(version) is not int or version != FORMAT_VERSION or type(fields) is not list:
        raise ConfigurationDecodeError("the member list has an unknown format version")
    if type(epoch) is not int or not 0 <= epoch < NUMBER_MAX:
        raise ConfigurationDecodeError(
            "the member list's epoch is not an integer or is out of range"
        )
    members = tuple([_decode_member(each) for each in fields])
    names = [member.name for member in members]
    if not 0 < len(members) <= MEMBERS_MAX or names != sorted(set(names)):
        raise ConfigurationDecodeError(
            f"the member list must have 1 to {MEMBERS_MAX} unique, sorted names"
        )
    if not any(member.votes for member in members):
        raise ConfigurationDecodeError("the member list has no voter")
    return Configuration(index, members, epoch)


def _decode_member(fields: Any) -> Member:
    types = [str, str, int, str, bool, str, int]
    if type(fields) is not list or [type(each) for each in fields] != types:
        raise ConfigurationDecodeError(
            "a member record must have seven fields of the expected types"
        )
    name, host, port, http, votes, directory, admit_index = fields
    sizes = [len(text.encode("utf-8", "replace")) for text in (name, host, http)]
    if not 0 < sizes[0] <= NAME_BYTES_MAX or max(sizes[1:]) > ADDRESS_BYTES_MAX:
        raise ConfigurationDecodeError(
            "a member's name is empty, or its name or address is too long"
        )
    is_id = len(directory) == 2 * DIRECTORY_BYTES and set(directory) <= set("0123456789abcdef")
    if (
        not (is_id or not directory)
        or not 0 <= admit_index < NUMBER_MAX
        or not 0 <= port <= PORT_MAX
    ):
        raise ConfigurationDecodeError(
            f"member {name!r} has an invalid port, directory id or admission index"
        )
    return Member(name, (host, port), http, votes, directory, admit_index)


def _sort_by_name(members: Iterable[Member]) -> tuple[Member, ...]:
    return tuple(sorted(members, key=lambda member: member.name))


# Membership in snapshots.


def build_snapshot_payload(configuration: Configuration | None, state: bytes) -> bytes:
    """Build a snapshot payload from the state, preceded by the membership if that has ever changed."""
    if configuration is None or configuration.index == 0:
        return state
    packed = encode_members(configuration.members, configuration.epoch)
    return (
        SNAPSHOT_MAGIC
        + _SNAPSHOT_SECTION_HEADER.pack(configuration.index, len(packed))
        + packed
        + state
    )


def split_snapshot_payload(payload: bytes) -> tuple[Configuration | None, bytes]:
    """Split a snapshot payload into its membership (None if it never changed) and its state.

    Raises:
        Unreadable: The membership section is malformed.
    """
    if not payload.startswith(SNAPSHOT_MAGIC):
        return None, payload
    begin = len(SNAPSHOT_MAGIC) + _SNAPSHOT_SECTION_HEADER.size
    if len(payload) < begin:
        raise ConfigurationDecodeError("the member list in the snapshot is truncated")
    index, length = _SNAPSHOT_SECTION_HEADER.unpack_from(payload, len(SNAPSHOT_MAGIC))
    return decode_configuration(index, payload[begin : begin + length]), payload[begin + length :]
