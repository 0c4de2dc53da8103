"""Tests of the log entry codec: valid entries round-trip, and malformed input never raises an exception."""

from __future__ import annotations

from typing import get_args

import msgpack
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from holdfast.table.formats import codec
from holdfast.table.formats.codec import (
    EncodedOperation,
    _decode_operations_separately,
    decode_entry,
    encode_operation,
    pack_entry_of_encoded_operations,
    replace_undecodable_operation,
)
from holdfast.table.formats.levels import HIGHEST_LEVEL
from holdfast.table.invariants import check_invariants
from holdfast.table.machine import Machine
from holdfast.table.operations import (
    Acquire,
    Attempt,
    Barrier,
    Cancel,
    ChangeMove,
    Checkpoint,
    CloseSession,
    Complete,
    ConfirmBackup,
    Entry,
    ForceRelease,
    ImportRecords,
    Malformed,
    MarkAttempt,
    OpenSession,
    Operation,
    Origin,
    Release,
    ReleaseWithError,
    RenewSession,
    Resolve,
    ResolveWithNewIdempotencyKey,
    SetVerification,
    Terms,
    Withdraw,
)
from holdfast.table.outcomes import Refused
from holdfast.table.portable import MoveState, PortableDoubt, PortableRecord
from holdfast_jepsen.doubles.entries import decode_operation, encode_entry

pytestmark = pytest.mark.slow

texts = st.text(st.characters(), max_size=8)
integers = st.integers(-(2**53), 2**53)
names = st.one_of(texts, integers)
origins = st.builds(Origin, texts, integers, integers)
terms = st.builds(
    Terms,
    st.sampled_from(("exclusive", "shared")),
    st.none() | integers,
    st.sampled_from(("grant", "delay", "refuse")),
    integers,
    st.booleans(),
    st.none()
    | st.builds(Attempt, texts, texts, st.booleans(), st.none() | texts, *[st.booleans()] * 3),
)
counts = st.integers(0, 2**53 - 1)
doubts = st.builds(PortableDoubt, st.just("expired"), counts, later_attempts=counts)
records = st.builds(
    PortableRecord, texts, *[st.none() | each for each in (texts, texts, counts, doubts, counts)]
)
moves = st.builds(MoveState, texts, st.sampled_from(("leaving", "arrived")), texts, texts)
operations = st.one_of(
    st.builds(SetVerification, st.sampled_from(("start", "end")), texts, integers, texts, texts),
    st.builds(
        ImportRecords,
        st.lists(records, max_size=2).map(tuple),
        integers,
        texts,
        texts,
        st.none() | texts,
    ),
    st.builds(ChangeMove, st.none() | moves, moves),
    st.builds(OpenSession, texts, integers, st.none() | texts),
    st.builds(RenewSession, texts),
    st.builds(CloseSession, texts),
    st.builds(
        Acquire,
        st.lists(texts, max_size=4).map(tuple),
        texts,
        st.none() | integers,
        integers,
        st.none() | names,
        st.none() | integers,
        st.none() | texts,
        st.none() | texts,
        st.just(Terms()) | terms,
    ),
    st.builds(Release, texts, integers),
    st.builds(Complete, texts, integers, texts, integers),
    st.builds(Checkpoint, texts, integers, texts),
    st.builds(ForceRelease, texts, st.none() | integers, texts, texts),
    st.builds(Resolve, texts, integers, texts, texts),
    st.builds(ResolveWithNewIdempotencyKey, texts, integers, texts, texts),
    st.builds(ReleaseWithError, texts, integers, st.sampled_from(("failed", "no_effect")), texts),
    st.builds(MarkAttempt, texts, integers, st.sampled_from(("lookup", "pending")), integers),
    st.builds(Cancel, texts, names),
    st.builds(Withdraw, texts, integers, integers),
    st.just(Barrier()),
    st.just(ConfirmBackup()),
    st.builds(Malformed, texts),
)
addressed = st.lists(st.tuples(origins, operations), max_size=5).map(tuple)
entries = st.builds(Entry, integers, integers, addressed, integers)
primitives = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats()
    | texts
    | st.binary(max_size=4),
    lambda inner: st.lists(inner, max_size=5) | st.dictionaries(texts, inner, max_size=3),
    max_leaves=12,
)


@given(entries)
def test_an_entry_survives_the_round_trip(entry: Entry) -> None:
    assert decode_entry(encode_entry(entry)) == entry


@given(operations)
def test_forwarded_operation_round_trips(operation: object) -> None:
    encoded = encode_operation(operation)  # type: ignore[arg-type]
    assert decode_operation(encoded) == operation
    assert decode_operation(replace_undecodable_operation(encoded)) == operation


