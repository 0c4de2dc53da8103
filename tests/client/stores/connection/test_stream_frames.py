"""Tests that stream entries keep the lengths that older peers accept, and that all transports decode a grant alike."""

from __future__ import annotations

import itertools

import msgpack
import msgspec
import pytest

from holdfast.protocol import bodies, grants, stream_entries
from holdfast.protocol.calls import CALLS_BY_TYPE
from holdfast.protocol.stream_entries import MarkEntry
from holdfast.results.granted import GrantBody, parse_grant_body
from holdfast.stores.connection.stream import stream_frames
from holdfast.stores.connection.transport import FailedTry, NoResponse
from holdfast.stores.transport import build_outcome_body, success_response
from holdfast.table.operations import Acquire, Attempt, Terms
from holdfast.table.outcomes import Granted, Previous, StoredCheckpoint
from holdfast.wire import AttemptDetails
from holdfast_coordinator.http.stream import frames

ACQUIRE = {"session": "s", "request_id": 1}
SHORT_ACQUIRE = [4, 0, "s", 1, "k", 0, None, None, None]
FIRST_KEY = "637bb630-f935-5b38-bc62-9fc85526166d"
SECOND_KEY = "fad51156-394d-5427-8e10-2006bd3ca736"
PREVIOUS_ITEMS = {
    None: None,
    Previous(3, "expired"): [3, "expired"],
    Previous(3, "forced", 4): [3, "forced", 4, False],
    Previous(3, "expired", resolved=True): [3, "expired", None, True],
    Previous(3, "released", failed=True): [3, "released", None, False, True],
}


def on_the_wire(entry):
    return msgpack.unpackb(msgspec.msgpack.encode(entry))


def receive(*entries):
    return stream_frames.decode_frame(msgspec.msgpack.encode(entries))


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (bodies.AcquireBody("k", **ACQUIRE), SHORT_ACQUIRE),
        (bodies.AcquireBody(keys=["k"], **ACQUIRE), [4, 0, "s", 1, ["k"], 0, None, None, None]),
        (
            bodies.AcquireBody("k", limit=2, **ACQUIRE),
            [*SHORT_ACQUIRE, "exclusive", 2, "grant", None, False],
        ),
        (
            bodies.AcquireBody("k", attempt=bodies.OnceAttemptBody("d", True), **ACQUIRE),
            [
                *SHORT_ACQUIRE,
                "exclusive",
                None,
                "grant",
                None,
                False,
                {"digest": "d", "recover": True},
            ],
        ),
        (bodies.ReleaseBody(7, "s"), [5, 0, "s", 7]),
        (bodies.ReleaseBody(7, "s", "failed"), [5, 0, "s", 7, "failed"]),
        (bodies.CompleteBody("s", 7, "", 9), [7, 0, "s", 7, "", 9]),
        (bodies.CompleteBody("s", 7, "", 9, []), [7, 0, "s", 7, "", 9, []]),
        (bodies.MarkBody("s", 7, "pending", 0, "n"), [17, 0, "s", 7, "pending", 0, "n"]),
    ],
)
def test_encoded_request_includes_optional_fields_only_if_they_are_set(body, expected):
    assert on_the_wire(stream_frames.encode_request(body)) == expected


def test_mark_without_a_note_goes_over_the_stream():
    entry = stream_frames.encode_request(bodies.MarkBody("s", 7, "pending", 0))
    assert entry == MarkEntry(0, "s", 7, "pending", 0)


@pytest.mark.parametrize(("hold", "item"), PREVIOUS_ITEMS.items())
@pytest.mark.parametrize(
    ("fields", "appended"),
    [
        ({}, []),
        ({"checkpoints": (StoredCheckpoint(3, "half", 1),)}, [[[3, "half"]]]),
        ({"attempt": AttemptDetails(recovering=3)}, [[None], 3]),
    ],
)
def test_encoded_grant_includes_optional_fields_only_if_they_are_set(hold, item, fields, appended):
    granted = Granted(7, 7, ("k",), "exclusive", "s", 900, (hold,), 2, **fields)
    entry = frames.build_success_response(5, granted)
    assert on_the_wire(entry) == [4, 5, 7, 900, 7, 2, [item], *appended]


@pytest.mark.parametrize("keys", [("k",), ("token", "value")])
@pytest.mark.parametrize(("mode", "limit"), [("exclusive", None), ("shared", None), ("shared", 2)])
def test_grant_decodes_the_same_from_stream_http_and_database_backend(keys, mode, limit):
    shared_fence = (5, 6) if keys[1:] else 5
    fence = 7 if mode == "exclusive" else None if limit else shared_fence
    request = bodies.AcquireBody(keys=list(keys), mode=mode, limit=limit, **ACQUIRE)
    notes = ((), (StoredCheckpoint(3, "half"), None)[: len(keys)])
    for hold, checkpoints, recovering in itertools.product(PREVIOUS_ITEMS, notes, (None, 3)):
        previous = (hold, None)[: len(keys)]
        granted = Granted(
            7,
            fence,
            keys,
            mode,
            "s",
            900,
            previous,
            2,
            checkpoints,
            limit,
            AttemptDetails(recovering),
        )
        http_body = msgspec.json.decode(msgspec.json.encode(grants.grant_view(granted)))
        expected = parse_grant_body(1.0, http_body)
        (entry,) = receive(frames.build_success_response(5, granted))
        stored = build_outcome_body(CALLS_BY_TYPE[bodies.AcquireBody], granted)
        for response in (
            stream_frames.decode_outcome(entry, request, 1.0, "a"),
            success_response(stored, 1.0, "a"),
        ):
            assert type(response.body) is GrantBody
            assert response.body == http_body
            assert parse_grant_body(1.0, response.body) == expected
        if mode == "exclusive":
            assert stream_frames.decode_acquire_outcome(entry, keys, 1.0, "a") == expected


