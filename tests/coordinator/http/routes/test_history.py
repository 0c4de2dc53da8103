"""Tests of a key's history, and of the exported event log, which can be verified without the cluster."""

from __future__ import annotations

import asyncio
import hashlib
import json
from typing import TYPE_CHECKING, Any

import msgpack
import pytest

import holdfast
from holdfast.protocol.history.export import export_event_log
from holdfast.table.event_log import GENESIS_HASH
from holdfast.table.limits.definitions import EVENT_BLOCK_RECORDS, Limits
from holdfast.table.operations import RedisTransaction, RedisWrite
from holdfast.table.outcomes import Refused
from holdfast.verifying import verify
from holdfast_coordinator.http.routes import history
from holdfast_coordinator.http.server.time_slices import TimeSliceScheduler
from holdfast_coordinator.record_store.database import Database
from holdfast_coordinator.record_store.history import HistoryArchive, archive_events
from holdfast_coordinator.record_store.update import collect_update

from ..openapi import validator

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from .conftest import Caller, FakeNode

pytestmark = pytest.mark.slow

ALICE = "alice-0123456789abcdef"
BY_OPS = {"reason": "its machine burned", "operator": "ops@example.org"}


@pytest.fixture
async def worker(caller: Caller) -> Caller:
    await caller.open(ALICE, 600_000)
    return caller


async def _cycle(caller: Caller, key: str, token: int) -> None:
    assert (await caller.acquire(key, session=ALICE)).body["token"] == token
    await caller.post("/v1/locks/release", {"session": ALICE, "token": token})


async def test_history_lists_holders_times_and_end_reasons(worker, node):
    await worker.acquire("k", session=ALICE, owner="worker 7", context="task 3")
    node.advance(1_500)
    node.wall_ms += 60_000
    await worker.post("/v1/locks/force-release", {"key": "k", **BY_OPS})
    await _cycle(worker, "other", 3)
    page = await worker.get("/v1/history", key="k")
    assert page.status == 200
    common = {"token": 1, "keys": ["k"], "owner": "worker 7", "context": "task 3"}
    assert page.body == {
        "key": "k",
        "records": [
            {
                "revision": 1,
                "kind": "granted",
                "cluster_ms": 0,
                "wall_ms": 1_700_000_000_000,
                **common,
                "mode": "exclusive",
                "waited_ms": 0,
            },
            {
                "revision": 2,
                "kind": "ended",
                "cluster_ms": 1_500,
                "wall_ms": 1_700_000_060_000,
                **common,
                "mode": "exclusive",
                "held_ms": 1_500,
                "ended": "forced",
                **BY_OPS,
            },
        ],
        "next": None,
        "first_revision": 1,
        "first_wall_ms": 1_700_000_000_000,
        "last_revision": 4,
        "late_writes": [],
    }
    for record in page.body["records"]:
        validator("Record").validate(record)


async def test_history_supports_pagination_and_filtering_by_time_range(worker, node):
    for token in range(1, 5):
        node.wall_ms = token * 1_000
        await _cycle(worker, "k", token)
    first = (await worker.get("/v1/history", key="k", limit=3)).body
    assert [record["revision"] for record in first["records"]] == [1, 2, 3]
    assert first["next"] == 3
    rest = (await worker.get("/v1/history", key="k", limit=9, after=3)).body
    assert [record["revision"] for record in rest["records"]] == [4, 5, 6, 7, 8]
    assert rest["next"] is None
    between = {"key": "k", "from_ms": 2_000, "to_ms": 3_000}
    bounded = (await worker.get("/v1/history", **between)).body
    assert [record["token"] for record in bounded["records"]] == [2, 2, 3, 3]
    assert (await worker.post("/v1/history/read", between)).body == bounded
    local = (await worker.get("/v1/history", key="none", consistency="local")).body
    assert (local["records"], local["consistency"], local["age_ms"]) == ([], "local", 7)