@given(entries, st.sampled_from((1, HIGHEST_LEVEL)))
def test_machine_keeps_invariants_for_any_well_typed_entry(entry: Entry, level: int) -> None:
    machine = Machine()
    machine.apply(entry)
    live = tuple((Origin("n", 1, i + 1), op) for i, (_, op) in enumerate(entry.operations))
    outcomes = machine.apply(Entry(1, 0, live, level=level))
    assert {origin for origin, _ in live} <= {origin for origin, _ in outcomes}
    check_invariants(machine)


@given(st.binary(max_size=60))
def test_arbitrary_bytes_decode_to_an_entry_without_error(data: bytes) -> None:
    assert isinstance(decode_entry(data), Entry)


def _starts_with_an_operation_tag(raw: object) -> bool:
    tags = [each.__struct_config__.tag for each in get_args(Operation)]
    return isinstance(raw, list) and bool(raw) and type(raw[0]) is int and raw[0] in tags


@given(primitives.filter(lambda raw: not _starts_with_an_operation_tag(raw)))
@example([Release.__struct_config__.tag])
@example([Release.__struct_config__.tag, "session", "not a token"])
def test_non_operation_values_decode_as_malformed(raw: object) -> None:
    assert isinstance(
        decode_operation(msgpack.packb(raw, unicode_errors="surrogatepass")), Malformed
    )
    packed = msgpack.packb([1, 1, 0, [["n", 1, 1, raw]]], unicode_errors="surrogatepass")
    ((_, operation),) = decode_entry(packed).operations
    assert isinstance(operation, Malformed)


@given(primitives)
def test_any_msgpack_value_in_an_entry_is_decoded_and_applied_without_error(raw: object) -> None:
    packed = msgpack.packb(raw, unicode_errors="surrogatepass")
    _readable_by_all(packed)
    packed = msgpack.packb([1, 1, 0, [["n", 1, 1, raw]]], unicode_errors="surrogatepass")
    entry = decode_entry(packed)
    Machine().apply(entry)
    decode_entry(msgpack.packb([1, 1, raw, raw], unicode_errors="surrogatepass"))
    decode_entry(msgpack.packb(raw, unicode_errors="surrogatepass"))


def _readable_by_all(packed: bytes) -> None:
    """Assert that the leader turns these operation bytes into an entry that decodes to the same operation."""
    encoded = replace_undecodable_operation(EncodedOperation(packed))
    entry = decode_entry(pack_entry_of_encoded_operations(1, 1, 0, [("n", 1, 1, encoded)], 0))
    assert entry.operations == ((Origin("n", 1, 1), decode_operation(packed)),)


@given(st.binary(max_size=40))
def test_malformed_operation_bytes_do_not_corrupt_enclosing_entry(data: bytes) -> None:
    """A malformed operation must not make the Raft log entry that contains it unreadable.

    The leader appends operations as other nodes forward them, and an unreadable entry would stop every node.
    """
    _readable_by_all(data)


@pytest.mark.parametrize("data", [b"\x91" * 100_000, b"\x93\x05\xa1\xff\x01", b"", b"\x91\x08\x08"])
def test_bytes_that_make_the_decoder_fail_yield_a_malformed_operation(data: bytes) -> None:
    assert isinstance(decode_operation(data), Malformed)
    _readable_by_all(data)


@given(entries, st.data())
def test_entry_decodes_the_same_as_a_whole_and_operation_by_operation(
    entry: Entry, data: st.DataObject
) -> None:
    encoded = bytearray(encode_entry(entry))
    for _ in range(data.draw(st.integers(0, 2))):
        encoded[data.draw(st.integers(0, len(encoded) - 1))] = data.draw(st.integers(0, 255))
    damaged = bytes(encoded)
    assert decode_entry(damaged) == _decode_operations_separately(damaged)


@given(entries, st.data())
def test_truncated_or_corrupt_entry_is_decoded_and_applied_without_raising(
    entry: Entry, data: st.DataObject
) -> None:
    encoded = bytearray(encode_entry(entry))
    at = data.draw(st.integers(0, len(encoded) - 1))
    Machine().apply(decode_entry(bytes(encoded[:at])))
    encoded[at] = data.draw(st.integers(0, 255))
    Machine().apply(decode_entry(bytes(encoded)))


