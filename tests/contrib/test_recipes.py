"""Tests of the Idempotency-Key and APScheduler recipes of examples/recipes/README.md, run on several replicas.

The fake provider ignores idempotency keys, so its records show every duplicate charge.
"""

from __future__ import annotations

import re
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import UTC, date, datetime, time, timedelta
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any
from zoneinfo import ZoneInfo

import pytest
from apscheduler.events import EVENT_JOB_ERROR, EVENT_JOB_EXECUTED, EVENT_JOB_MISSED
from apscheduler.triggers.cron import CronTrigger
from fastapi import Header
from fastapi.testclient import TestClient

import holdfast
from kit.providers import PaymentProvider
from kit.waiting import block_until

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

pytestmark = [pytest.mark.slow, pytest.mark.sampled("shop_on_each_store", per_file=True)]

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "examples" / "recipes" / "README.md"
(PAYMENT_HANDLER,) = re.findall(
    r"^def read_outcome\(.*?(?=^print\()",
    (ROOT / "docs" / "guide" / "payments.md").read_text(),
    flags=re.MULTILINE | re.DOTALL,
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


BEFORE, AFTER = "before the work", "after the work"


class Shop:
    """Replicas of the recipe's endpoint, each with its own client. The shop also serves as their table `orders`."""

    def __init__(self, address: str, stack: ExitStack) -> None:
        self.address, self.stack = address, stack
        self.faults: dict[str, Callable[[], object]] = {}
        """What happens, once, before or after the next insert or charge."""
        self.inserts: list[dict[str, Any]] = []
        """Every row that a handler has sent, so that the primary key hides no second run."""
        self.paid_orders: dict[str, dict[str, Any]] = {}
        """The table of the replicas that move money."""
        self.provider = PaymentProvider(
            lambda point: self.reach(AFTER if "after" in point else BEFORE)
        )

    def reach(self, point: str) -> None:
        self.faults.pop(point, lambda: None)()

    def setdefault(self, _order_id: str, row: dict[str, Any]) -> None:
        self.reach(BEFORE)
        self.inserts.append(row)
        self.reach(AFTER)

    def __contains__(self, order_id: str) -> bool:
        return any(row["id"] == order_id for row in self.inserts)

    def __getitem__(self, order_id: str) -> dict[str, Any]:
        return next(row for row in self.inserts if row["id"] == order_id)

    def start_replica(self, *edits: tuple[str, str]) -> TestClient:
        page = run_recipe("FastAPI", {}, ('"memory://"', repr(self.address)), *edits)
        self.stack.enter_context(page["hf"])
        page["orders"] = self
        app = page["app"]
        app.state.page = page
        app.post("/shops/{shop}/orders")(page["create_order"])
        app.dependency_overrides[page["authenticate"]] = authenticate
        return self.stack.enter_context(TestClient(app))

    def start_paying_replica(self) -> TestClient:
        """Start a replica with the handler of the payments page, changed as the recipe's text says."""
        call, key = "outcome = collect(order_id, order.amount)", "orders/{payment}"
        assert f"`{call}`" in PAGE.read_text()
        assert f"`{key}`" in PAGE.read_text()
        replica = self.start_replica(
            ("@hf.once(", "# @hf.once("),
            ("return orders[order_id]", f'{call}; return {{"outcome": type(outcome).__name__}}'),
        )
        page = replica.app.state.page
        page["orders"] = self.paid_orders
        page |= {name: getattr(holdfast, name) for name in holdfast.__all__}
        page |= {"timedelta": timedelta, "provider": self.provider, "paid": {}}
        handler = PAYMENT_HANDLER.replace('"payments/{payment}/collect",', f'"{key}", wait=0,')
        exec(compile(handler, "payments.md", "exec", dont_inherit=True), page)  # noqa: S102 - our own page
        return replica

    @property
    def amounts(self) -> list[int]:
        """Return the amount of each insert and each charge."""
        return [each["amount"] for each in self.inserts + self.provider.transfers]


@pytest.fixture
def shop(locks, stack: ExitStack) -> Shop:
    return Shop(locks.address, stack)


@pytest.fixture(
    params=["memory", "sqlite", pytest.param("cluster", marks=pytest.mark.needs("node_processes"))]
)
def shop_on_each_store(request: pytest.FixtureRequest, locks, tmp_path: Path) -> Iterator[Shop]:
    if request.param == "cluster":
        address = request.getfixturevalue("cluster_endpoints")
    else:
        address = locks.address if request.param == "memory" else f"sqlite:///{tmp_path}/locks.db"
    with ExitStack() as stack:
        yield Shop(address, stack)


with_each_handler = pytest.mark.parametrize(
    "start", [Shop.start_replica, Shop.start_paying_replica], ids=["once", "payment"]
)


def post(
    replica: TestClient,
    key: str | bytes | None = "k-1",
    customer="ann",
    url="/orders",
    **fields: object,
):
    """Post an order, and return the status and the body of the response."""
    headers = {"Customer": customer} | ({} if key is None else {"Idempotency-Key": key})
    response = replica.post(url, json={"item": "tea", "amount": 500} | fields, headers=headers)
    assert ("Retry-After" in response.headers) == (response.status_code in (409, 503))
    return response.status_code, response.json()


def raise_error(error: type[Exception]):
    def fail(*_arguments: object) -> None:
        raise error

    return fail


def test_endpoint_runs_as_it_stands_and_repeats_a_response_of_a_megabyte() -> None:
    page, key, item = run_recipe("FastAPI", {}), uuid.uuid4().hex, "x" * 1_000_000
    with page["hf"], TestClient(page["app"]) as replica:
        status, body = post(replica, key, item=item)
        assert (status, body["item"]) == (200, item)
        assert post(replica, key, item=item) == (200, body)
        assert post(replica, key, item=item + "y")[0] == 422
    assert list(page["orders"].values()) == [body]


@with_each_handler
def test_duplicate_gets_409_while_the_first_request_runs_and_then_its_response(
    shop_on_each_store: Shop, start, signals
) -> None:
    shop, key = shop_on_each_store, uuid.uuid4().hex
    first, second = start(shop), start(shop)
    shop.faults[BEFORE] = lambda: (signals.say("running"), signals.wait_for("go on"))
    with ThreadPoolExecutor(4) as callers:
        running = callers.submit(post, first, key)
        try:
            signals.wait_for("running")
            assert [post(each, key)[0] for each in (first, second)] == [409, 409]
            assert [post(each, key, amount=501)[0] for each in (first, second)] == [422, 422]
            assert post(second, f"{key}-2", amount=7)[0] == 200
        finally:
            signals.say("go on")
        assert running.result()[0] == 200
        repeats = list(callers.map(post, [first, second] * 4, [key] * 8))
    assert repeats == [running.result()] * 8
    assert post(second, key, amount=501)[0] == 422
    assert shop.amounts == [7, 500]


@with_each_handler
@pytest.mark.parametrize("point", [BEFORE, AFTER])
def test_timeout_gets_503_and_the_repeat_leaves_the_work_done_once(
    shop_on_each_store: Shop, start, point: str
) -> None:
    shop, key = shop_on_each_store, uuid.uuid4().hex
    first, second = start(shop), start(shop)
    shop.faults[point] = raise_error(TimeoutError)
    assert post(first, key)[0] == 503
    assert post(second, key, amount=501)[0] == 422
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Shop, "__contains__", raise_error(ConnectionError))
        patch.setattr(shop.provider, "find", raise_error(ConnectionError))
        assert post(second, key)[0] == 503
    status, body = post(second, key)
    assert post(first, key) == (status, body) == (200, body)
    assert shop.amounts == [500]