async def test_long_history_search_yields_to_event_loop(worker, node, monkeypatch):
    monkeypatch.setattr("holdfast.table.event_log.EVENT_BLOCK_RECORDS", 4)
    monkeypatch.setattr("holdfast.protocol.history.history_search.BLOCKS_PER_STEP", 1)
    for token in range(1, 11):
        node.wall_ms = token * 1_000
        await _cycle(worker, "k", token)
    found = (await worker.get("/v1/history", key="k", from_ms=8_000, limit=3)).body
    assert [record["revision"] for record in found["records"]] == [15, 16, 17]
    assert found["next"] == 17
    rest = (await worker.get("/v1/history", key="k", from_ms=8_000, limit=3, after=17)).body
    assert [record["revision"] for record in rest["records"]] == [18, 19, 20]
    assert rest["next"] is None


async def test_truncated_history_reports_first_kept_revision(serve, make_node):
    limits = Limits(trail_blocks_max=1)
    caller = await serve(make_node(limits))
    await caller.open(ALICE, 600_000)
    for token in range(1, EVENT_BLOCK_RECORDS + 2):
        await _cycle(caller, "k", token)
    page = (await caller.get("/v1/history", key="k", limit=1)).body
    assert page["first_revision"] == page["records"][0]["revision"] == EVENT_BLOCK_RECORDS + 1
    gone = await caller.get("/v1/history/export", after=1)
    assert (gone.status, gone.code) == (410, "no_longer_kept")
    assert gone.body["first_revision"] == EVENT_BLOCK_RECORDS + 1
    lines = _lines((await caller.get("/v1/history/export")).raw)
    assert lines[0]["first_revision"] == EVENT_BLOCK_RECORDS + 1
    assert lines[1]["before"] != GENESIS_HASH.hex()
    assert _check(lines) == EVENT_BLOCK_RECORDS + 2


