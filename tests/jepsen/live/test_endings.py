"""Tests of the property that everything ends on SQL and Redis, and of the fault `rewind` that challenges it."""

from __future__ import annotations

import asyncio
import contextlib
from unittest.mock import AsyncMock

import pytest
from live_runs import live

import holdfast
from holdfast_jepsen.command import main
from holdfast_jepsen.live import endings
from holdfast_jepsen.live.client import read_histories
from holdfast_jepsen.live.processes import poll
from holdfast_jepsen.live.rewinds import SqliteBackup
from kit.mysql import BOTH

ARRIVES_SECONDS = 30.0
"""A bound for a busy machine, not a figure."""
LEASE_SECONDS = 600.0
"""A lease that is not renewed during a test, so that the client does not look for revived holds."""
STORES = (
    "sqlite",
    pytest.param("redis", marks=pytest.mark.needs("redis_server")),
    pytest.param("postgresql", marks=pytest.mark.needs("postgres_server")),
    *BOTH,
)
REWINDS = ("--workload", "long-lived", "--nemesis", "rewind", "--time", "3", "--seed", "1")


@pytest.fixture
async def worker(tmp_path):
    url = f"sqlite:///{tmp_path / 'locks.db'}"
    async with holdfast.connect(url, owner="c1", ttl=LEASE_SECONDS) as client:
        yield client


@pytest.fixture
async def judge(tmp_path):
    async with holdfast.connect(f"sqlite:///{tmp_path / 'locks.db'}") as client:
        yield client


async def test_free_done_pending_and_doubtful_keys_are_correct_endings(worker, judge):
    @worker.once("{key}", final=KeyError)
    async def work(key: str) -> None:
        errors = {"declined": KeyError, "pending": holdfast.Pending, "in_doubt": RuntimeError}
        if key in errors:
            raise errors[key]

    async with worker.lock("free"):
        pass
    for key in endings.ENDED_STATES:
        with contextlib.suppress(KeyError, holdfast.Pending, RuntimeError):
            await work(key)
        assert (await judge.read_lock(key)).closed.by == key
    assert await endings.check(judge, {"free", *endings.ENDED_STATES}, patience=0) == []


async def test_hold_that_a_restore_has_brought_back_is_a_violation(tmp_path, worker, judge):
    backup = SqliteBackup(tmp_path / "locks.db")
    async with worker.lock("k") as grant:
        await backup.take()
    assert await endings.check(judge, {"k"}, patience=0) == []
    await backup.restore()
    assert await endings.check(judge, {"k"}, patience=0) == [
        f"0 s after the callers have ended, c1 still holds k (token {grant.token})"
    ]


async def test_waiter_is_a_violation_and_a_key_of_another_user_is_not(worker, judge):
    async def is_queued() -> bool:
        return bool((await judge.read_lock("k")).waiters)

    async with judge.lock("theirs"):
        waiting = asyncio.create_task(worker.lock(["k", "theirs"], wait=LEASE_SECONDS).acquire())
        assert await poll(is_queued, ARRIVES_SECONDS, 0.01)
        found = await endings.check(judge, {"k"}, patience=0)
        waiting.cancel()
        await asyncio.wait([waiting])
    assert found == ["0 s after the callers have ended, c1 still waits for k"]


async def test_hold_that_ends_within_the_patience_is_no_violation(worker, judge, monkeypatch):
    async with worker.lock("k"):
        held = await endings.list_open_locks(judge)
    listing = AsyncMock(side_effect=[held, []])
    monkeypatch.setattr(endings, "list_open_locks", listing)
    assert await endings.check(judge, {"k"}, patience=ARRIVES_SECONDS) == []
    assert listing.await_count == 2


async def test_key_that_looks_free_but_is_not_granted_is_a_violation(worker, judge, monkeypatch):
    monkeypatch.setattr(endings, "list_open_locks", AsyncMock(return_value=[]))
    async with worker.lock("k"):
        [violation] = await endings.check(judge, {"k"}, patience=0)
    assert violation.startswith("a new caller does not get the free key k: ")


async def test_listing_covers_every_page():
    keys = [f"k{number:03}" for number in range(101)]
    async with holdfast.connect("memory://") as client:
        for key in keys:
            await client.acquire_lock(key)
        assert {each.key for each in await endings.list_open_locks(client)} >= set(keys)


def test_history_is_read_without_the_line_that_an_open_client_is_writing(tmp_path):
    (path := tmp_path / "c1.jsonl").write_text('{"type": "oper')
    assert read_histories([path]).operations == []


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (("--workload", "long-lived"), "long-lived needs --store redis or"),
        (("--workload", "long-lived", "--store", "memory://"), "long-lived needs --store redis or"),
        (("--store", "sqlite", "--nemesis", "rewind"), "no nemesis 'rewind'"),
    ],
)
def test_rewind_needs_its_workload_and_a_store_of_its_own(tmp_path, capsys, options, message):
    assert main(["live", *options, "--out", str(tmp_path)]) == 2
    assert message in capsys.readouterr().err


@pytest.mark.release
@pytest.mark.timeout(740)
@pytest.mark.parametrize("store", STORES)
def test_everything_ends_after_a_rewind_beside_older_clients(tmp_path, checkout, store):
    done = live("--store", store, *REWINDS, "--beside", str(checkout), out=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "endings of" in done.stdout


@pytest.mark.release
@pytest.mark.timeout(740)
@pytest.mark.parametrize("store", STORES[:2])
def test_run_is_invalid_if_clients_do_not_look_for_revived_holds(tmp_path, store):
    done = live("--store", store, *REWINDS, "--mutant", "stranded-holds", out=tmp_path)
    assert done.returncode == 1, done.stdout + done.stderr
    assert "after the callers have ended" in done.stdout


@pytest.mark.release
@pytest.mark.timeout(740)
@pytest.mark.usefixtures("redis_server")
def test_run_is_invalid_if_clients_of_redis_do_not_look_for_revived_shares(tmp_path):
    options = ("--time", "12", "--mutant", "stranded-shares")
    done = live("--store", "redis", *REWINDS, *options, out=tmp_path)
    assert done.returncode == 1, done.stdout + done.stderr
    assert "after the callers have ended" in done.stdout