def test_held_lock_inside_the_handler_gets_503_and_not_409(shop: Shop, locks) -> None:
    replica = shop.start_replica()
    shop.faults[AFTER] = replica.app.state.page["hf"].locked("stock", wait=0)(lambda: None)
    with locks.client() as other, other.lock("stock"):
        assert post(replica)[0] == 503
    assert post(replica)[0] == 200
    assert shop.amounts == [500]


@with_each_handler
def test_lock_lost_after_the_work_is_no_refusal_and_no_second_run(shop: Shop, locks, start) -> None:
    first, second = start(shop), start(shop)
    shop.faults[AFTER] = locks.expire_all
    assert post(first)[0] in (200, 503)
    assert post(second)[0] == 200
    assert shop.amounts == [500]


def test_another_body_gets_422_even_after_the_record_of_the_key_is_gone(shop: Shop) -> None:
    first = post(shop.start_replica())
    shop.address = f"memory://{uuid.uuid4().hex}"
    replica = shop.start_replica()
    for _ in range(2):
        assert post(replica, amount=501)[0] == 422
        assert post(replica) == first


@with_each_handler
@pytest.mark.parametrize("stage", ["done", "in doubt", "record gone"])
def test_another_path_query_or_item_never_gets_the_first_answer(shop: Shop, start, stage) -> None:
    replica, url = start(shop), "/shops/n%3Fa/orders?seat=1&seat=5&express=0"
    if stage == "in doubt":
        shop.faults[AFTER] = raise_error(TimeoutError)
    assert post(replica, url=url)[0] == (503 if stage == "in doubt" else 200)
    if stage == "record gone":
        shop.address = f"memory://{uuid.uuid4().hex}"
        replica = start(shop)
    for old, new in [("n%3Fa", "s"), ("%3Fa", "%3Fb"), ("=0", "=1"), ("=1", "=2"), ("seat=1&", "")]:
        assert post(replica, url=url.replace(old, new))[0] == 422
    assert post(replica, url=url, item="coffee")[0] == 422
    status, body = post(replica, url=url)
    reordered = post(replica, url="/shops/n%3Fa/orders?express=0&seat=1&seat=5")
    assert reordered == (status, body) == (200, body)
    assert shop.amounts == [500]