@pytest.fixture
def archive(node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """Keep one block of two events in memory, and return a function that moves the others to disk."""
    monkeypatch.setattr("holdfast.table.event_log.EVENT_BLOCK_RECORDS", 2)
    node.machine.event_log.blocks_max = 1
    node.machine.event_log.keep_unarchived()
    database = Database(tmp_path / "history", "history", writable=True)

    def move() -> None:
        archive_events(database, collect_update(node.machine), {})
        node.machine.event_log.attach_archive(HistoryArchive(database))

    yield move
    database.close()


async def _leave_in_doubt(caller: Caller, key: str, owner: str) -> int:
    how = {"session": ALICE, "owner": owner, "context": "capture", "on_unclean": "refuse"}
    token: int = (await caller.acquire(key, **how)).body["token"]
    await caller.post("/v1/locks/force-release", {"key": key, **BY_OPS})
    return token


async def test_archived_events_answer_who_held_a_key_and_how_it_ended(worker, node, archive):
    began = node.wall_ms
    await _cycle(worker, "k", 1)
    node.wall_ms += 5_000
    await _leave_in_doubt(worker, "k", "worker 7")
    node.wall_ms += 5_000
    for token in range(4, 8):
        await _cycle(worker, "other", token)
    archive()
    assert node.machine.event_log.first_revision_in_memory > 4

    newest = (await worker.get("/v1/history", key="k", before=99, limit=3)).body
    assert [each["revision"] for each in newest["records"]] == [4, 3, 2]
    assert (newest["next"], newest["first_revision"], newest["first_wall_ms"]) == (2, 1, began)
    oldest = (await worker.get("/v1/history", key="k", before=2)).body
    assert ([each["revision"] for each in oldest["records"]], oldest["next"]) == ([1], None)

    explained = (await worker.get("/v1/locks/explain", key="k")).body
    validator("Explanation").validate(explained)
    assert (explained["grants"]["count"], explained["first_wall_ms"]) == (2, began)
    assert explained["last_end"] == newest["records"][0]
    (closed,) = (await worker.get("/v1/closed")).body["closed"]
    assert closed == explained["closed"]
    left = {"owner": "worker 7", "context": "capture", "ended_wall_ms": began + 5_000}
    assert closed.items() >= left.items()
    assert _check(_lines((await worker.get("/v1/history/export")).raw)) == 12


async def test_lock_explain_route_reports_the_revision_and_time_its_statistics_start_at(
    worker, node, monkeypatch
):
    monkeypatch.setattr("holdfast.protocol.history.history_details.EVENTS_EXPLAINED_MAX", 4)
    for token in range(1, 6):
        node.wall_ms = token * 1_000
        await _cycle(worker, "k", token)
    explained = (await worker.get("/v1/locks/explain", key="k")).body
    grants = explained["grants"]
    assert (grants["count"], grants["since_revision"], grants["since_wall_ms"]) == (2, 7, 4_000)
    assert explained["first_wall_ms"] == 1_000


async def test_listing_of_blocked_keys_spreads_lookups_of_last_owners_over_several_requests(
    serve, make_node, monkeypatch
):
    """A listing of blocked keys must return a partial page if looking up their last owners takes too long.

    Only keys that were blocked before data format version 8 need this search of the event history, so the test uses
    version 7.
    """
    node = make_node()
    node.level = 7
    worker = await serve(node)
    await worker.open(ALICE)
    monkeypatch.setattr("holdfast.protocol.history.history_details.CLOSED_PAGE_STEPS_MAX", 1)
    await _leave_in_doubt(worker, "a", "anna")
    await _leave_in_doubt(worker, "b", "bert")
    for owners, cursor in ((["anna"], "a"), (["anna", "bert"], None)):
        page = (await worker.get("/v1/closed")).body
        assert ([each.get("owner") for each in page["closed"]], page["next"]) == (owners, cursor)


async def test_export_includes_pre_restore_history_only_for_clients_that_can_verify_it(
    worker, node, archive
):
    await _cycle(worker, "k", 1)
    node.machine.event_log.reset_to_revision(2**40 + 1)
    archive()
    await _cycle(worker, "k", 2)
    assert _check(_lines((await worker.get("/v1/history/export")).raw)) == 2
    async with holdfast.connect(worker.url) as client:
        found = verify(b"".join([piece async for piece in client.export_history()]).splitlines())
    assert (found.records, found.restores) == (4, 1)


async def test_lock_taken_through_the_redis_protocol_is_listed_with_a_redis_flag(worker, node):
    await node.submit(RedisTransaction((RedisWrite("r", b"me", 5_000),)))
    await worker.acquire("k", session=ALICE)
    top = (await worker.post("/v1/locks/top", {})).body
    validator("TopLocks").validate(top)
    assert {each["key"]: each["holder"].get("redis") for each in top["locks"]} == {
        "r": True,
        "k": None,
    }
    (holder,) = (await worker.get("/v1/locks", key="r")).body["holders"]
    validator("Holder").validate(holder)
    assert holder["redis"] is True


# -- the export ------------------------------------------------------------------------------------------------------------

MEMBERS = [name for name in validator("Record").schema["properties"] if name != "revision"]


def _lines(raw: bytes) -> list[dict[str, Any]]:
    return [json.loads(line) for line in raw.decode().splitlines()]


def _packed(records: list[dict[str, Any]]) -> bytes:
    """Pack the records as `openapi.yaml` specifies, independently of the lock table's implementation."""
    rows = []
    for record in records:
        row = [record.get(name) for name in MEMBERS]
        while row[-1] is None:
            row.pop()
        rows.append(row)
    packed: bytes = msgpack.packb(rows)
    return packed


def _check(lines: list[dict[str, Any]]) -> int:
    """Verify every hash of an exported history, and return the number of records."""
    first, last = lines[0], lines[-1]
    assert (first["line"], first["format"], last["line"]) == ("trail", 1, "end")
    revision, before, records, position = first["first_revision"], None, 0, 1
    while lines[position]["line"] == "block":
        block = lines[position]
        rows = lines[position + 1 : position + 1 + block["count"]]
        assert [row["revision"] for row in rows] == list(range(revision, revision + len(rows)))
        assert block["first"] == revision
        assert before in (None, block["before"])
        text = bytes.fromhex(block["before"]) + revision.to_bytes(8, "big") + _packed(rows)
        assert block["hash"] == hashlib.blake2b(text, digest_size=32).hexdigest()
        before, revision = block["hash"], revision + len(rows)
        records += len(rows)
        position += 1 + len(rows)
    opened = lines[position]
    assert (opened["line"], opened["first"]) == ("open", revision)
    assert opened["before"] == first["head"] == (before or opened["before"])
    assert len(lines) == position + 1 + opened["count"] + 1
    assert last["records"] == records + opened["count"]
    return int(last["records"])


async def _many(caller: Caller, node: FakeNode) -> None:
    """Write a little more than two blocks of events, using every record field at least once."""
    await caller.acquire(
        "ünï/\U0001f4b6", session=ALICE, owner="ö", context="c", mode="shared", limit=2
    )
    await caller.acquire("f", session=ALICE)
    await caller.post("/v1/locks/force-release", {"key": "f", **BY_OPS})
    await caller.post("/v1/locks/resolve", {"key": "f", "token": 2, **BY_OPS})
    for token in range(4, EVENT_BLOCK_RECORDS + 4):
        await _cycle(caller, f"k/{token}", token)


async def test_exported_history_has_a_hash_chain_that_reveals_tampering_offline(worker, node):
    await _many(worker, node)
    reply = await worker.get("/v1/history/export")
    assert (reply.status, reply.headers["Content-Type"]) == (200, "application/jsonl")
    lines = _lines(reply.raw)
    event_log = node.machine.event_log
    assert lines[0]["cluster"] == "test"
    assert lines[1]["before"] == GENESIS_HASH.hex()
    assert _check(lines) == lines[0]["last_revision"] == event_log.last_revision
    assert [line["hash"] for line in lines if line.get("line") == "block"] == [
        block.hash.hex() for block in event_log.blocks
    ]
    assert len(event_log.blocks) == 2
    for line in lines:
        if "line" not in line:
            validator("Record").validate(line)
    lines[4]["owner"] = "somebody else"
    with pytest.raises(AssertionError):
        _check(lines)


async def test_export_continues_hash_chain_of_previous_export(worker, node):
    await _cycle(worker, "k", 1)
    first = _lines((await worker.get("/v1/history/export")).raw)
    assert _check(first) == 2
    for token in range(2, EVENT_BLOCK_RECORDS + 1):
        await _cycle(worker, "k", token)
    whole = _lines((await worker.get("/v1/history/export")).raw)
    second = _lines((await worker.get("/v1/history/export", after=EVENT_BLOCK_RECORDS)).raw)
    assert second[0]["first_revision"] == EVENT_BLOCK_RECORDS + 1
    assert second[1]["before"] == whole[1]["hash"]
    assert _check(second) == EVENT_BLOCK_RECORDS
    nothing = _lines((await worker.get("/v1/history/export", after=2 * EVENT_BLOCK_RECORDS)).raw)
    assert [line["line"] for line in nothing] == ["trail", "open", "end"]
    assert _check(nothing) == 0


async def test_export_includes_events_compacted_while_it_is_read(worker, node):
    await _many(worker, node)
    pieces = export_event_log(node.machine.event_log, "test", 0)
    data = next(pieces)
    last = node.machine.event_log.last_revision
    node.machine.event_log.blocks_max = 1
    for token in range(EVENT_BLOCK_RECORDS + 4, 2 * EVENT_BLOCK_RECORDS + 8):
        await _cycle(worker, "k", token)
    assert node.machine.event_log.first_revision > last
    assert _check(_lines(data + b"".join(pieces))) == last


async def test_export_yields_to_event_loop_between_blocks(worker, node, monkeypatch):
    """While a node exports its history of lock events, it must let other tasks run, or Raft heartbeats would be late.

    The test pretends that exporting each block of events takes a second, so the node must yield after every block.
    """
    spend = TimeSliceScheduler.charge_time
    monkeypatch.setattr(TimeSliceScheduler, "charge_time", lambda turns, _: spend(turns, 1.0))
    await _many(worker, node)
    turns, turns_at_piece = 0, []

    async def count() -> None:
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    def told(*arguments: Any, **options: Any) -> Iterator[bytes]:
        for piece in export_event_log(*arguments, **options):
            turns_at_piece.append(turns)
            yield piece

    monkeypatch.setattr(history, "export_event_log", told)
    counting = asyncio.create_task(count())
    try:
        await worker.get("/v1/history/export")
    finally:
        counting.cancel()
    assert len(turns_at_piece) == 4
    assert turns_at_piece == sorted(set(turns_at_piece))


async def test_history_export_returns_503_without_a_leader(worker, node):
    """A node without a leader must refuse to export the history of lock events, because its copy may be incomplete."""
    node.read_refusal = Refused("no_leader", "there is none")
    refused = await worker.get("/v1/history/export")
    assert (refused.status, refused.code) == (503, "no_leader")
