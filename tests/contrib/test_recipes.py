"""Tests of the Idempotency-Key and APScheduler recipes of docs/guide/frameworks.md, run on several replicas.

The fake provider ignores idempotency keys, so its records show every duplicate charge.
"""

from __future__ import annotations

import re
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any
from unittest.mock import Mock

import pytest
from apscheduler.events import EVENT_JOB_ERROR, EVENT_JOB_EXECUTED, EVENT_JOB_MISSED
from fastapi import Header
from fastapi.testclient import TestClient

import holdfast
from kit.providers import PaymentProvider
from kit.waiting import block_until

if TYPE_CHECKING:
    from collections.abc import Iterator

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs" / "guide" / "frameworks.md"
LEDGER_PAGE = PAGE.with_name("ledger.md")
(HANDLER,) = re.findall(
    r"```python\n([^`]*\ndef collect\([^`]*?)\nassert ", LEDGER_PAGE.read_text()
)


def run_recipe(heading: str, names: dict[str, Any], *edits: tuple[str, str]) -> dict[str, Any]:
    """Run the guide's program under `heading` with the given globals and text replacements, and return its namespace."""
    section = PAGE.read_text().partition(f"\n## {heading}:")[2].partition("\n## ")[0]
    (source,) = re.findall(r"^```python\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)
    for old, new in edits:
        assert old in source
        source = source.replace(old, new)
    page = {"__name__": "page", **names}
    exec(compile(source, PAGE.name, "exec", dont_inherit=True), page)  # noqa: S102 - our own page
    return page


def count_waiters(locks) -> int:
    with locks.client() as client:
        return max((lock.queue_length for lock in client.list_locks().locks), default=0)


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


# The endpoint with an Idempotency-Key header


def authenticate(customer: Annotated[str, Header()]) -> str:
    return customer


class Shop:
    """Replicas of the recipe's payment endpoint, each with its own client, that share one fake provider."""

    def __init__(self, address: str, stack: ExitStack) -> None:
        self.address, self.stack = address, stack
        self.faults: dict[str, Any] = {}
        """What happens, once, at a failure point of the provider."""
        self.provider = PaymentProvider(lambda point: self.faults.pop(point, lambda: None)())

    def start_replica(self) -> TestClient:
        """Start a replica that serves the guide's FastAPI endpoint with the payment handler from the ledger guide."""
        hf = self.stack.enter_context(holdfast.connect_sync(self.address))
        names = {name: getattr(holdfast, name) for name in holdfast.__all__}
        names |= {"timedelta": timedelta, "hf": hf, "provider": self.provider, "ledger": Mock()}
        exec(compile(HANDLER, LEDGER_PAGE.name, "exec", dont_inherit=True), names)  # noqa: S102 - our own page
        page = run_recipe("FastAPI", names | {"authenticate": authenticate})
        return self.stack.enter_context(TestClient(page["app"]))

    @property
    def charged(self) -> list[int]:
        return [each["amount"] for each in self.provider.transfers if each["status"] == "succeeded"]

    @property
    def paid(self) -> tuple[int, dict[str, str]]:
        """Return the expected status and body of a response that reports the first charge as paid."""
        return 200, {"payment": self.provider.transfers[0]["payment"], "status": "paid"}


BEFORE, AFTER = "before the provider moved money", "after the provider moved money"


@pytest.fixture
def shop(locks, stack: ExitStack) -> Shop:
    return Shop(locks.address, stack)


def pay(replica: TestClient, key: str | bytes | None = "k-1", amount=500, customer="ann"):
    """Post an order, and return the status and the body of the response."""
    headers = {"Customer": customer} | ({} if key is None else {"Idempotency-Key": key})
    response = replica.post("/payments", json={"amount": amount}, headers=headers)
    return response.status_code, response.json()


def raise_error(error: type[Exception]):
    def fail(*_arguments: object) -> None:
        raise error

    return fail


def test_repeat_gets_the_first_response_and_another_order_gets_422(shop: Shop) -> None:
    first, second = shop.start_replica(), shop.start_replica()
    response = pay(first)
    assert response == shop.paid
    assert pay(second, amount=501)[0] == 422
    assert pay(first) == pay(second) == response
    assert pay(second, key="k-2", amount=7)[0] == 200
    assert shop.charged == [500, 7]


@pytest.mark.parametrize(
    ("decision", "status", "charged"), [("failed", 402, []), ("succeeded", 200, [500])]
)
def test_repeat_of_a_processing_payment_gets_the_decision_without_another_charge(
    shop: Shop, decision: str, status: int, charged: list[int]
) -> None:
    replica = shop.start_replica()
    shop.provider.first_status = "processing"
    assert pay(replica)[1]["status"] == "processing"
    shop.provider.decide_charges(decision)
    assert [pay(replica)[0] for _ in range(2)] == [status, status]
    assert (len(shop.provider.transfers), shop.charged) == (1, charged)


def test_concurrent_duplicates_charge_once_and_get_the_same_response(shop: Shop, locks) -> None:
    replicas = [shop.start_replica() for _ in range(2)] * 2
    shop.faults[BEFORE] = lambda: block_until(lambda: count_waiters(locks) == 3)
    with ThreadPoolExecutor(4) as callers:
        responses = list(callers.map(pay, replicas))
    assert shop.charged == [500]
    assert responses == [shop.paid] * 4


def test_customers_never_share_a_payment_whatever_header_they_send(shop: Shop) -> None:
    replica = shop.start_replica()
    callers = [("k", "ann"), ("k", "bob"), ("k/a", "b"), ("k", "a/b"), ("b/k", "a"), ("ka", "nn")]
    charges = [pay(replica, key, customer=customer)[1]["payment"] for key, customer in callers]
    assert len(set(charges)) == len(shop.charged) == len(callers)


def test_missing_or_invalid_header_gets_422_and_the_longest_valid_one_pays(shop: Shop) -> None:
    replica = shop.start_replica()
    invalid = [None, "", " ", "a b", "a\tb", "k" * 256, "k" * 10_000, "é".encode(), b"\xad\xff"]
    assert [pay(replica, key)[0] for key in invalid] == [422] * len(invalid)
    assert shop.charged == []
    assert pay(replica, '"{x}/../%' + "k" * 246, customer="c" * 600)[0] == 200


@pytest.mark.parametrize("point", [BEFORE, AFTER])
def test_provider_timeout_gets_503_and_the_repeat_leaves_one_charge(shop: Shop, point: str) -> None:
    first, second = shop.start_replica(), shop.start_replica()
    shop.faults[point] = raise_error(TimeoutError)
    assert pay(first)[0] == 503
    assert pay(second, amount=501)[0] == 422
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(shop.provider, "find", raise_error(ConnectionError))
        assert pay(second)[0] == 503
    assert pay(second) == pay(first) == shop.paid
    assert shop.charged == [500]


def test_lock_lost_after_the_charge_is_no_refusal_and_no_second_charge(shop: Shop, locks) -> None:
    first, second = shop.start_replica(), shop.start_replica()
    shop.faults[AFTER] = locks.expire_all
    assert pay(first)[0] in (200, 503)
    assert pay(second) == shop.paid
    assert shop.charged == [500]


def test_reconcile_settles_a_payment_whose_caller_gave_up(shop: Shop) -> None:
    replica = shop.start_replica()
    shop.faults[AFTER] = raise_error(TimeoutError)
    assert pay(replica)[0] == 503
    page = replica.app.routes[-1].endpoint.__globals__
    assert len(page["hf"].reconcile(page["collect"], older_than=0).settled) == 1
    assert shop.charged == [500]


# The scheduled job

TEN = datetime(2030, 1, 1, 10, tzinfo=UTC)
SECOND, MINUTE, HOUR = timedelta(seconds=1), timedelta(minutes=1), timedelta(hours=1)
SAFE_TO_REPEAT = ("wait=None", "wait=None, recover=lambda tick: holdfast.NOT_DONE")


class ReplicaDatetime(datetime):
    """A `datetime` whose `now` reads the fake wall clock of the calling thread's replica."""

    @classmethod
    def now(cls, tz=None):
        return threading.current_thread().replica.now.astimezone(tz)


class Replica:
    """A real APScheduler instance that runs the guide's recipe on a wall clock that only the test advances."""

    def __init__(self, fleet: Fleet, edits: tuple[tuple[str, str], ...]) -> None:
        self.now, self.outcomes = TEN - SECOND, []
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(threading.current_thread(), "replica", self, raising=False)
            page = run_recipe("APScheduler", {"ADDRESS": fleet.address, "reports": fleet}, *edits)
        page["datetime"] = ReplicaDatetime
        fleet.stack.enter_context(page["hf"])
        self.scheduler = page["scheduler"]
        fleet.stack.callback(self.scheduler.shutdown)
        ends = EVENT_JOB_EXECUTED | EVENT_JOB_ERROR | EVENT_JOB_MISSED
        self.scheduler.add_listener(self.record_outcome, ends)

    def record_outcome(self, event) -> None:
        error = event.exception and type(event.exception).__name__
        self.outcomes.append("missed" if event.code == EVENT_JOB_MISSED else error or "ok")

    def wake_at(self, now: datetime) -> None:
        self.now = now
        self.scheduler.wakeup()

    def run_at(self, now: datetime) -> str:
        """Wake the scheduler, and return the outcome of the job that is due."""
        self.wake_at(now)
        return self.take_outcome()

    def take_outcome(self) -> str:
        block_until(lambda: self.outcomes)
        return self.outcomes.pop()


class Fleet:
    """A group of scheduler replicas, which also serves as the `reports` object that the recipe writes to."""

    def __init__(self, address: str, stack: ExitStack) -> None:
        self.address, self.stack = address, stack
        self.written: list[datetime] = []
        self.during_next_job: list[Any] = []

    def start_replicas(self, count: int, *edits: tuple[str, str]) -> list[Replica]:
        return [Replica(self, edits) for _ in range(count)]

    def write(self, tick: datetime) -> None:
        self.written.append(tick)
        if self.during_next_job:
            self.during_next_job.pop()()


@pytest.fixture
def fleet(locks, monkeypatch: pytest.MonkeyPatch) -> Iterator[Fleet]:
    """Return a fleet in which each new thread belongs to the replica of the thread that starts it."""
    start = threading.Thread.start

    def start_in_replica(thread: threading.Thread) -> None:
        thread.replica = getattr(threading.current_thread(), "replica", None)
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", start_in_replica)
    for module in ("schedulers", "executors"):
        monkeypatch.setattr(f"apscheduler.{module}.base.datetime", ReplicaDatetime)
    with ExitStack() as stack:
        yield Fleet(locks.address, stack)


def test_each_tick_runs_once_although_clocks_differ_and_schedulers_are_late(fleet: Fleet) -> None:
    fast, slow, late = fleet.start_replicas(3)
    assert fast.run_at(TEN) == fast.run_at(TEN + HOUR) == "ok"
    assert slow.run_at(TEN + SECOND) == "ok"  # over an hour behind
    assert late.run_at(TEN + 5 * MINUTE) == "ok"
    assert late.run_at(TEN + HOUR + 6 * MINUTE) == "missed"
    assert late.run_at(TEN + 4 * HOUR + 5 * MINUTE) == "ok"  # it has slept through two ticks
    assert fast.run_at(TEN + 4 * HOUR) == "ok"
    assert fleet.written == [TEN, TEN + HOUR, TEN + 4 * HOUR]


def test_job_under_a_plain_lock_runs_twice_for_one_tick(fleet: Fleet) -> None:
    """With a plain lock, two schedulers that fire one after the other both run the same scheduled job.

    This control shows why the documented APScheduler example uses `once` instead of `locked`.
    """
    plain = ('once("jobs/report/{tick}", lock="jobs/report",', 'locked("jobs/report",')
    assert [each.run_at(TEN) for each in fleet.start_replicas(2, plain)] == ["ok", "ok"]
    assert fleet.written == [TEN, TEN]


def test_ticks_that_are_closer_than_the_grace_time_keep_their_own_keys(fleet: Fleet) -> None:
    first, second = fleet.start_replicas(2, ("minute=0", 'minute="*"'))
    assert first.run_at(TEN) == second.run_at(TEN + 59 * SECOND) == "ok"
    assert second.run_at(TEN + MINUTE) == first.run_at(TEN + MINUTE + SECOND) == "ok"
    assert fleet.written == [TEN, TEN + MINUTE]


def test_other_replicas_wait_while_the_job_runs_also_for_the_next_tick(fleet: Fleet, locks) -> None:
    first, same_tick, next_tick = fleet.start_replicas(3)

    def outlast_the_next_tick() -> None:
        same_tick.wake_at(TEN)
        next_tick.wake_at(TEN + HOUR)
        block_until(lambda: count_waiters(locks) == 2)
        assert fleet.written == [TEN]

    fleet.during_next_job.append(outlast_the_next_tick)
    assert first.run_at(TEN) == same_tick.take_outcome() == next_tick.take_outcome() == "ok"
    assert fleet.written == [TEN, TEN + HOUR]


@pytest.mark.parametrize("failure", ["exception", "crash"])
@pytest.mark.parametrize("is_safe_to_repeat", [False, True])
def test_failed_tick_is_repeated_only_with_recover_and_the_next_tick_runs(
    fleet: Fleet, locks, failure: str, is_safe_to_repeat: bool
) -> None:
    advice = SAFE_TO_REPEAT[1].removeprefix("wait=None, ").replace("tick", "day")
    assert f"`{advice}`" in PAGE.with_name("once.md").read_text()
    first, second = fleet.start_replicas(2, *([SAFE_TO_REPEAT] if is_safe_to_repeat else []))

    def fail_while_the_other_waits() -> None:
        second.wake_at(TEN)
        block_until(lambda: count_waiters(locks) == 1)
        if failure == "crash":
            with locks.client() as operator:
                token = holdfast.current_grant().token
                operator.force_release("jobs/report", token=token, reason="died", operator="test")
            block_until(lambda: second.outcomes)  # the dead replica reports nothing
        raise OSError

    fleet.during_next_job.append(fail_while_the_other_waits)
    assert first.run_at(TEN) != "ok"
    assert second.take_outcome() == ("ok" if is_safe_to_repeat else "InDoubt")
    assert second.run_at(TEN + HOUR) == "ok"
    assert fleet.written == [TEN] * (1 + is_safe_to_repeat) + [TEN + HOUR]