@pytest.mark.parametrize("column", [{}, {"target": None}])
def test_row_and_record_without_a_target_are_compared_by_the_body(shop: Shop, column) -> None:
    earlier = shop.start_replica(("wait=0)", 'wait=0, payload=("order_id", "customer", "order"))'))
    row = shop[post(earlier)[1]["id"]]
    del row["target"]
    row |= column
    replica = shop.start_replica()
    assert post(replica) == (200, row)
    assert post(replica, amount=501)[0] == 422
    assert shop.amounts == [500]


def test_repeat_gets_its_order_after_the_row_was_edited(shop: Shop) -> None:
    replica = shop.start_replica()
    _, order = post(replica)
    shop[order["id"]]["amount"] = 450
    assert post(replica) == (200, order | {"amount": 450})
    assert post(replica, amount=450)[0] == 422


@pytest.mark.parametrize(
    ("field", "first", "equal", "other"),
    [
        ("extra: dict[str, int]", {"a": 1, "b": 2}, {"b": 2, "a": 1}, {"a": 2, "b": 1}),
        ("extra: Decimal", "1.50", "1.50", "1.51"),
        ("renamed: int = Field(validation_alias='extra')", 1, 1, 2),
        ("extra: Annotated[int, AfterValidator(lambda euros: 100 * euros)]", 1, 1, 100),
        ("extra: int\n    tip: PositiveInt = 0", 1, 1, 2),
        ("extra: int\n    number: int = Field(default_factory=count().__next__)", 1, 1, 2),
    ],
    ids=["dict", "decimal", "alias", "validator", "invalid default", "default factory"],
)
def test_only_an_equal_body_is_a_repeat_with_further_kinds_of_fields(
    shop: Shop, field: str, first: object, equal: object, other: object
) -> None:
    imports = "from decimal import Decimal\nfrom itertools import count\nfrom pydantic import AfterValidator, Field, "
    replica = shop.start_replica(
        ("from pydantic import ", imports), ("    item: str\n", f"    item: str\n    {field}\n")
    )
    status, order = post(replica, extra=first)
    assert post(replica, extra=equal) == (status, order) == (200, order)
    assert post(replica, extra=other)[0] == 422
    assert shop.amounts == [500]


