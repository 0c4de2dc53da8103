"""Raft message types, their wire encoding and their validation.

Input from a peer either becomes one of these types, fully validated, or raises `MessageError`. Nothing is unpickled.

On the wire, a message is a msgpack array of its kind (a small integer) and its fields in order. Entries carry no index:
entry i of an `Append` is at `prev_index + 1 + i`, so a message cannot describe a gap.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import msgspec

from holdfast_coordinator.raft.membership import configuration
from holdfast_coordinator.raft.membership.configuration import Configuration, Member

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence


class MessageError(Exception):
    """A peer sent an invalid message; the caller closes the connection and counts the rejection."""


ENTRY_APPLICATION = b"\x10"
"""Type byte of a log entry that holds an application payload.

The value is outside the range 0 to 3, which pysyncobj interprets and unpickles.
"""

ENTRY_OVERHEAD_BYTES = 150
"""The memory that a log entry uses in addition to its command."""

ENTRY_NO_OP = b"\x01"
"""The empty log entry that pysyncobj appends when a node becomes leader."""

ENTRY_ADMIT = b"\x11"
"""Type byte of a log entry that admits a data directory; a 16-byte directory id and the node name follow."""

ENTRY_MEMBERS = b"\x12"
"""Type byte of a log entry that sets the cluster's members; an encoded configuration follows."""

NODE_NAME_BYTES_MAX = configuration.NAME_BYTES_MAX
DIRECTORY_BYTES = configuration.DIRECTORY_BYTES
ADMITTED_DIRECTORIES_MAX = 256
"""Maximum number of admitted data directories in one message, well above any cluster's size."""

NUMBER_MAX = configuration.NUMBER_MAX
"""Exclusive upper bound of terms, indices and timestamps, so that they fit signed 64-bit integers."""

ENTRIES_PER_APPEND_MAX = 4096
"""Maximum number of entries in one append, which bounds the time and memory spent on a message."""

SNAPSHOT_CHUNK_BYTES = 256 * 1024
"""Size of a snapshot chunk: large enough to amortize framing, small enough not to stall the event loop."""

SNAPSHOT_BYTES_MAX = 4 << 40
"""Maximum size of an offered snapshot with its attachments, far above any valid state."""

DIGEST_BYTES = 32
"""Length of a snapshot's SHA-256 digest."""


# Append and Ack are created for every entry, and msgspec structs are cheaper than dataclasses.
class Append(msgspec.Struct, frozen=True):
    """Raft's AppendEntries request, which is also the leader's heartbeat.

    `stamp` is the sender's clock in microseconds, strictly increasing. The `Ack` echoes it, so that the leader knows
    the acknowledgement's age.
    """

    term: int
    commit_index: int
    prev_index: int
    prev_term: int
    stamp: int
    entries: tuple[tuple[int, bytes], ...]
    """The term and command of each log entry."""
    unstored_commits: int = 0
    """The number of committed entries that the leader's own disk still lacks. Zero is not encoded."""
    wants_ack: bool = False
    """Whether a read waits for the acknowledgement (`confirmation`). It is encoded in the message's kind, which 0.8.0 lacks."""


class Ack(msgspec.Struct, frozen=True):
    """A follower's response to an AppendEntries request.

    With `success`, all entries below `next_index` match and are durable. With `reset`, the leader must retry from
    `next_index`. `term` is the follower's term when it sent the response.
    """

    term: int
    next_index: int
    success: bool
    reset: bool
    stamp: int


@dataclass(frozen=True, slots=True)
class VoteRequest:
    """A candidate's request for a vote in `term`; `is_transfer` marks a leadership transfer."""

    term: int
    last_index: int
    last_term: int
    is_transfer: bool = False


@dataclass(frozen=True, slots=True)
class Vote:
    """A vote granted to the receiving candidate in `term`."""

    term: int


@dataclass(frozen=True, slots=True)
class TermNotice:
    """The sender's current term, sent in response to a message from an older term."""

    term: int


@dataclass(frozen=True, slots=True)
class PreVoteRequest:
    """A query whether the receiver would vote for the sender in `term`, which changes no state."""

    term: int
    last_index: int
    last_term: int


@dataclass(frozen=True, slots=True)
class PreVote:
    """A granted pre-vote: the sender would vote for the receiver in `term`."""

    term: int


@dataclass(frozen=True, slots=True)
class TimeoutNow:
    """The leader's request that an up-to-date follower start an election immediately."""

    term: int


