"""Tests of a leader of `lead` that resigns, or whose grant is released or completed."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import holdfast
from holdfast import tracing
from holdfast.contrib import leading
from holdfast.contrib.leading import Leadership, lead, stop
from kit.waiting import until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from holdfast.testing import Cluster

KEY = "leaders/scheduler"


async def idle(_grant: object = None) -> None:
    await asyncio.get_running_loop().create_future()


class Candidate:
    """A process that campaigns, and records when its work begins and ends."""

    def __init__(self, cluster: Cluster, work: Callable[..., Any]) -> None:
        self.client = cluster.connect()
        self.status = Leadership()
        self.grants: list[holdfast.AsyncGrant] = []
        self.is_working = False
        self._work = work
        self.task = asyncio.create_task(
            lead(self.client, KEY, self._run, self.status, pause=cluster.sleep)
        )

    async def _run(self, grant: holdfast.AsyncGrant) -> None:
        self.grants.append(grant)
        self.is_working = True
        try:
            await self._work(grant)
        finally:
            self.is_working = False


@pytest.fixture
def cluster(holdfast_cluster: Cluster) -> Cluster:
    return holdfast_cluster


@pytest.fixture
async def stand(cluster: Cluster) -> AsyncIterator[Callable[..., Any]]:
    started: list[Candidate] = []

    async def start(work: Callable[..., Any] = idle) -> Candidate:
        started.append(Candidate(cluster, work))
        await cluster.settle()
        return started[-1]

    yield start
    for each in started:
        await stop(each.task)


ENDINGS = {
    "release": lambda it: it.client.release_lock(it.status.grant),
    "failed release": lambda it: it.client.release_lock(it.status.grant, failed=True),
    "resign": lambda it: it.status.resign(),
}


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("caller", ["task", "thread", "work", "child", "finished work"])
async def test_leader_that_steps_down_ends_its_work_and_stands_again(
    cluster: Cluster, stand: Any, ending: str, caller: str, caplog: pytest.LogCaptureFixture
) -> None:
    must_step_down = asyncio.Event()

    async def step_down() -> object:
        return await ENDINGS[ending](first)

    async def work(_grant: object) -> None:
        if caller == "finished work":
            return
        await must_step_down.wait()
        must_step_down.clear()
        if caller == "work":
            await step_down()
        elif caller == "child":
            child = asyncio.create_task(step_down())
            try:
                await idle()
            finally:
                await child
        await idle()

    first, second = await stand(work), await stand()
    if caller == "thread":
        assert await asyncio.to_thread(asyncio.run, step_down())
    elif caller in ("work", "child"):
        must_step_down.set()
    else:
        assert await step_down()
    await until(lambda: second.is_working)
    await cluster.settle()
    assert (first.is_working, first.status.is_leading, first.status.grant) == (False, False, None)
    await stop(second.task)
    await cluster.advance(leading.AFTER_RESIGNATION_SECONDS)
    assert first.status.is_leading
    assert len(first.grants) == 2
    assert not [each for each in caplog.records if each.levelname == "ERROR"]


@pytest.mark.parametrize("is_inside", [False, True])
async def test_completion_ends_the_work_and_the_campaign(
    cluster: Cluster, stand: Any, is_inside: bool
) -> None:
    async def work(grant: holdfast.AsyncGrant) -> None:
        if is_inside:
            await grant.complete("done", retain=60)
        await idle()

    leader = await stand(work)
    if not is_inside:
        await leader.status.grant.complete("done", retain=60)
    await cluster.advance(leading.AFTER_RESIGNATION_SECONDS)
    assert (leader.is_working, leader.task.result()) == (False, None)


async def test_resign_frees_the_key_only_after_one_undisturbed_cleanup(
    cluster: Cluster, stand: Any
) -> None:
    may_end, inner_results = asyncio.Event(), []

    async def work(grant: holdfast.AsyncGrant) -> None:
        await grant.checkpoint("half")
        try:
            await idle()
        finally:
            inner_results.append(await first.status.resign())
            await may_end.wait()

    first, second = await stand(work), await stand()
    calls = [asyncio.create_task(first.status.resign()) for _ in range(3)]
    await cluster.advance(30)
    calls.pop().cancel()
    await cluster.settle()
    assert (first.is_working, first.status.is_leading, second.is_working) == (True, False, False)
    assert not any(each.done() for each in calls)
    may_end.set()
    assert await asyncio.gather(*calls) == [True, False]
    assert cluster.held() == {KEY: first.grants[0].token + 1}
    await cluster.settle()
    assert second.grants[0].previous_checkpoint.value == "half"
    assert inner_results == [False]


async def test_resign_after_finished_work_is_a_clean_end(cluster: Cluster, stand: Any) -> None:
    first, second = await stand(lambda grant: grant.checkpoint("all")), await stand()
    assert await first.status.resign()
    await cluster.settle()
    assert not second.grants[0].previous.failed


async def test_work_is_cancelled_at_its_own_resign(stand: Any) -> None:
    may_resign, seen = asyncio.Event(), []

    async def work(_grant: object) -> None:
        await may_resign.wait()
        try:
            seen.append(await leader.status.resign())
        except asyncio.CancelledError:
            seen.append("cancelled")
            raise

    leader = await stand(work)
    may_resign.set()
    await until(lambda: leader.status.grant is None)
    assert seen == ["cancelled"]


async def test_resign_of_a_process_that_does_not_lead_changes_nothing(
    cluster: Cluster, stand: Any
) -> None:
    first, second = await stand(), await stand()
    assert await second.status.resign() is False
    assert (first.is_working, cluster.waiting(KEY)) == (True, 1)


@pytest.mark.parametrize("other_end", ["shutdown", "loss"])
async def test_shutdown_or_loss_during_a_resignation_keeps_its_meaning(
    cluster: Cluster, stand: Any, other_end: str
) -> None:
    async def work(_grant: object) -> None:
        try:
            await idle()
        finally:
            if len(leader.grants) == 1:
                await idle()

    leader = await stand(work)
    resigning = asyncio.create_task(leader.status.resign())
    await cluster.settle()
    if other_end == "shutdown":
        leader.task.cancel()
    else:
        cluster.expire(leader.grants[0])
    await cluster.advance(10)
    assert resigning.result()
    assert leader.task.cancelled() == (other_end == "shutdown")
    assert leader.status.is_leading == (other_end == "loss")


async def test_released_leader_still_ends_the_span_of_its_hold(
    cluster: Cluster, stand: Any
) -> None:
    spans, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(spans))
    tracing.instrument(provider)
    try:
        leader = await stand()
        assert await leader.client.release_lock(leader.status.grant)
        await cluster.settle()
    finally:
        tracing.uninstrument()
    assert not leader.is_working
    assert [each.name for each in spans.get_finished_spans()].count("holdfast.hold") == 1