@pytest.mark.parametrize(
    "raw",
    [
        [4, ["k"], "s", True],  # a bool is no number
        [4, "k", "s"],
        [4, [1], "s"],
        [4, ["k"]],
        [4, ["k"], "s", None, 0, None, None, None, None, "no terms"],
        [4, ["k"], "s", None, 0, None, None, None, None, None, "one too many"],
        [4, ["k"], "s", None, 0, None, None, None, None, ["exclusive", None, "grant", 0, False, 0]],
        [4, ["k"], "s", None, 0, None, None, None, None, ["alone", None, "grant", 0, False]],
        [4, ["k"], "s", None, 0, None, None, None, None, [["shared"], None, "grant", 0, False]],
        [4, ["k"], "s", None, 0, None, None, None, None, ["shared", True, "grant", 0, False]],
        [4, ["k"], "s", None, 0, None, None, None, None, ["shared", None, "never", 0, False]],
        [4, ["k"], "s", None, 0, None, None, None, None, ["shared", None, "grant", None, False]],
        [4, ["k"], "s", None, 0, None, None, None, None, ["shared", None, "grant", 0, 1]],
        [10, "s", 1, "result"],
        [10, "s", 1, b"result", 1_000],
        [10, "s", "1", "result", 1_000],
        [11, "s", 1, None],
        [11, "s", True, "value"],
        [12, "k", "17", "why", "olga"],
        [12, "k", None, None, "olga"],
        [12, "k", None, "why"],
        [13, "k", None, "why", "olga"],
        [13, "k", 2**63, "why", "olga"],
        [6, "s", None],
        [25, "s", 1, "failed", None],
        [26, "s", 1, "done"],
        [26, "s", 1, "pending", 1.5],
        [8, "a barrier takes nothing"],
        [99],
        [],
        None,
    ],
)
def test_malformed_operation_is_refused_without_affecting_the_rest_of_its_entry(
    raw: object,
) -> None:
    good = [8]
    entry = decode_entry(msgpack.packb([1, 1, 0, [["n", 1, 1, raw], ["n", 1, 2, good]]]))
    (first, refusal), (second, _) = Machine().apply(entry)
    assert (first.sequence, second.sequence) == (1, 2)
    assert isinstance(refusal, Refused)
    assert refusal.code == "bad_request"


@pytest.mark.parametrize(
    "raw",
    [
        [28, "pause", "", 5, "why", "olga"],
        [28, "start", None, 5, "why", "olga"],
        [29, [None], 0, "", "ivan"],
        [29, [{"key": "k", "token": 1}], 0, "", "ivan"],
        [29, [{"key": "k", "doubt": {"ended": "completed"}}], 0, "", "ivan"],
        [29, [{"key": "k", "doubt": {"ended": "expired", "age_ms": -1}}], 0, "", "ivan"],
    ],
)
def test_verification_request_or_import_of_a_wrong_type_decodes_as_malformed(raw: object) -> None:
    assert isinstance(decode_operation(msgpack.packb(raw)), Malformed)


def test_entries_of_an_older_version_stay_readable() -> None:
    """Raft log entries that an older version wrote must stay readable, although they have fewer fields.

    An older entry has no wall-clock time. An older acquire has no lock mode, and must be read as an exclusive lock.
    """
    acquire = [4, ["k"], "s", None, 5, 1, None, "owner", "context"]
    old = decode_entry(msgpack.packb([1, 7, 250, [["n", 1, 1, acquire]]]))
    plain = Acquire(("k",), "s", None, 5, 1, None, "owner", "context")
    assert old == Entry(7, 250, ((Origin("n", 1, 1), plain),), 0)
    assert bytes(encode_operation(plain)) == msgpack.packb(acquire)
    shortest = decode_entry(msgpack.packb([1, 7, 0, [["n", 1, 1, [4, ["k"], "s"]]]]))
    assert shortest.operations[0][1] == Acquire(("k",), "s")


@pytest.mark.parametrize(
    "raw",
    [
        [1, 7, 250, [], "now"],
        [1, 7, 250, [], None],
        [1, 7, 250, [], 0, 0],
        [1, 7, 250, [], 2**63],
        [HIGHEST_LEVEL + 1, 7, 250, [], 0],
        [1, 7, 250],
    ],
)
def test_entry_with_invalid_trailing_fields_decodes_as_empty(raw: object) -> None:
    assert decode_entry(msgpack.packb(raw)) == Entry(0, 0)


def test_default_lock_options_are_omitted_from_encoding() -> None:
    spelled_out = Acquire(("k",), "s", terms=Terms("exclusive", None, "grant", 0, False))
    plain = [4, ["k"], "s", None, 0, None, None, None, None]
    assert bytes(encode_operation(spelled_out)) == msgpack.packb(plain)
    raw = [*plain, ["exclusive", None, "grant", 0, False]]
    assert decode_operation(msgpack.packb(raw)) == Acquire(("k",), "s")


def test_attempt_without_the_fields_of_format_level_8_is_encoded_as_at_level_5() -> None:
    acquire = Acquire(("k",), "s", terms=Terms(attempt=Attempt("k", "d1", recover=True)))
    terms = ["exclusive", None, "grant", 0, False, ["k", "d1", True]]
    assert bytes(encode_operation(acquire)) == msgpack.packb(
        [4, ["k"], "s", None, 0, None, None, None, None, terms]
    )


@pytest.mark.parametrize(("verify", "rest"), [(False, []), (True, [True])])
def test_verify_is_encoded_only_when_it_is_set(verify: bool, rest: list[bool]) -> None:
    terms = Terms(attempt=Attempt("k", "d1", lookup=True, verify=verify))
    fields = codec.encode_lock_options(terms)
    assert fields[-1] == ["k", "d1", False, None, True, False, *rest]
    assert codec.decode_lock_options(fields) == terms
