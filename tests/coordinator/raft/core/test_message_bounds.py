"""Tests that the Raft message decoder accepts every boundary value and rejects values just beyond it."""

from __future__ import annotations

from typing import Any

import msgpack
import pytest

from holdfast_coordinator.raft.core.messages import (
    ADMITTED_DIRECTORIES_MAX,
    DIGEST_BYTES,
    ENTRIES_PER_APPEND_MAX,
    ENTRY_APPLICATION,
    ENTRY_NO_OP,
    NODE_NAME_BYTES_MAX,
    REFUSAL_CHARS_MAX,
    SNAPSHOT_BYTES_MAX,
    SNAPSHOT_CHUNK_BYTES,
    Ack,
    AdmitDirectoryRequest,
    AdmittedDirectories,
    Append,
    LeadershipTransferRequest,
    MemberChangeRequest,
    MemberChangeResponse,
    MembershipNotice,
    Message,
    MessageError,
    PreVote,
    PreVoteRequest,
    SnapshotChunk,
    SnapshotOffer,
    SnapshotResponse,
    TermNotice,
    TimeoutNow,
    Vote,
    VoteRequest,
    decode,
    decode_admit_entry,
    encode,
    encode_admit_entry,
    encode_members_entry,
    validate_log_entry,
)
from holdfast_coordinator.raft.membership.configuration import (
    MEMBERS_MAX,
    NUMBER_MAX,
    Configuration,
    Member,
)

LAST = NUMBER_MAX - 1
ENTRY_BYTES_MAX = 100
DIRECTORY = "0123456789abcdef" * 2
DIGEST = b"d" * DIGEST_BYTES
NAME = "n" * NODE_NAME_BYTES_MAX
NINE = tuple(Member(f"n{number}") for number in range(MEMBERS_MAX))


def raw(message: Message) -> list[Any]:
    """Return the message as a peer receives it: unpacked from msgpack, but not yet decoded."""
    found: list[Any] = msgpack.unpackb(msgpack.packb(encode(message)))
    return found


def own(length: int) -> bytes:
    """Return an application log entry with a payload of `length` bytes."""
    return ENTRY_APPLICATION + bytes(length)


AT_THE_BOUNDS: list[Message] = [
    Append(LAST, LAST, LAST, LAST, LAST, ()),
    Append(0, 0, 1, 0, 0, ()),
    Append(5, 0, 1, 3, 0, ((3, own(ENTRY_BYTES_MAX)), (3, ENTRY_NO_OP), (5, own(0)))),
    Append(1, 0, 1, 0, 0, ((1, ENTRY_NO_OP),) * ENTRIES_PER_APPEND_MAX),
    Append(
        1,
        0,
        1,
        0,
        0,
        (
            (1, encode_admit_entry(NAME, DIRECTORY)),
            (1, encode_members_entry(NINE, 3)),
        ),
    ),
    Ack(LAST, LAST, True, False, LAST),
    Ack(0, 1, False, True, 0),
    Ack(0, 1, False, False, 0),
    VoteRequest(LAST, LAST, LAST, is_transfer=True),
    VoteRequest(0, 0, 0, is_transfer=False),
    Vote(LAST),
    TermNotice(0),
    PreVoteRequest(LAST, LAST, LAST),
    PreVote(LAST),
    TimeoutNow(LAST),
    LeadershipTransferRequest(LAST),
    AdmitDirectoryRequest(NAME, DIRECTORY),
    AdmitDirectoryRequest("n", DIRECTORY),
    AdmittedDirectories(((NAME, LAST, DIRECTORY),) * ADMITTED_DIRECTORIES_MAX),
    AdmittedDirectories(()),
    MembershipNotice(Configuration(LAST, NINE, 7)),
    MemberChangeRequest(LAST, True, Member("n1", ("there", 65_535), "http://there")),
    MemberChangeResponse(LAST, "c" * REFUSAL_CHARS_MAX, "d" * REFUSAL_CHARS_MAX),
    MemberChangeResponse(0, "", ""),
    SnapshotOffer(LAST, LAST, LAST, LAST, SNAPSHOT_BYTES_MAX, DIGEST),
    SnapshotOffer(0, 0, 1, 0, 1, DIGEST),
    SnapshotChunk(LAST, LAST, LAST, LAST, bytes(SNAPSHOT_CHUNK_BYTES)),
    SnapshotChunk(0, 0, 0, 0, b"x"),
    SnapshotResponse(LAST, LAST, LAST, LAST, True),
    SnapshotResponse(0, 0, 0, 0, False),
]