@pytest.mark.parametrize(
    "fields",
    [
        "amount: PositiveInt\n    item: str",
        "item: str\n    amount: PositiveInt\n    note: str = ''",
    ],
    ids=["reordered", "added"],
)
def test_repeat_gets_its_order_after_a_deploy_has_changed_the_fields(
    shop: Shop, fields: str
) -> None:
    first = post(shop.start_replica())
    replica = shop.start_replica(("item: str\n    amount: PositiveInt", fields))
    assert post(replica) == first
    assert post(replica, amount=501)[0] == 422
    assert shop.amounts == [500]


def test_customers_never_share_an_order_whatever_header_they_send(shop: Shop) -> None:
    replica = shop.start_replica()
    callers = [("k", "ann"), ("k", "bob"), ("k/a", "b"), ("k", "a/b"), ("b/k", "a"), ("ka", "nn")]
    ids = {post(replica, key, customer)[1]["id"] for key, customer in callers}
    assert len(ids) == len(shop.inserts) == len(callers)


def test_missing_or_invalid_header_gets_400_and_the_longest_valid_one_works(shop: Shop) -> None:
    replica = shop.start_replica()
    invalid = [None, "", " ", "a b", "a\tb", "k" * 256, "k" * 10_000, "é".encode(), b"\xad\xff"]
    assert [post(replica, key)[0] for key in invalid] == [400] * len(invalid)
    assert shop.inserts == []
    assert post(replica, '"{x}/../%' + "k" * 246, customer="c" * 600)[0] == 200


@pytest.mark.parametrize(("decision", "outcome"), [("failed", "Declined"), ("succeeded", "Paid")])
def test_repeat_of_a_processing_payment_gets_the_decision_without_another_charge(
    shop: Shop, decision: str, outcome: str
) -> None:
    replica = shop.start_paying_replica()
    shop.provider.first_status = "processing"
    assert post(replica) == (200, {"outcome": "Processing"})
    shop.provider.decide_charges(decision)
    assert post(replica) == post(replica) == (200, {"outcome": outcome})
    assert shop.amounts == [500]


# The scheduled job

TEN = datetime(2030, 1, 1, 10, tzinfo=UTC)
SECOND, MINUTE, HOUR = timedelta(seconds=1), timedelta(minutes=1), timedelta(hours=1)
SAFE_TO_REPEAT = ("wait=None", "wait=None, recover=lambda tick: holdfast.NOT_DONE, verify=True")
DAILY = 'hour=2, minute=30, timezone="Europe/Berlin"'
WITHOUT_FOLD = (".replace(fold=0)", "")
"""The page's change for a job that runs every hour or more often."""


class ReplicaDatetime(datetime):
    """A `datetime` whose `now` reads the fake wall clock of the calling thread's replica."""

    @classmethod
    def now(cls, tz=None):
        return threading.current_thread().replica.now.astimezone(tz)


class Replica:
    """A real APScheduler instance that runs the guide's recipe on a wall clock that only the test advances."""

    def __init__(self, fleet: Fleet, edits: tuple[tuple[str, str], ...]) -> None:
        self.now, self.outcomes = fleet.start, []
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
        self.start = TEN - SECOND
        self.written: list[datetime] = []
        self.during_next_job: list[Any] = []

    def start_replicas(self, count: int, *edits: tuple[str, str]) -> list[Replica]:
        """Start replicas of an hourly job."""
        hourly = (DAILY, "minute=0, timezone=UTC")
        return [Replica(self, (hourly, WITHOUT_FOLD, *edits)) for _ in range(count)]

    def write(self, tick: datetime) -> None:
        self.written.append(tick.astimezone(UTC))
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
    assert f"`{advice}`" in (ROOT / "docs/guide/once.md").read_text()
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


