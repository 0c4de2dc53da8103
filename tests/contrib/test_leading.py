"""Tests of a leader of `lead` that resigns, or whose grant is released or completed."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any
from unittest.mock import AsyncMock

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


async def test_loss_during_a_resignation_interrupts_the_cleanup(
    cluster: Cluster, stand: Any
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
    cluster.expire(leader.grants[0])
    await cluster.advance(10)
    assert resigning.result()
    assert (leader.status.is_leading, len(leader.grants)) == (True, 2)


@pytest.mark.parametrize("is_at_once", [False, True])
@pytest.mark.parametrize(
    "order",
    [
        "stop resign",
        "resign stop",
        "cancel resign",
        "resign cancel",
        "stop release",
        "release stop",
    ],
)
async def test_shutdown_and_stepping_down_cancel_the_work_only_once(
    cluster: Cluster, stand: Any, order: str, is_at_once: bool
) -> None:
    may_end, cleaned = asyncio.Event(), []

    async def work(_grant: object) -> None:
        try:
            await idle()
        finally:
            cleaned.append(await may_end.wait())

    async def cancel(it: Candidate) -> None:
        it.task.cancel()

    leader, calls = await stand(work), {}
    for name in order.split():
        end = {**ENDINGS, "stop": lambda it: stop(it.task), "cancel": cancel}[name]
        calls[name] = asyncio.create_task(end(leader))
        if not is_at_once:
            await cluster.settle()
    await cluster.settle()
    may_end.set()
    await asyncio.gather(*calls.values())
    await cluster.settle()
    assert (cleaned, leader.task.cancelled(), cluster.held()) == ([True], True, {})
    if "resign" in calls:
        assert calls["resign"].result() == order.startswith("resign")


async def test_cancelling_all_tasks_leaves_the_cleanup_alone_until_it_is_repeated(
    cluster: Cluster, stand: Any
) -> None:
    tasks = set()

    async def work(_grant: object) -> None:
        tasks.add(asyncio.current_task())
        try:
            await idle()
        finally:
            await idle()

    leader = await stand(work)
    for each in {leader.task, *tasks}:
        each.cancel()
    await cluster.settle()
    assert leader.is_working
    leader.task.cancel()
    await cluster.settle()
    assert leader.task.cancelled()


@pytest.mark.parametrize("has_returned", [False, True])
async def test_cancelling_the_works_own_task_ends_the_campaign(
    cluster: Cluster, stand: Any, has_returned: bool, caplog: pytest.LogCaptureFixture
) -> None:
    tasks = []

    async def work(_grant: object) -> None:
        tasks.append(asyncio.current_task())
        if not has_returned:
            await idle()

    leader = await stand(work)
    tasks[0].cancel()
    await cluster.advance(10)
    assert (leader.task.cancelled(), cluster.held(), caplog.messages) == (True, {}, [])


async def fail(_grant: object = None) -> None:
    raise ValueError("a bug")


async def fail_in_task_group(_grant: object = None) -> None:
    """Raise an `ExceptionGroup`. Before Python 3.13, this leaves `cancelling()` of the task at 1."""
    async with asyncio.TaskGroup() as group:
        group.create_task(fail())


@pytest.mark.parametrize("has_returned", [False, True])
@pytest.mark.parametrize("ending", [*ENDINGS, "loss"])
async def test_leader_whose_work_has_handled_a_failed_task_group_stands_again(
    cluster: Cluster, stand: Any, ending: str, has_returned: bool
) -> None:
    counts = []

    async def work(_grant: object) -> None:
        counts.append(asyncio.current_task().cancelling())
        with suppress(ExceptionGroup):
            await fail_in_task_group()
        if not has_returned:
            await idle()

    leader = await stand(work)
    assert leader.status.is_leading
    if ending == "loss":
        cluster.expire(leader.grants[0])
    else:
        assert await ENDINGS[ending](leader)
    await cluster.advance(10)
    assert (leader.status.is_leading, counts) == (True, [0, 0])
    await stop(leader.task)
    assert leader.task.cancelled()


@pytest.mark.parametrize("cleanup", ["none", *ENDINGS, "shield", "release and more"])
@pytest.mark.parametrize("failure", [fail, fail_in_task_group])
async def test_failed_work_is_logged_and_pauses_longer_even_if_it_steps_down(
    cluster: Cluster, stand: Any, failure: Any, cleanup: str, caplog: pytest.LogCaptureFixture
) -> None:
    may_fail = asyncio.Event()

    async def work(grant: holdfast.AsyncGrant) -> None:
        await may_fail.wait()
        may_fail.clear()
        try:
            await failure()
        finally:
            if cleanup in ENDINGS:
                await ENDINGS[cleanup](leader)
            elif cleanup != "none":
                releasing = leader.client.release_lock(grant)
                if cleanup == "shield":
                    releasing = asyncio.shield(releasing)
                await releasing
                await idle()

    leader = await stand(work)
    may_fail.set()
    await cluster.advance(leading.AFTER_FAILURE_SECONDS - 1)
    assert len(leader.grants) == 1
    assert caplog.text.count("the leader's work failed") == 1
    assert "ValueError: a bug" in caplog.text
    await cluster.advance(2)
    assert len(leader.grants) == 2


async def test_work_that_is_handling_an_error_has_not_failed_if_another_task_resigns(
    stand: Any, caplog: pytest.LogCaptureFixture
) -> None:
    async def work(_grant: object) -> None:
        try:
            await fail()
        except ValueError:
            await idle()

    leader = await stand(work)
    assert await leader.status.resign()
    assert "failed" not in caplog.text


def test_work_that_resigns_has_not_failed_if_the_event_loop_runs_in_an_exception_handler(
    caplog: pytest.LogCaptureFixture,
) -> None:
    status, pause = Leadership(), AsyncMock(side_effect=InterruptedError)

    async def main() -> None:
        async with holdfast.connect("memory://") as hf:
            await lead(hf, KEY, lambda _: status.resign(), status, pause=pause)

    try:
        raise ImportError("no uvloop")
    except ImportError:
        with pytest.raises(InterruptedError):
            asyncio.run(main())
    pause.assert_awaited_once_with(leading.AFTER_RESIGNATION_SECONDS)
    assert "failed" not in caplog.text


async def test_work_reenters_the_key_and_shares_context_variables_with_the_caller(
    cluster: Cluster,
) -> None:
    hf, terms = cluster.connect(), ContextVar[int]("terms")

    async def work(grant: holdfast.AsyncGrant) -> None:
        async with hf.lock(KEY, reentrant=True, wait=0):
            terms.set(terms.get() + 1)
        await (hf.release_lock(grant) if terms.get() == 11 else grant.complete("done", retain=60))

    async def call() -> int:
        terms.set(10)
        await lead(hf, KEY, work, Leadership(), pause=cluster.sleep)
        return terms.get()

    calling = asyncio.create_task(call())
    await cluster.advance(3 * leading.AFTER_RESIGNATION_SECONDS)
    assert calling.result() == 12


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


async def test_work_that_only_returns_a_coroutine_has_failed(cluster: Cluster, caplog) -> None:
    async def forget_await(grant: holdfast.AsyncGrant) -> object:
        return idle(grant)

    status = Leadership()
    task = asyncio.create_task(
        lead(cluster.connect(), KEY, forget_await, status, pause=cluster.sleep)
    )
    await cluster.settle()
    assert not status.is_leading
    assert "forget_await returned a coroutine" in caplog.text
    await stop(task)


async def test_candidate_warns_anew_each_minute_on_a_sealed_store_and_leads_when_it_grants(
    cluster: Cluster, stand: Any, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leading, "boot_seconds", cluster.now)
    operator = cluster.connect()
    sealed = await operator.change_move(None, holdfast.MoveState("m1", "reserved", "there", "olga"))
    candidate = await stand()

    await cluster.advance(90)

    assert (candidate.grants, caplog.text.count("the move from there is not verified")) == ([], 8)
    await operator.change_move(sealed, holdfast.MoveState("m1", "arrived", "there", "olga"))
    await cluster.advance(2)
    assert candidate.is_working