@pytest.mark.parametrize("message", AT_THE_BOUNDS, ids=lambda each: type(each).__name__)
def test_message_with_boundary_values_round_trips(message: Message) -> None:
    found = raw(message)
    assert decode(found, ENTRY_BYTES_MAX) == message
    for wrong in ([*found, 0], found[:-1]):
        with pytest.raises(MessageError):
            decode(wrong, ENTRY_BYTES_MAX)


@pytest.mark.parametrize("message", AT_THE_BOUNDS, ids=lambda each: type(each).__name__)
def test_negative_or_oversized_number_is_rejected_in_every_field(message: Message) -> None:
    found = raw(message)
    numbers = [place for place, value in enumerate(found) if place and type(value) is int]
    for place in numbers:
        for wrong in (-1, NUMBER_MAX, 1.0, True, None):
            changed = [*found[:place], wrong, *found[place + 1 :]]
            with pytest.raises(MessageError):
                decode(changed, ENTRY_BYTES_MAX)


TOO_MUCH: list[Message] = [
    Append(3, 0, 0, 1, 0, ()),
    Append(3, 0, 1, 4, 0, ()),
    Append(3, 0, 1, 2, 0, ((1, own(0)),)),
    Append(3, 0, 1, 2, 0, ((3, own(0)), (2, own(0)))),
    Append(3, 0, 1, 2, 0, ((4, own(0)),)),
    Append(3, 0, 1, 2, 0, ((3, own(ENTRY_BYTES_MAX + 1)),)),
    Append(3, 0, 1, 2, 0, ((3, ENTRY_NO_OP + b"x"),)),
    Append(3, 0, 1, 2, 0, ((3, b""),)),
    Append(1, 0, 1, 0, 0, ((1, ENTRY_NO_OP),) * (ENTRIES_PER_APPEND_MAX + 1)),
    Ack(0, 0, True, False, 0),
    Ack(0, 1, True, True, 0),
    AdmitDirectoryRequest("", DIRECTORY),
    AdmitDirectoryRequest(NAME + "n", DIRECTORY),
    AdmitDirectoryRequest("n", DIRECTORY[1:]),
    AdmitDirectoryRequest("n", DIRECTORY + "0"),
    AdmitDirectoryRequest("n", "g" + DIRECTORY[1:]),
    AdmittedDirectories((("n", 1, DIRECTORY),) * (ADMITTED_DIRECTORIES_MAX + 1)),
    MemberChangeResponse(0, "c" * (REFUSAL_CHARS_MAX + 1), ""),
    MemberChangeResponse(0, "", "d" * (REFUSAL_CHARS_MAX + 1)),
    SnapshotOffer(3, 0, 0, 1, 1, DIGEST),
    SnapshotOffer(3, 0, 1, 4, 1, DIGEST),
    SnapshotOffer(3, 0, 1, 1, 0, DIGEST),
    SnapshotOffer(3, 0, 1, 1, SNAPSHOT_BYTES_MAX + 1, DIGEST),
    SnapshotOffer(3, 0, 1, 1, 1, DIGEST + b"d"),
    SnapshotOffer(3, 0, 1, 1, 1, DIGEST[1:]),
    SnapshotChunk(0, 0, 0, 0, b""),
    SnapshotChunk(0, 0, 0, 0, bytes(SNAPSHOT_CHUNK_BYTES + 1)),
]


@pytest.mark.parametrize("message", TOO_MUCH, ids=lambda each: type(each).__name__)
def test_message_just_beyond_bounds_is_rejected(message: Message) -> None:
    with pytest.raises(MessageError):
        decode(raw(message), ENTRY_BYTES_MAX)


def test_node_replacement_entry_round_trips_node_name_and_data_directory_id() -> None:
    for name in ("n", NAME):
        assert decode_admit_entry(encode_admit_entry(name, DIRECTORY)) == (name, DIRECTORY)
    for wrong in ("", NAME + "n"):
        with pytest.raises(MessageError):
            decode_admit_entry(encode_admit_entry(wrong, DIRECTORY))
    with pytest.raises(MessageError):
        decode_admit_entry(encode_admit_entry("", DIRECTORY)[:-1])


def test_entry_size_limit_excludes_type_byte() -> None:
    validate_log_entry(own(ENTRY_BYTES_MAX), ENTRY_BYTES_MAX)
    with pytest.raises(MessageError):
        validate_log_entry(own(ENTRY_BYTES_MAX + 1), ENTRY_BYTES_MAX)


@pytest.mark.parametrize(
    "entry", [[], [1], [1, own(0), 0], [1, "text"], [True, own(0)], [1.0, own(0)], own(0), 1, {}]
)
def test_malformed_entry_is_rejected(entry: object) -> None:
    message = [0, 3, 0, 1, 0, 0, [entry]]
    with pytest.raises(MessageError):
        decode(message, ENTRY_BYTES_MAX)
