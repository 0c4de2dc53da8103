"""Tests of the wake-ups between the processes that share a SQLite file."""

from __future__ import annotations

import asyncio
import secrets

import pytest

import holdfast
from holdfast.stores import waiting
from holdfast.stores.sql.sqlite import wake_sockets
from holdfast.stores.sql.sqlite.wake_sockets import WakeSockets, send_wakeup
from kit.waiting import until


@pytest.mark.parametrize("end", ["release", "complete", "force", "close"])
async def test_waiters_that_never_poll_learn_of_the_end_of_a_hold(tmp_path, monkeypatch, end):
    for name in ("POLL_FIRST_SECONDS", "POLL_HEAD_SECONDS_MAX", "POLL_MAX_SECONDS"):
        monkeypatch.setattr(waiting, name, 3_600.0)
    sleepers = []  # instead of the list through which a release wakes its own process
    monkeypatch.setattr(waiting, "_add_polling_waiter", lambda *call: sleepers.append(call))
    monkeypatch.setattr("holdfast.stores.connection.requester.RESEND_INTERVAL_SECONDS", 3_600.0)
    url = f"sqlite:///{tmp_path / 'locks.db'}"

    async def wait():
        async with other.lock("k", wait=3_600):
            return "granted"

    async with (
        holdfast.connect(url, ttl=3_600) as holder,
        holdfast.connect(url, ttl=3_600) as other,
    ):
        assert await holder.acquire_lock("k")
        waits = asyncio.gather(wait(), wait(), return_exceptions=True)
        await until(lambda: len(sleepers) == 2)
        ends = {
            "release": lambda: holder.release_lock("k"),
            "complete": lambda: holder.grant_of("k").complete("r", retain=60),
            "force": lambda: holder.force_release("k", reason="why", operator="who"),
            "close": holder.aclose,
        }
        await ends[end]()
        outcomes = await asyncio.wait_for(waits, 20)
    assert set(map(type, outcomes)) == {holdfast.AlreadyDone if end == "complete" else str}


async def test_client_listens_only_for_its_latest_sessions_and_a_full_socket_blocks_no_sender():
    woken = []
    sockets = WakeSockets(woken.append)
    sessions = [secrets.token_hex(8) for _ in range(wake_sockets.SOCKETS_MAX + 1)]
    for each in [*sessions[:-1], sessions[0], sessions[-1]]:
        sockets.listen(each)
    for number, each in enumerate(sessions):
        send_wakeup(each, number)
    for _ in range(1_000):
        send_wakeup(sessions[0], 0)
    await until(lambda: len(set(woken)) == wake_sockets.SOCKETS_MAX)
    sockets.close()
    assert 1 not in woken