@dataclass(frozen=True, slots=True)
class LeadershipTransferRequest:
    """An operator's step-down command, forwarded to the leader of `term`."""

    term: int


@dataclass(frozen=True, slots=True)
class AdmitDirectoryRequest:
    """An operator's command to admit a node's new data directory (a hexadecimal id), forwarded to the leader."""

    node: str
    directory: str


@dataclass(frozen=True, slots=True)
class AdmittedDirectories:
    """A message that lists the admitted data directories as (node, log index, directory id).

    A snapshot can skip the admit entries, so nodes send this list on each new connection and after each committed
    admit entry.
    """

    admitted: tuple[tuple[str, int, str], ...]


@dataclass(frozen=True, slots=True)
class MembershipNotice:
    """A message with the sender's latest cluster membership, committed or not.

    The receiver uses it for addresses and directory ids only. Its own log decides which nodes vote.
    """

    configuration: Configuration


@dataclass(frozen=True, slots=True)
class MemberChangeRequest:
    """An operator's command to add or remove a member, forwarded to the leader; the response echoes `number`."""

    number: int
    adds: bool
    member: Member


@dataclass(frozen=True, slots=True)
class MemberChangeResponse:
    """The leader's response to a forwarded membership change.

    `code` is empty if the entry is in the leader's log. Otherwise `code` and `detail` describe the refusal.
    """

    number: int
    code: str
    detail: str


@dataclass(frozen=True, slots=True)
class SnapshotOffer:
    """A leader's offer of its snapshot to a follower that needs entries already compacted.

    The snapshot ends at entry `index` of `last_term`, and has `length` bytes with the SHA-256 `digest`. The offer also
    serves as a heartbeat; `stamp` is as in `Append`.
    """

    term: int
    stamp: int
    index: int
    last_term: int
    length: int
    digest: bytes


@dataclass(frozen=True, slots=True)
class SnapshotChunk:
    """One chunk of the most recently offered snapshot, which also serves as a heartbeat."""

    term: int
    stamp: int
    index: int
    offset: int
    data: bytes


@dataclass(frozen=True, slots=True)
class SnapshotResponse:
    """A follower's report of how many bytes of a snapshot it has received.

    `stamp` echoes the offer or chunk. `refused` means that the complete data did not match the offer and was discarded.
    A successful transfer ends with an `Ack` instead.
    """

    term: int
    stamp: int
    index: int
    received: int
    refused: bool


@dataclass(frozen=True, slots=True)
class RepairRequest:
    """A damaged follower's periodic request for a snapshot at log index `index_min` or later; `index_min=0` cancels the request."""

    term: int
    index_min: int


Message = (
    Append
    | Ack
    | VoteRequest
    | Vote
    | TermNotice
    | PreVoteRequest
    | PreVote
    | TimeoutNow
    | LeadershipTransferRequest
    | AdmitDirectoryRequest
    | AdmittedDirectories
    | MembershipNotice
    | MemberChangeRequest
    | MemberChangeResponse
    | SnapshotOffer
    | SnapshotChunk
    | SnapshotResponse
    | RepairRequest
)

_APPEND, _ACK, _VOTE_REQUEST, _VOTE, _TERM_NOTICE, _PRE_VOTE_REQUEST, _PRE_VOTE = range(7)
_TIMEOUT_NOW, _LEADERSHIP_TRANSFER_REQUEST, _ADMIT_REQUEST, _ADMITTED_DIRECTORIES = 7, 8, 9, 13
_SNAPSHOT_OFFER, _SNAPSHOT_CHUNK, _SNAPSHOT_RESPONSE = 10, 11, 12
_MEMBERS, _CHANGE_REQUEST, _CHANGE_RESPONSE = 14, 15, 16
_REPAIR_REQUEST = 17
_APPEND_THAT_WANTS_ACK = 18

REFUSAL_CHARS_MAX = 2_000
"""Maximum length of the code or detail text in a refused membership change."""