@pytest.mark.parametrize(
    "calls",
    [["2030-03-31 01:30Z"], ["2030-10-27 00:30Z", "2030-10-27 01:30Z"]],
    ids=["spring", "autumn"],
)
def test_daily_job_runs_once_on_two_replicas_when_the_clocks_change(fleet: Fleet, calls) -> None:
    moments = [datetime.fromisoformat(each) for each in calls]
    fleet.start = moments[0] - 12 * HOUR
    punctual, late = Replica(fleet, ()), Replica(fleet, ())
    for moment in moments:
        assert punctual.run_at(moment) == late.run_at(moment + 5 * MINUTE) == "ok"
    assert fleet.written == moments[:1]


ZONES = [
    "Europe/Berlin",
    "America/New_York",
    "Australia/Lord_Howe",  # changes by half an hour
    "Antarctica/Troll",  # changes by two hours
    "America/Santiago",  # skips the first hour of a day, and repeats the last
    "America/Havana",  # repeats the first hour of a day
    "America/Nuuk",  # skips the last hour of a day
]
TIMES = ["00:00", "00:30", "01:00", "01:45", "02:00", "02:30", "03:00", "23:00", "23:59"]
DAYS = [date(2030, 1, 1) + timedelta(days=number) for number in range(365)]


def list_calls(trigger: CronTrigger, first: datetime, last: datetime) -> list[datetime]:
    """Return the times from `first` to `last` at which APScheduler calls a job, in UTC."""
    calls, due = [], trigger.get_next_fire_time(None, first)
    while due <= last:
        calls.append(due.astimezone(UTC))
        due = trigger.get_next_fire_time(due, due)
    return calls


def list_ticks(trigger: CronTrigger, first: datetime, last: datetime, *edits) -> list[datetime]:
    """Call the recipe's job at each time of `trigger`, punctually and late, and return one tick for each key that it uses."""
    page = run_recipe("APScheduler", {"ADDRESS": "memory://"}, ("scheduler.start()", ""), *edits)
    page["hf"].close()
    ticks: dict[str, datetime] = {}

    class Clock(datetime):
        moment: datetime

        @classmethod
        def now(cls, tz=None):
            return cls.moment.astimezone(tz)

    def record(tick: datetime) -> None:
        ticks[f"{tick}"] = tick.astimezone(UTC)

    page |= {"TRIGGER": trigger, "datetime": Clock, "write_report": record}
    for call in list_calls(trigger, first, last):
        for seconds_late in (0, page["GRACE_SECONDS"] + 0.5):
            Clock.moment = call + seconds_late * SECOND
            page["run_latest_tick"]()
    return list(ticks.values())


@pytest.mark.parametrize(
    "zone", [*ZONES[:2], *(pytest.param(each, marks=pytest.mark.release) for each in ZONES[2:])]
)
def test_daily_job_has_one_key_for_each_day_of_a_year(zone: str) -> None:
    for at in map(time.fromisoformat, TIMES):
        expected = [datetime.combine(day, at, ZoneInfo(zone)).astimezone(UTC) for day in DAYS]
        trigger = CronTrigger(hour=at.hour, minute=at.minute, timezone=zone)
        assert list_ticks(trigger, expected[0], expected[-1]) == expected, at


@pytest.mark.sampled("minutes")
@pytest.mark.parametrize("zone", ZONES)
@pytest.mark.parametrize("minutes", ["0", "*/15"], ids=["hourly", "quarterly"])
def test_frequent_job_has_a_key_for_each_real_tick_when_the_clocks_change(zone, minutes) -> None:
    assert f"remove `{WITHOUT_FOLD[0]}`" in PAGE.read_text()
    local = ZoneInfo(zone)
    trigger = CronTrigger(minute=minutes, timezone=zone)
    midnights = [datetime.combine(day, time(), UTC) for day in DAYS]
    eves = [
        each
        for each in midnights
        if each.astimezone(local).utcoffset() != (each + 24 * HOUR).astimezone(local).utcoffset()
    ]
    assert eves
    for eve in eves:
        calls = list_calls(trigger, eve - 6 * HOUR, eve + 30 * HOUR)
        assert max(later - earlier for earlier, later in pairwise(calls)) <= 90 * MINUTE
        assert list_ticks(trigger, calls[0], calls[-1], WITHOUT_FOLD) == calls