@pytest.mark.parametrize(
    ("attempt", "items", "members"),
    [
        (
            AttemptDetails(),
            [None, None, None, 0, None, None, FIRST_KEY],
            f'"idempotency_key":"{FIRST_KEY}"',
        ),
        (
            AttemptDetails(3, doubt_age_ms=0, doubt_first_age_ms=0),
            [3, None, 0, 0, None, None, FIRST_KEY, 0, None],
            '"recovering":3,"doubt_age_ms":0,"doubt_later_attempts":0,'
            f'"idempotency_key":"{FIRST_KEY}","doubt_first_age_ms":0',
        ),
        (
            AttemptDetails(3, 1, 60, 2, 0, 4, None, 70, ""),
            [3, 1, 60, 2, 0, 4, SECOND_KEY, 70, ""],
            '"recovering":3,"generation":1,"doubt_age_ms":60,"doubt_later_attempts":2,'
            f'"doubt_check_after_ms":0,"verification":4,"idempotency_key":"{SECOND_KEY}",'
            '"doubt_first_age_ms":70,"doubt_note":""',
        ),
    ],
)
def test_grant_of_an_attempt_keeps_its_released_flat_encodings(attempt, items, members):
    granted = Granted(7, 7, ("k",), "exclusive", "s", 900, (None,), 2, attempt=attempt)
    acquire = Acquire(
        session="s", request_id=1, keys=("k",), terms=Terms(attempt=Attempt("k", "d"))
    )
    entry = frames.build_success_response(5, granted, acquire)
    assert on_the_wire(entry) == [4, 5, 7, 900, 7, 2, [None], [None], *items]
    body = msgspec.json.encode(grants.grant_view(granted, is_attempt=True))
    assert body.decode() == (
        '{"token":7,"fence":7,"keys":["k"],"mode":"exclusive","session":"s","remaining_ms":900,'
        f'"previous":null,"previous_horizon":2,"checkpoint":null,{members}}}'
    )
    assert receive(entry)[0].attempt == AttemptDetails(*items)
    assert parse_grant_body(1.0, msgspec.json.decode(body)).attempt == AttemptDetails(*items)


def test_grant_of_a_plain_lock_keeps_its_released_msgpack_body():
    view = grants.grant_view(Granted(7, 7, ("k",), "shared", "s", 9, (None,), 2))
    assert msgspec.msgpack.encode(view) == (
        b"\xde\x00\x09\xa5token\x07\xa5fence\x07\xa4keys\x91\xa1k\xa4mode\xa6shared\xa7session\xa1s"
        b"\xacremaining_ms\x09\xa8previous\xc0\xb0previous_horizon\x02\xaacheckpoint\xc0"
    )


def test_fields_that_a_newer_node_appends_are_ignored():
    known = [4, 5, 7, 900, 7, 2, [[3, "vanished", None, False, False]], [[3, "half"]], 3]
    known += [1, 60_000, 2, None, None, "an idempotency key", 70_000, "a note"]
    known += [None] * len(stream_entries.GrantEntry.__struct_fields__[len(known) - 1 :])
    newer = [*known[:6], [[*known[6][0], "new"]], [[3, "half", "new"]], *known[8:], "new"]
    assert receive(newer) == receive(known)
    assert type(receive(newer)[0]) is stream_entries.GrantEntry


@pytest.mark.parametrize(
    "entry",
    [
        [99, 5],
        [4, 5, 7],
        [4, 5, "7", 900, 7, 2, [None]],
        [4, 5, 7, 900, 7, 2, []],
        [4, 5, 7, 900, 7, 2, [None, None]],
        [4, 5, 7, 900, [7, 8], 2, [None]],
        [4, 5, 7, 900, 7, 2, [None], [None, None]],
        [9, 5, 409, "held"],
        [14, 5],
    ],
)
def test_malformed_response_entry_does_not_affect_other_entries_in_the_frame(entry):
    unreadable, released = receive(entry, [5, 6])
    outcome = stream_frames.decode_acquire_outcome(unreadable, ("k",), 1.0, "a")
    assert unreadable.call == 5
    assert isinstance(outcome, FailedTry)
    assert isinstance(outcome.error, NoResponse)
    assert stream_frames.is_acknowledgement(released, stream_frames.release_entry("s", 7))


@pytest.mark.parametrize(
    "data",
    [b"", b"\x07", b"\x91\x90", b"\x91\x92\x05\xc0", b"\x91\x93\x05\x01" + b"\x91" * 200_000],
    ids=["empty", "no array", "empty entry", "no call number", "deep nesting"],
)
def test_frame_with_unreadable_call_ids_raises_value_error(data):
    with pytest.raises(ValueError, match=r"truncated|Expected|nested too deeply"):
        stream_frames.decode_frame(data)