def encode(message: Message) -> list[Any]:
    """Convert a Raft message to a list that msgpack can serialize."""
    match message:
        case Append():
            return [
                _APPEND_THAT_WANTS_ACK if message.wants_ack else _APPEND,
                message.term,
                message.commit_index,
                message.prev_index,
                message.prev_term,
                message.stamp,
                message.entries,
                *((message.unstored_commits,) if message.unstored_commits else ()),
            ]
        case Ack():
            return [
                _ACK,
                message.term,
                message.next_index,
                message.success,
                message.reset,
                message.stamp,
            ]
        case VoteRequest():
            return [
                _VOTE_REQUEST,
                message.term,
                message.last_index,
                message.last_term,
                message.is_transfer,
            ]
        case Vote():
            return [_VOTE, message.term]
        case TermNotice():
            return [_TERM_NOTICE, message.term]
        case PreVoteRequest():
            return [_PRE_VOTE_REQUEST, message.term, message.last_index, message.last_term]
        case PreVote():
            return [_PRE_VOTE, message.term]
        case TimeoutNow():
            return [_TIMEOUT_NOW, message.term]
        case LeadershipTransferRequest():
            return [_LEADERSHIP_TRANSFER_REQUEST, message.term]
        case AdmitDirectoryRequest():
            return [_ADMIT_REQUEST, message.node, message.directory]
        case AdmittedDirectories():
            return [_ADMITTED_DIRECTORIES, message.admitted]
        case MembershipNotice(Configuration(index, members, epoch)):
            return [_MEMBERS, index, configuration.encode_members(members, epoch)]
        case MemberChangeRequest():
            member = configuration.encode_members([message.member])
            return [_CHANGE_REQUEST, message.number, message.adds, member]
        case MemberChangeResponse():
            return [_CHANGE_RESPONSE, message.number, message.code, message.detail]
        case SnapshotOffer(term, stamp, index, last_term, length, digest):
            return [_SNAPSHOT_OFFER, term, stamp, index, last_term, length, digest]
        case SnapshotChunk(term, stamp, index, offset, data):
            return [_SNAPSHOT_CHUNK, term, stamp, index, offset, data]
        case SnapshotResponse(term, stamp, index, received, refused):
            return [_SNAPSHOT_RESPONSE, term, stamp, index, received, refused]
        case RepairRequest():
            return [_REPAIR_REQUEST, message.term, message.index_min]


def decode(raw: object, entry_bytes_max: int) -> Message:
    """Validate an unpacked msgpack array and return its Raft message, or raise `MessageError`."""
    if not isinstance(raw, list) or not raw or type(raw[0]) is not int:
        raise MessageError("a message must be an array that starts with its kind")
    kind = raw[0]
    fields = raw[1:]
    if kind in (_APPEND, _APPEND_THAT_WANTS_ACK):
        return _decode_append(fields, entry_bytes_max, wants_ack=kind == _APPEND_THAT_WANTS_ACK)
    if kind == _ACK:
        return _decode_ack(fields)
    if kind == _VOTE_REQUEST:
        return _decode_vote_request(fields)
    if kind == _VOTE:
        return Vote(*_validate_number_fields(fields, 1))
    if kind == _TERM_NOTICE:
        return TermNotice(*_validate_number_fields(fields, 1))
    if kind == _PRE_VOTE_REQUEST:
        return PreVoteRequest(*_validate_number_fields(fields, 3))
    if kind == _PRE_VOTE:
        return PreVote(*_validate_number_fields(fields, 1))
    if kind == _TIMEOUT_NOW:
        return TimeoutNow(*_validate_number_fields(fields, 1))
    if kind == _LEADERSHIP_TRANSFER_REQUEST:
        return LeadershipTransferRequest(*_validate_number_fields(fields, 1))
    if kind == _ADMIT_REQUEST:
        return _decode_admit_directory_request(fields)
    if kind == _ADMITTED_DIRECTORIES:
        return _decode_admitted_directories(fields)
    if kind == _SNAPSHOT_OFFER:
        return _decode_snapshot_offer(fields)
    if kind == _SNAPSHOT_CHUNK:
        return _decode_snapshot_chunk(fields)
    if kind == _SNAPSHOT_RESPONSE:
        return _decode_snapshot_response(fields)
    if kind in (_MEMBERS, _CHANGE_REQUEST, _CHANGE_RESPONSE):
        return _decode_membership_message(kind, fields)
    if kind == _REPAIR_REQUEST:
        return RepairRequest(*_validate_number_fields(fields, 2))
    raise MessageError(f"unknown message kind {kind}")


