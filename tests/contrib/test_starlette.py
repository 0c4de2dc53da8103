"""Tests of leader election among processes, in real Starlette and FastAPI applications."""

from __future__ import annotations

import asyncio
import logging
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Any
from unittest.mock import AsyncMock

import pytest
from fastapi import FastAPI, Request
from fastapi.testclient import TestClient as FastApiClient
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route
from starlette.testclient import TestClient

import holdfast
from holdfast.contrib import leading
from holdfast.contrib.leading import Leadership, lead, stop
from holdfast.contrib.starlette import leader_lifespan
from kit.waiting import block_until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from kit.frameworks import Locks, Signals

KEY = "leaders/scheduler"


def application(name: str, locks: Locks, signals: Signals, **options: Any) -> Starlette:
    """Return an application that signals when its leader work starts and ends, and reports over HTTP whether it leads."""

    async def work(grant: holdfast.Grant) -> None:
        signals.say(f"{name} leads")
        try:
            await asyncio.get_running_loop().create_future()
        finally:
            signals.say(f"{name} stopped")

    async def show(request: Any) -> JSONResponse:
        leadership: Leadership = request.state.leadership
        grant = leadership.grant
        return JSONResponse(
            {"leads": leadership.is_leading, "fence": None if grant is None else grant.fence}
        )

    return Starlette(
        routes=[Route("/", show)],
        lifespan=leader_lifespan(locks.address, KEY, work, ttl=3.0, **options),
    )


def test_one_of_two_apps_leads_and_other_takes_over_on_shutdown(
    locks: Locks, signals: Signals
) -> None:
    first = ExitStack()
    one = first.enter_context(TestClient(application("one", locks, signals)))
    signals.wait_for("one leads")
    with TestClient(application("two", locks, signals)) as two:
        assert two.get("/").json() == {"leads": False, "fence": None}
        before = one.get("/").json()
        assert before["leads"]
        first.close()
        signals.wait_for("two leads")
        after = two.get("/").json()
        assert after["leads"]
        assert after["fence"] > before["fence"]
    assert signals.said == ["one leads", "one stopped", "two leads", "two stopped"]


