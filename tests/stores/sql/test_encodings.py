"""Tests of the values that columns with a second meaning store. Other releases read and write them, so they must never change."""

from __future__ import annotations

import pytest
import sqlalchemy as sa

from holdfast.stores.sql import sweeping
from holdfast.stores.sql.rows import due_marks, once_codec, server_trace
from holdfast.stores.sql.rows.details import HoldDetails, decode_hold_details, encode_details
from holdfast.stores.sql.schema import holder_codec, tables
from holdfast.table.entities import Closure, DoubtDetails
from holdfast.table.outcomes import Previous


@pytest.fixture
def connection():
    """Yield a connection to the tables of a new store."""
    engine = sa.create_engine("sqlite://")
    with engine.begin() as opened:
        tables.prepare_database(opened)
        tables.records.create(opened)
        yield opened
    engine.dispose()


def is_met(connection, condition, table, **columns):
    """Return whether the only row of `table`, which has `columns`, meets `condition`."""
    connection.execute(sa.delete(table))
    connection.execute(sa.insert(table).values({"key": "key", "token": 7} | columns))
    return connection.scalar(sa.select(table.c.key).where(condition)) is not None


@pytest.mark.parametrize(
    ("hold", "stored"),
    [
        (None, (0, "never", None)),
        (Previous(7, "released"), (7, "released", "")),
        (Previous(7, "completed"), (7, "released", "!completed")),
        (Previous(7, "completed", resolved=True), (7, "released", "!completed!resolved")),
        (Previous(7, "released", failed=True), (7, "released", "!failed")),
        (Previous(7, "released", failed=True, resolved=True), (7, "released", "!failed!resolved")),
        (Previous(7, "expired", resolved=True), (7, "expired", "!resolved")),
        (Previous(7, "forced", floor=9), (7, "forced", "!floor=9")),
        (Previous(7, "forced", floor=9, resolved=True), (7, "forced", "!resolved!floor=9")),
    ],
)
def test_last_hold_is_stored_as_flags_and_read_back(connection, hold, stored):
    assert holder_codec.encode_last_hold(hold) == stored
    assert holder_codec.decode_last_hold(*stored) == hold
    is_completed = is_met(connection, holder_codec.IS_COMPLETED, tables.locks, session=stored[2])
    assert is_completed == (hold is not None and hold.ended == "completed")


def test_flag_that_a_release_writes_in_sql_is_that_of_a_failed_hold():
    failed = holder_codec.encode_last_hold(Previous(7, "released", failed=True))
    assert failed.session == holder_codec.FAILED_FLAG


@pytest.mark.parametrize("session", ["the-former-holder", "!group-7-0"])
def test_id_that_stays_after_the_end_is_no_flag(session):
    assert holder_codec.decode_last_hold(7, "released", session) == Previous(7, "released")
    assert holder_codec.decode_last_hold(7, None, session) == Previous(7, "expired")


def test_group_id_has_the_first_token_and_a_number():
    assert holder_codec.encode_group_id(41, 2) == "!group-41-2"


@pytest.mark.parametrize(
    ("session", "is_group"),
    [("!group-41-2", True), ("group-41-2", False), ("!failed", False), (None, False)],
)
def test_python_and_sql_recognize_the_same_group_ids(connection, session, is_group):
    assert holder_codec.is_group_id(session) == is_group
    assert is_met(connection, holder_codec.NAMES_GROUP, tables.locks, session=session) == is_group


@pytest.mark.parametrize(("token", "counts"), [(7, True), (8, False)])
def test_details_of_a_hold_count_only_with_their_token(connection, token, counts):
    details, stored = HoldDetails(7, 1000, "é"), r'[7, 1000, "\u00e9", null, null]'
    assert encode_details(details) == stored
    connection.execute(sa.insert(tables.locks).values(key="key", token=token, hold_details=stored))
    row = connection.execute(sa.select(tables.locks)).one()
    assert decode_hold_details(row) == (details if counts else None)


@pytest.mark.parametrize(
    ("digest", "note", "is_pending", "stored"),
    [
        (None, None, False, None),
        ("abc", None, False, "abc"),
        ("abc", None, True, "\x01abc"),
        ("abc", "payé", True, '\x01abc\x02"pay\\u00e9"'),
    ],
)
def test_digest_is_stored_with_its_state_and_note(connection, digest, note, is_pending, stored):
    assert once_codec.encode_digest(digest, note, is_pending=is_pending) == stored
    assert once_codec.decode_digest(stored) == (digest, note)
    assert is_met(connection, once_codec.IS_PENDING, tables.records, digest=stored) == is_pending


@pytest.mark.parametrize(
    ("details", "stored"),
    [
        (None, -1),
        (DoubtDetails(1000), -1),
        (DoubtDetails(1000, check_at_ms=5000, note="unbooked"), -1),
        (DoubtDetails(1000, check_at_ms=1000), -2),
        (DoubtDetails(1000, check_at_ms=5000), -5000),
    ],
)
def test_due_mark_is_a_kind_or_a_negated_check_time(details, stored):
    closure = Closure("key", "in_doubt", 7, "expired", None, None, "abc")
    closure.details = details
    assert due_marks.encode_mark(closure) == stored


@pytest.mark.parametrize(
    ("stored", "groups"),
    [
        (None, {"doubts", "checks"}),
        (7, {"doubts", "checks"}),
        (-1, {"doubts"}),
        (-2, {"checks"}),
        (-5000, {"checks"}),
        (-5001, set()),
    ],
)
def test_due_mark_nominates_its_key_for_its_group_once_due(connection, stored, groups):
    for group in ("doubts", "checks"):
        is_due = due_marks.build_due_condition([group], 5000)
        assert is_met(connection, is_due, tables.records, recovering=stored) == (group in groups)
    is_ripe = due_marks.build_ripe_recheck(5000)
    assert is_met(connection, is_ripe, tables.records, recovering=stored) == (groups == {"checks"})


def test_schedule_of_the_sweep_is_stored_an_hour_ahead():
    assert sweeping.encode_schedule(5000) == 3_605_000
    assert sweeping.decode_schedule(3_605_000) == 5000


def test_store_row_has_the_last_server_and_the_sign_of_a_marker(connection):
    assert server_trace.read_server_trace(connection) == (False, False)
    is_other = [server_trace.replace_last_server(connection, each) for each in (500, 500, 900)]
    assert is_other == [False, False, True]
    stored = connection.execute(sa.select(tables.store.c.token, tables.store.c.number)).one()
    assert stored == (900, 1)
    assert server_trace.read_server_trace(connection) == (True, True)