def _decode_append(fields: list[Any], entry_bytes_max: int, *, wants_ack: bool) -> Append:
    if len(fields) not in (6, 7) or not isinstance(fields[5], list) or fields[6:] == [0]:
        raise MessageError(
            "an append message must have five numbers, an array, and at most one positive number"
        )
    numbers = _validate_numbers(fields[:5] + fields[6:])
    term, commit_index, prev_index, prev_term, stamp, *unstored_commits = numbers
    if len(fields[5]) > ENTRIES_PER_APPEND_MAX:
        raise MessageError(f"too many entries in one append; the limit is {ENTRIES_PER_APPEND_MAX}")
    if prev_index < 1 or prev_term > term:
        raise MessageError("an append must follow an entry of its own term or an older one")
    entries = []
    floor = prev_term
    for item in fields[5]:
        if type(item) is not list or len(item) != 2 or type(item[1]) is not bytes:
            raise MessageError("a log entry must be a pair of term and bytes")
        entry_term, command = item
        if type(entry_term) is not int or not floor <= entry_term <= term:
            raise MessageError("entry terms must not decrease or exceed the leader's term")
        if command[:1] != ENTRY_APPLICATION or len(command) > entry_bytes_max:
            validate_log_entry(command, entry_bytes_max)
        entries.append((entry_term, command))
        floor = entry_term
    unstored = unstored_commits[0] if unstored_commits else 0
    return Append(
        term, commit_index, prev_index, prev_term, stamp, tuple(entries), unstored, wants_ack
    )


def _decode_ack(fields: list[Any]) -> Ack:
    if len(fields) != 5 or type(fields[2]) is not bool or type(fields[3]) is not bool:
        raise MessageError("an acknowledgement must have five fields, two of them booleans")
    term, next_index, success, reset, stamp = fields
    _validate_numbers((term, next_index, stamp))
    if next_index < 1 or (success and reset):
        raise MessageError(
            "an acknowledgement must have next_index >= 1, and not both success and reset"
        )
    return Ack(term, next_index, success, reset, stamp)


def _decode_vote_request(fields: list[Any]) -> VoteRequest:
    if len(fields) != 4 or type(fields[3]) is not bool:
        raise MessageError("a vote request must have four fields, the last a boolean")
    term, last_index, last_term = _validate_numbers(fields[:3])
    return VoteRequest(term, last_index, last_term, fields[3])


def _decode_snapshot_offer(fields: list[Any]) -> SnapshotOffer:
    if len(fields) != 6 or type(fields[5]) is not bytes or len(fields[5]) != DIGEST_BYTES:
        raise MessageError("a snapshot offer must have six fields, the last of them a SHA-256")
    term, stamp, index, last_term, length = _validate_numbers(fields[:5])
    if index < 1 or last_term > term or not 0 < length <= SNAPSHOT_BYTES_MAX:
        raise MessageError(f"invalid snapshot offer: {index=}, {last_term=}, {term=}, {length=}")
    return SnapshotOffer(term, stamp, index, last_term, length, fields[5])


def _decode_snapshot_chunk(fields: list[Any]) -> SnapshotChunk:
    if len(fields) != 5 or type(fields[4]) is not bytes:
        raise MessageError("a snapshot chunk must have five fields, the last of them bytes")
    if not 0 < len(fields[4]) <= SNAPSHOT_CHUNK_BYTES:
        raise MessageError(f"a snapshot chunk must have 1 to {SNAPSHOT_CHUNK_BYTES} bytes")
    term, stamp, index, offset = _validate_numbers(fields[:4])
    return SnapshotChunk(term, stamp, index, offset, fields[4])


def _decode_snapshot_response(fields: list[Any]) -> SnapshotResponse:
    if len(fields) != 5 or type(fields[4]) is not bool:
        raise MessageError("a snapshot response must have five fields, the last a boolean")
    term, stamp, index, received = _validate_numbers(fields[:4])
    return SnapshotResponse(term, stamp, index, received, fields[4])


def _decode_admit_directory_request(fields: list[Any]) -> AdmitDirectoryRequest:
    if len(fields) != 2:
        raise MessageError("a directory admission request must have two fields")
    return AdmitDirectoryRequest(_validate_node_name(fields[0]), _validate_directory_id(fields[1]))


def _decode_admitted_directories(fields: list[Any]) -> AdmittedDirectories:
    if (
        len(fields) != 1
        or not isinstance(fields[0], list)
        or len(fields[0]) > ADMITTED_DIRECTORIES_MAX
    ):
        raise MessageError(
            f"directory admissions must be one list of at most {ADMITTED_DIRECTORIES_MAX}"
        )
    admitted = []
    for item in fields[0]:
        if not isinstance(item, list) or len(item) != 3:
            raise MessageError("a directory admission must have three fields: node, index and id")
        (index,) = _validate_numbers(item[1:2])
        admitted.append((_validate_node_name(item[0]), index, _validate_directory_id(item[2])))
    return AdmittedDirectories(tuple(admitted))