def test_lock_owner_defaults_to_the_worker_process_when_the_app_was_created_before_fork(
    locks: Locks, signals: Signals, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = application("one", locks, signals)
    monkeypatch.setattr("holdfast.locks.settings.process_owner", lambda: "host:worker")
    with TestClient(app), locks.client() as client:
        signals.wait_for("one leads")
        assert [each.owner for each in client.read_lock(KEY).holders] == ["host:worker"]


@pytest.mark.slow
def test_app_that_loses_leadership_cancels_its_work_and_campaigns_again(
    locks: Locks, signals: Signals
) -> None:
    with TestClient(application("one", locks, signals)) as one:
        signals.wait_for("one leads")
        before = one.get("/").json()["fence"]
        locks.expire_all()
        signals.wait_for("one stopped")
        signals.wait_for("one leads", times=2)
        assert one.get("/").json()["fence"] > before
    assert signals.said == ["one leads", "one stopped"] * 2


def test_fastapi_leader_work_runs_inside_application_lifespan(
    locks: Locks, signals: Signals
) -> None:
    @asynccontextmanager
    async def own(_app: Any) -> AsyncIterator[dict[str, Any]]:
        signals.say("opened")
        yield {"pool": "a pool"}
        signals.say("closed")

    async def work(_grant: holdfast.Grant) -> None:
        signals.say("leads")
        try:
            await asyncio.get_running_loop().create_future()
        finally:
            signals.say("stopped")

    app = FastAPI(lifespan=leader_lifespan(locks.address, KEY, work, lifespan=own))

    @app.get("/")
    async def show(request: Request) -> dict[str, Any]:
        return {"pool": request.state.pool, "leads": request.state.leadership.is_leading}

    with FastApiClient(app) as client:
        signals.wait_for("leads")
        assert client.get("/").json() == {"pool": "a pool", "leads": True}
    assert signals.said == ["opened", "leads", "stopped", "closed"]


def test_invalid_lifespan_argument_raises_at_construction(locks: Locks) -> None:
    async def work(_grant: holdfast.Grant) -> None:
        raise AssertionError("never")

    with pytest.raises(ValueError, match="ttl"):
        leader_lifespan(locks.address, KEY, work, ttl=-1.0)


async def test_leader_keeps_the_lock_after_its_leader_task_returns(locks: Locks) -> None:
    """One process of a web application is elected by a lock to run a job, and must keep the lock after the job returns.

    Otherwise each of the other processes in turn would get the lock and repeat the job.
    """
    runs: list[str] = []
    done = asyncio.Event()

    def once(name: str) -> leading.Work:
        async def work(_grant: holdfast.Grant) -> None:
            runs.append(name)
            done.set()

        return work

    async with holdfast.connect(locks.address) as one, holdfast.connect(locks.address) as other:
        leaders = [
            asyncio.create_task(lead(client, KEY, once(name), Leadership()))
            for name, client in (("one", one), ("other", other))
        ]
        await done.wait()
        assert (await one.read_lock(KEY)).holders
        await asyncio.gather(*map(stop, leaders))
        assert len(runs) == 1
        assert not (await one.read_lock(KEY)).holders


async def test_leader_whose_task_raises_releases_the_lock_and_retries_after_a_pause(
    locks: Locks, caplog: pytest.LogCaptureFixture
) -> None:
    errors = iter([ValueError("a bug"), holdfast.NotAcquired("of a lock of its own")])
    pauses: list[float] = []
    works = asyncio.Event()

    async def work(_grant: holdfast.Grant) -> None:
        error = next(errors, None)
        if error is not None:
            raise error
        works.set()

    async def pause(seconds: float) -> None:
        pauses.append(seconds)
        assert not (await client.read_lock(KEY)).holders

    async with holdfast.connect(locks.address) as client:
        leadership = Leadership()
        leader = asyncio.create_task(lead(client, KEY, work, leadership, pause=pause))
        await works.wait()
        assert leadership.is_leading
        assert repr(leadership) == "<Leadership leading>"
        await stop(leader)
    assert pauses == [leading.AFTER_FAILURE_SECONDS] * 2
    assert "a bug" in caplog.text
    assert repr(leadership) == "<Leadership not leading>"


@pytest.mark.slow
async def test_campaign_retries_while_cluster_is_unreachable(unreachable: str) -> None:
    paused = asyncio.Event()

    async def pause(seconds: float) -> None:
        assert seconds == leading.CAMPAIGN_RETRY_SECONDS
        paused.set()
        await asyncio.get_running_loop().create_future()

    async def work(_grant: holdfast.Grant) -> None:
        raise AssertionError("without the lock")

    leadership = Leadership()
    async with holdfast.connect(unreachable, timeout=0.1) as client:
        leader = asyncio.create_task(lead(client, KEY, work, leadership, pause=pause))
        await paused.wait()
        assert not leadership.is_leading
        await stop(leader)


def test_permanent_campaign_error_is_logged_and_app_keeps_serving(
    locks: Locks, caplog: pytest.LogCaptureFixture
) -> None:
    async def work(_grant: holdfast.Grant) -> None:
        raise AssertionError("without the lock")

    app = Starlette(lifespan=leader_lifespan(locks.address, "x" * 600, work))
    with caplog.at_level(logging.ERROR), TestClient(app) as client:
        assert client.get("/").status_code == 404
        block_until(lambda: "has stopped campaigning" in caplog.text)
        assert client.get("/").status_code == 404
    assert "has stopped campaigning" in caplog.text


async def test_leader_task_that_ignores_cancellation_does_not_block_shutdown(
    locks: Locks, caplog: pytest.LogCaptureFixture
) -> None:
    started, let_go = asyncio.Event(), asyncio.Event()

    async def stubborn(_grant: holdfast.Grant) -> None:
        started.set()
        while not let_go.is_set():
            try:
                await let_go.wait()
            except asyncio.CancelledError:
                continue

    async with holdfast.connect(locks.address) as client:
        leader = asyncio.create_task(lead(client, KEY, stubborn, Leadership()))
        await started.wait()
        await stop(leader, seconds=0.0)
        assert "has not ended" in caplog.text
        let_go.set()
        await stop(leader)


@pytest.mark.parametrize("error", [ValueError, asyncio.CancelledError])
async def test_next_leader_sees_the_failure_and_saved_progress_of_the_previous_leader(
    locks: Locks, error: type[BaseException]
) -> None:
    grants: asyncio.Queue[holdfast.AsyncGrant] = asyncio.Queue(1)

    async def work(grant: holdfast.AsyncGrant) -> None:
        if grant.previous is None:
            await grant.checkpoint("half")
            raise error
        grants.put_nowait(grant)

    async with holdfast.connect(locks.address) as client:
        leader = asyncio.create_task(lead(client, KEY, work, Leadership(), pause=AsyncMock()))
        second = await grants.get()
        await stop(leader)
    assert second.previous is not None
    assert second.previous_checkpoint is not None
    assert (second.previous.failed, second.previous_checkpoint.value) == (True, "half")
    assert leader.cancelled()
    assert await asyncio.to_thread(locks.decode_last_hold, KEY) == (False, None)


async def test_leader_election_stops_without_running_the_work_if_the_key_is_already_completed(
    locks: Locks,
) -> None:
    """Processes compete for a lock to run a job, and must stop competing if the lock's key already has a stored result.

    If they kept trying, one of them would repeat the job as soon as that result expires.
    """
    await asyncio.to_thread(locks.complete, KEY, "migrated")
    work, pause = AsyncMock(), AsyncMock(side_effect=AssertionError("it campaigns again"))
    async with holdfast.connect(locks.address) as client:
        await lead(client, KEY, work, Leadership(), pause=pause)
    work.assert_not_called()


async def test_declined_key_ends_the_campaign_with_an_error(
    locks: Locks, caplog: pytest.LogCaptureFixture
) -> None:
    await asyncio.to_thread(locks.decline, KEY)
    work = AsyncMock()
    async with holdfast.connect(locks.address) as client:
        await lead(client, KEY, work, Leadership())
    work.assert_not_called()
    (error,) = [each.getMessage() for each in caplog.records if each.levelname == "ERROR"]
    assert "declined with PermissionError" in error


async def test_election_blocked_by_an_unresolved_failure_logs_once_and_resumes_when_resolved(
    locks: Locks, caplog: pytest.LogCaptureFixture
) -> None:
    token = await asyncio.to_thread(locks.fail_uncleanly, KEY)
    pauses, started = [], asyncio.Event()

    async def pause(seconds: float) -> None:
        pauses.append(seconds)
        if len(pauses) == 3:
            await client.resolve(KEY, token=token, reason="checked", operator="test")

    work = AsyncMock(side_effect=lambda _: started.set())
    async with holdfast.connect(locks.address) as client:
        leader = asyncio.create_task(lead(client, KEY, work, Leadership(), pause=pause))
        await started.wait()
        await stop(leader)
    assert pauses == [leading.IN_DOUBT_SECONDS] * 3
    assert caplog.text.count("no process leads") == 1


async def test_lock_stays_held_after_shutdown_until_the_leader_task_finishes_its_cleanup(
    locks: Locks, monkeypatch: pytest.MonkeyPatch
) -> None:
    """When a web application shuts down, a job that it runs under a lock must keep the lock until its cleanup ends.

    Otherwise another process could start the job too early. An error in the cleanup must not make the stopping process
    compete for the lock again.
    """
    monkeypatch.setattr("holdfast.contrib.starlette.stop", partial(stop, seconds=0.0))
    tasks: asyncio.Queue[Any] = asyncio.Queue(1)
    finish = asyncio.Event()

    async def work(_grant: holdfast.Grant) -> None:
        tasks.put_nowait(asyncio.current_task())
        try:
            await asyncio.get_running_loop().create_future()
        finally:
            await finish.wait()
            raise OSError("the clean-up failed")

    async with leader_lifespan(locks.address, KEY, work)(Starlette()):
        leader = await tasks.get()
    assert await asyncio.to_thread(locks.is_held, KEY)
    finish.set()
    with pytest.raises(asyncio.CancelledError):
        await leader
    assert await asyncio.to_thread(locks.decode_last_hold, KEY) == (True, None)
