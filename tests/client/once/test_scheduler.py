"""Tests of the order, rate and pauses of `reconcile` lookups, in a single pass and in a running reconciler."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from datetime import timedelta

import pytest
from sqlalchemy.orm import Session

import holdfast
from holdfast.locks.acquiring.cluster_calls import ClusterCalls
from holdfast.once import due_keys, passes
from holdfast.once.reconcile import ReconcileOptions, bind_functions
from holdfast.once.scheduler import HANGING_MAX, Scheduler
from holdfast.testing import Cluster

pytestmark = pytest.mark.slow

HOUR = 3600
SLOWLY = {"rate": 1}
"""A pass also ends its pauses by real time, so short ones would race with the virtual clock."""


class TimedHandler:
    """A payment handler, and a provider whose lookups take `seconds`, and fail or hang for the payments that a test chooses."""

    def __init__(self, cluster, hf, template):
        self.cluster, self.hf = cluster, hf
        self.seconds = 0.0
        self.fails = self.hangs = lambda payment: False
        self.asked, self.booked, self.running = [], {}, []
        self.most_running = 0
        self._sent = set()

        async def collect(payment: str) -> holdfast.Outcome:
            self._sent.add(payment)
            if payment.startswith("debit"):
                return holdfast.Processing()
            raise TimeoutError

        async def find(payment: str):
            return await self._find(payment) if payment in self._sent else None

        async def book(payment: str, outcome) -> None:
            self.booked[payment] = cluster.now()

        self.collect = hf.payment(template, find=find, book=book, resend_for=HOUR)(collect)

    async def _find(self, payment):
        self.asked.append((payment, self.cluster.now()))
        self.running.append(payment)
        self.most_running = max(self.most_running, len(self.running))
        try:
            if self.hangs(payment):
                await asyncio.Future()
            await self.cluster.sleep(self.seconds)
        finally:
            self.running.remove(payment)
        if self.fails(payment):
            raise ConnectionError
        if payment.startswith("review"):
            return holdfast.Processing(check_after=0) if self.is_new(payment) else None
        return holdfast.Processing() if payment.startswith("debit") else holdfast.Paid(payment)

    def is_new(self, payment):
        return self.names.count(payment) == 1

    @property
    def names(self):
        return [payment for payment, _ in self.asked]

    async def send(self, kind, count=1):
        """Leave `count` payments processing if `kind` is `debit`, and otherwise in doubt."""
        for number in range(count):
            with contextlib.suppress(TimeoutError):
                await self.collect(f"{kind}{number:03}")


class Shop:
    def __init__(self, cluster):
        self.cluster, self.clients, self.notices = cluster, [], []
        self.hf = self.connect()
        self.task = None

    def connect(self):
        self.clients.append(self.cluster.connect(ttl=timedelta(hours=6), timeout=2))
        return self.clients[-1]

    def add(self, template="a/{payment}", hf=None):
        return TimedHandler(self.cluster, hf or self.hf, template)

    def start(self, *providers, **options):
        """Start a continuously running reconciler, as `holdfast reconcile` does."""
        clock, functions = self.hf._ports.clock, {}
        for each in providers:
            functions.setdefault(each.hf, []).extend(bind_functions([each.collect], is_async=True))
        self.scheduler = Scheduler(functions, ReconcileOptions(**options), every=10.0)
        links = {hf: passes.link_async_client(hf, self.scheduler, clock) for hf in functions}
        self.driver = passes.TaskDriver(self.scheduler, links, clock, self.notices.append)
        self.task = asyncio.create_task(self.driver.run())

    async def measure_delay(self, provider, name="new"):
        """Leave a payment in doubt, and return the seconds between when it is due for a lookup and when it is booked."""
        await provider.send(name)
        due_at = self.cluster.now() + 60
        await self.cluster.advance(120)
        return provider.booked[f"{name}000"] - due_at

    @property
    def backlogs(self):
        return [
            it.meter.backlog for each in self.scheduler.handlers_by_client.values() for it in each
        ]


@pytest.fixture
async def shop():
    with Cluster() as cluster:
        yield (made := Shop(cluster))
        if made.task is not None:
            assert made.driver.errors == []
            made.task.cancel()
            await asyncio.wait([made.task])
        for each in made.clients:
            await cluster.run(each.aclose())


@pytest.fixture
def small_pages(monkeypatch):
    monkeypatch.setattr(passes, "PAGE_KEYS", 10)
    monkeypatch.setattr(due_keys, "REFILL_KEYS", 5)
    monkeypatch.setattr(due_keys, "NEWEST_KEYS_MAX", 3)


def count_outcomes(result):
    outcomes = sorted(each.outcome for each in result.keys)
    return {name: len(list(group)) for name, group in itertools.groupby(outcomes)}


# -- a single pass


async def test_pass_serves_doubts_before_checks_and_its_handlers_in_turn(shop):
    first, second = shop.add("p/{payment}/collect"), shop.add("p/{payment}/refund")
    for each in (first, second):
        await each.send("debit", 2)
        await each.send("lost", 11)
    await shop.cluster.advance(HOUR)
    order = []
    work = shop.hf.reconcile(
        first.collect, second.collect, on_progress=lambda it, *_: order.append(it.key), **SLOWLY
    )
    await shop.cluster.run(work)
    assert [key[2:6] for key in order] == ["lost"] * 22 + ["debi"] * 4
    assert [key.rpartition("/")[2] for key in order] == ["collect", "refund"] * 13


async def test_pass_gives_up_a_provider_that_refuses_and_still_reports_every_key(shop):
    down, healthy = shop.add(), shop.add("b/{payment}")
    down.fails = lambda _: True
    await down.send("lost", 20)
    await healthy.send("lost", 10)
    await down.send("debit")
    await shop.cluster.advance(61)
    result = await shop.cluster.run(
        shop.hf.reconcile(down.collect, healthy.collect, **SLOWLY), limit=40
    )
    assert count_outcomes(result) == {"backoff": 8, "failed": 12, "pending": 1, "settled": 10}
    assert any("last 12 lookups failed" in each.detail for each in result.keys)


async def test_run_of_poisoned_keys_hardly_delays_the_other_keys(shop):
    provider = shop.add()
    provider.fails = lambda payment: payment.startswith("bad")
    await provider.send("bad", 15)
    await provider.send("good", 30)
    await shop.cluster.advance(61)
    began = shop.cluster.now()
    result = await shop.cluster.run(shop.hf.reconcile(provider.collect, **SLOWLY))
    assert len(result.settled) == 30
    assert max(provider.booked.values()) - began < 45


async def test_busy_keys_are_no_failures(shop):
    async def find(payment: str) -> str:
        return "paid"

    @shop.hf.once("p/{payment}", recover=find, verify=False, lock="account")
    async def collect(payment: str) -> str:
        raise TimeoutError

    for number in range(15):
        with pytest.raises(TimeoutError):
            await collect(str(number))
    async with shop.connect().lock("account"):
        result = await shop.cluster.run(
            shop.hf.reconcile(collect, older_than=0, **SLOWLY), limit=15
        )
    assert count_outcomes(result) == {"busy": 15}


async def test_pass_waits_for_a_slow_provider_with_all_its_workers(shop):
    provider = shop.add()
    provider.seconds = 50
    await provider.send("lost", 24)
    await shop.cluster.advance(61)
    result = await shop.cluster.run(shop.hf.reconcile(provider.collect, concurrency=8, **SLOWLY))
    assert len(result.settled) == 24


async def test_hanging_find_is_cancelled_but_a_slow_body_is_not(shop):
    runs = []

    async def find(payment: str) -> str | holdfast.NotDone:
        return await asyncio.Future() if payment == "hangs" else holdfast.NOT_DONE

    @shop.hf.once("p/{payment}", recover=find, verify=False)
    async def collect(payment: str) -> str:
        runs.append(payment)
        if runs.count(payment) == 1:
            raise TimeoutError
        await shop.cluster.sleep(1000)
        return "paid"

    for payment in ("hangs", "slow"):
        with pytest.raises(TimeoutError):
            await collect(payment)
    work = shop.hf.reconcile(collect, older_than=0, reopen_after=0, rerun=True, **SLOWLY)
    result = await shop.cluster.run(work, limit=HOUR)
    assert [each.outcome for each in result.keys] == ["failed", "settled"]


async def test_pass_does_not_restore_the_arguments_of_a_key_that_is_not_due(shop, monkeypatch):
    provider = shop.add()
    await provider.send("debit")
    monkeypatch.setattr("holdfast.once.scheduler.restore_calls", None)
    assert count_outcomes(await shop.hf.reconcile(provider.collect)) == {"pending": 1}


# -- a running reconciler


@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize("trouble", ["fails", "hangs"])
@pytest.mark.parametrize("has_own_client", [False, True])
async def test_new_doubt_passes_a_backlog_of_checks_and_a_provider_in_trouble(
    shop, trouble, has_own_client
):
    healthy = shop.add("p/{payment}")
    down = shop.add("p/{payment}/refund", shop.connect() if has_own_client else None)
    healthy.seconds, down.seconds = 4, 30
    setattr(down, trouble, lambda _: True)
    await healthy.send("debit", 35)
    await down.send("lost", 15)
    await shop.cluster.advance(HOUR)
    shop.start(healthy, down)
    assert await shop.measure_delay(healthy) < 30
    assert 5 < len(healthy.asked) < 35
    assert healthy.most_running == 1


@pytest.mark.usefixtures("small_pages")
async def test_backlog_of_doubts_starves_neither_new_doubts_nor_checks_and_is_held_in_pages(shop):
    provider = shop.add()
    provider.seconds = 4
    await provider.send("debit", 5)
    await provider.send("lost", 45)
    await shop.cluster.advance(HOUR)
    shop.start(provider)
    assert await shop.measure_delay(provider) < 25
    assert sum(each.startswith("debit") for each in provider.names) in (3, 4)
    ((handler,),) = shop.scheduler.handlers_by_client.values()
    assert max(len(each.queue) for each in handler.keys.sweeps) < 15
    await shop.cluster.advance(120)
    assert (len(provider.booked), len(provider.asked), len(shop.scheduler.reports)) == (
        46,
        51,
        51,
    )


@pytest.mark.usefixtures("small_pages")
async def test_keys_that_cannot_progress_starve_no_others_and_are_read_once_in_an_interval(
    shop, monkeypatch
):
    provider, foreign = shop.add(), shop.add("a/{payment}/refund")
    await foreign.send("lost", 20)
    await provider.send("review", 20)
    await provider.send("debit", 5)
    await shop.cluster.advance(HOUR)
    starts, read = [], ClusterCalls._read_due_keys

    async def record(client, prefix, due, after, limit):
        starts.extend([due] if after is None else [])
        return await read(client, prefix, due, after, limit)

    monkeypatch.setattr(ClusterCalls, "_read_due_keys", record)
    shop.start(provider)
    assert await shop.measure_delay(provider) <= 11
    assert sum(each.startswith("debit") for each in provider.names) == 5
    assert len(starts) <= 3 * 13 + 3
    assert (foreign.asked, shop.backlogs) == ([], [None])


@pytest.mark.parametrize("trouble", ["fails", "hangs"])
async def test_failing_handler_rests_and_resumes_within_a_minute(shop, trouble):
    provider = shop.add()
    setattr(provider, trouble, lambda _: True)
    await provider.send("lost", 30)
    await shop.cluster.advance(61)
    shop.start(provider, concurrency=8)
    await shop.cluster.advance(330)
    assert len(provider.asked) < 40
    assert [each.cause for each in shop.backlogs] == ["failing"]
    setattr(provider, trouble, lambda _: False)
    assert await shop.measure_delay(provider) <= 11
    assert shop.backlogs == [None]


@pytest.mark.parametrize("period", [1, 2], ids=["all hang", "every other hangs"])
async def test_lookups_that_never_end_are_bounded_and_reported(shop, monkeypatch, period):
    monkeypatch.setattr(passes, "RECOVER_SECONDS_MAX", 10 * HOUR)
    provider = shop.add()
    provider.hangs = lambda _: len(provider.asked) % period == 0
    await provider.send("lost", 20 * period)
    shop.start(provider)
    await shop.cluster.advance(500)
    assert len(provider.running) == 1 + HANGING_MAX
    assert [each.cause for each in shop.backlogs] == ["failing"]


async def test_hanging_lookup_delays_the_next_key_of_its_handler_by_ten_seconds(shop, caplog):
    provider = shop.add()
    provider.hangs = lambda _: len(provider.asked) == 1
    await provider.send("lost", 3)
    await shop.cluster.advance(61)
    shop.start(provider)
    await shop.cluster.advance(11)
    assert (len(provider.booked), len(provider.running)) == (2, 1)
    assert sum("has not ended after 10 s" in each for each in caplog.messages) == 1


@pytest.mark.parametrize(("poisoned", "delay_max"), [(5, 10.1), (10, 50)])
async def test_poisoned_keys_do_not_keep_a_new_doubt_waiting(shop, poisoned, delay_max):
    provider = shop.add()
    provider.fails = lambda payment: payment.startswith("bad")
    await provider.send("bad", poisoned)
    shop.start(provider)
    await shop.cluster.advance(200)
    assert await shop.measure_delay(provider) <= delay_max


async def test_sealed_store_is_named_once_in_each_interval_and_used_again_afterwards(shop):
    provider = shop.add()
    await provider.send("lost", 20)
    sealed = await shop.hf.change_move(None, holdfast.MoveState("m1", "leaving", "there", "olga"))
    with pytest.raises(holdfast.Sealed):
        await provider.collect("new")
    shop.start(provider)

    await shop.cluster.advance(160)

    assert provider.asked == []
    assert 1 <= len(shop.notices) <= 11
    assert all("are moving to there" in each for each in shop.notices)
    await shop.hf.change_move(sealed, holdfast.MoveState("m1", "called_off", "there", "olga"))
    await shop.cluster.advance(60)
    assert sorted(provider.booked) == [f"lost{number:03}" for number in range(20)]
    assert (await shop.hf.read_lock("a/new")).closed is None


async def test_unreachable_store_pauses_its_handlers_with_backoff_and_no_others(shop):
    cut_off, healthy = shop.add(hf=shop.connect()), shop.add("b/{payment}")
    await cut_off.send("lost")
    shop.cluster.partition(cut_off.hf)
    shop.start(cut_off, healthy)
    assert await shop.measure_delay(healthy) <= 11
    shop.cluster.heal()
    await shop.cluster.advance(30)
    ends = [each.rpartition("; ")[2] for each in shop.notices]
    assert ends == [
        *(f"trying again in {it} s" for it in (10, 20, 40, 60)),
        "the store answers again",
    ]
    assert list(cut_off.booked) == ["lost000"]


# -- the backlog report


@pytest.mark.parametrize(
    ("seconds", "options", "advice"),
    [(9, {}, (2, 0)), (0, {"rate": 0.1}, (0, 1)), (9, {"concurrency": 2}, None), (5, {}, None)],
    ids=["too few workers", "rate limit", "advised concurrency", "burst that drains"],
)
async def test_backlog_report_names_the_option_that_would_keep_up(shop, seconds, options, advice):
    provider = shop.add()
    provider.seconds = seconds
    await provider.send("lost", 80)
    await shop.cluster.advance(61)
    shop.start(provider, **options)
    await shop.cluster.advance(61)
    (backlog,) = shop.backlogs
    assert (backlog and (backlog.concurrency, backlog.rate)) == advice


async def test_burst_at_the_end_of_a_window_is_no_backlog(shop):
    provider = shop.add()
    provider.seconds = 3
    await provider.send("lost", 60)
    await shop.cluster.advance(15)
    shop.start(provider)
    await shop.cluster.advance(61)
    assert (0 < len(provider.booked) < 5, shop.backlogs) == (True, [None])


async def test_lasting_overload_is_reported_before_the_backlog_is_large(shop):
    provider = shop.add()
    provider.seconds = 9
    shop.start(provider)
    for step in range(21):
        await provider.send(f"lost{step}-", 3)
        await shop.cluster.advance(20)
    (backlog,) = shop.backlogs
    assert (backlog.cause, backlog.lookup_ms, backlog.concurrency) == ("slow", 9000, 3)


async def test_keys_that_wait_for_a_person_are_no_backlog_although_they_keep_the_workers_busy(shop):
    provider = shop.add()
    await provider.send("review", 40)
    shop.start(provider)
    await shop.cluster.advance(61)
    provider.seconds = 29
    await shop.cluster.advance(250)
    assert (bool(provider.running), shop.backlogs) == (True, [None])


# -- sessions


@pytest.mark.parametrize(("is_shared", "outcome"), [(True, "busy"), (False, "settled")])
def test_lookup_does_not_use_the_session_of_another_that_still_runs(is_shared, outcome):
    first, inner = Session(), []

    def time_out(item: str) -> str:
        raise TimeoutError

    def find_slowly(item: str) -> str:
        inner.extend(hf.reconcile(send, older_than=0).keys)
        return "paid"

    with Cluster() as cluster, cluster.connect_sync() as hf:
        collect = hf.once("pay/{item}", recover=find_slowly, verify=False, transaction=first)(
            time_out
        )
        second = first if is_shared else Session()
        send = hf.once(
            "mail/{item}", recover=lambda item: "sent", verify=False, transaction=second
        )(time_out)
        for function in (collect, send):
            with pytest.raises(TimeoutError):
                function("1")
        assert hf.reconcile(collect, older_than=0).settled == ["pay/1"]
        assert [each.outcome for each in inner] == [outcome]
        assert hf.reconcile(send, older_than=0).open == {}