def _decode_membership_message(
    kind: int, fields: list[Any]
) -> MembershipNotice | MemberChangeRequest | MemberChangeResponse:
    if len(fields) != (2 if kind == _MEMBERS else 3):
        raise MessageError(f"wrong number of fields in a membership message: {len(fields)}")
    (number,) = _validate_numbers(fields[:1])
    if kind == _MEMBERS:
        return MembershipNotice(_decode_configuration(number, fields[1]))
    if kind == _CHANGE_REQUEST:
        members = _decode_configuration(0, fields[2]).members
        if type(fields[1]) is not bool or len(members) != 1:
            raise MessageError("a membership change must have a boolean and exactly one member")
        return MemberChangeRequest(number, fields[1], members[0])
    if any(type(text) is not str or len(text) > REFUSAL_CHARS_MAX for text in fields[1:]):
        raise MessageError("the code and detail of a membership response must be short strings")
    return MemberChangeResponse(number, fields[1], fields[2])


def _decode_configuration(index: int, value: Any) -> Configuration:
    if type(value) is not bytes:
        raise MessageError("an encoded member list must be bytes")
    try:
        return configuration.decode_configuration(index, value)
    except configuration.ConfigurationDecodeError as error:
        raise MessageError(str(error)) from None


def _validate_node_name(value: Any) -> str:
    if (
        type(value) is not str
        or not 0 < len(value.encode("utf-8", "replace")) <= NODE_NAME_BYTES_MAX
    ):
        raise MessageError(f"a node name must be a string of 1 to {NODE_NAME_BYTES_MAX} bytes")
    return value


def _validate_directory_id(value: Any) -> str:
    is_id = type(value) is str and len(value) == 2 * DIRECTORY_BYTES
    if not is_id or not set(value) <= set("0123456789abcdef"):
        raise MessageError(
            f"a data directory id must be {2 * DIRECTORY_BYTES} lowercase hex digits"
        )
    return str(value)


def encode_admit_entry(node: str, directory: str) -> bytes:
    """Encode the log entry that admits a new data directory for `node`."""
    return ENTRY_ADMIT + bytes.fromhex(directory) + node.encode()


def decode_admit_entry(command: bytes) -> tuple[str, str]:
    """Return the node name and directory id of an admit entry, or raise `MessageError`."""
    directory, name = command[1 : 1 + DIRECTORY_BYTES], command[1 + DIRECTORY_BYTES :]
    if len(directory) != DIRECTORY_BYTES or not 0 < len(name) <= NODE_NAME_BYTES_MAX:
        raise MessageError("an admission entry must contain a directory id and a node name")
    try:
        return name.decode(), directory.hex()
    except UnicodeDecodeError:
        raise MessageError("the node name in an admission entry is not valid UTF-8") from None


def encode_members_entry(members: Iterable[Member], epoch: int) -> bytes:
    """Encode the log entry that sets the cluster's members."""
    return ENTRY_MEMBERS + configuration.encode_members(members, epoch)


def decode_members_entry(index: int, command: bytes) -> Configuration:
    """Decode the membership entry at log index `index`, or raise `MessageError`."""
    return _decode_configuration(index, command[1:])


def validate_log_entry(command: bytes, entry_bytes_max: int) -> None:
    """Raise `MessageError` for a log entry that is malformed, too large or of a type that pysyncobj would unpickle."""
    if command[:1] == ENTRY_APPLICATION:
        if len(command) > entry_bytes_max + 1:
            raise MessageError(
                f"a log entry of {len(command) - 1} bytes is over the limit of {entry_bytes_max}"
            )
    elif command[:1] == ENTRY_ADMIT:
        decode_admit_entry(command)
    elif command[:1] == ENTRY_MEMBERS:
        decode_members_entry(0, command)
    elif command != ENTRY_NO_OP:
        raise MessageError(f"log entry has the unknown type {command[:1]!r}")


def _validate_number_fields(fields: list[Any], count: int) -> Sequence[int]:
    if len(fields) != count:
        raise MessageError(f"expected {count} message fields, got {len(fields)}")
    return _validate_numbers(fields)


def _validate_numbers(fields: Sequence[Any]) -> Sequence[int]:
    for value in fields:
        if type(value) is not int or not 0 <= value < NUMBER_MAX:
            raise MessageError("a numeric message field is not an integer or is out of range")
    return fields
