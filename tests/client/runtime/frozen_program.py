"""Scenarios for test_frozen_clock.py. Each needs its own process, because freezegun patches every loaded module.

Holdfast is imported inside the scenarios, so that a scenario decides whether the clock is frozen at that moment.
"""

import asyncio
import contextlib
import json
import logging
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from freezegun import freeze_time

DAY = "2024-01-01"
WAIT_SECONDS = 0.3
TTL_SECONDS = 6

SHOP = """
import datetime as dt
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from zoneinfo import ZoneInfo

@dataclass
class Invoice:
    due: date
    sent: datetime | None

def accept(kind):
    def function(value): ...
    function.__annotations__ = {"value": kind}
    return function

east = datetime(2024, 5, 1, 2, tzinfo=timezone(timedelta(hours=2)))
CASES = {
    "datetime": datetime(2024, 1, 1, 8, 30, 0, 5),
    "dt.datetime": east,
    "datetime | None": datetime(2024, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin")),
    "date": date(2024, 2, 29),
    "time": time(8, 30),
    "timedelta": timedelta(days=1),
    "date | datetime": east,
    "list[date]": [date(2024, 2, 29)],
    "dict[date, datetime]": {date(2024, 2, 29): east},
    "dict": {"at": east, "on": date(2024, 2, 29)},
    "object": (east, [date(2024, 2, 29)]),
    "Invoice": Invoice(date(2024, 2, 29), east),
    "Order": Order(at=east, on=date(2024, 2, 29)),
}
"""
"""A user's module. Under freezegun, its annotations and values have freezegun's classes."""


def read_real_time() -> float:
    return time.clock_gettime(time.CLOCK_MONOTONIC)


def define_model() -> type:
    """Return a pydantic model with date fields. Call this before freezing the clock, or pydantic cannot define it."""
    from datetime import date, datetime

    import pydantic

    return pydantic.create_model("Order", at=datetime, on=date)


def load_shop(model: type) -> dict:
    names = {"__name__": "__main__", "Order": model}
    exec(SHOP, names)  # noqa: S102 - our own text
    return names


def describe_cases(shop: dict) -> dict[str, list]:
    """Return the key, digest, kept argument and stored result of each case, after checking that the values round-trip."""
    from holdfast.locks.keys.key_templates import KeyTemplates, canonical_key_text
    from holdfast.once.serialization.arguments import ArgumentKeeper
    from holdfast.once.serialization.digest import ArgumentHasher
    from holdfast.once.serialization.results import ResultCodec

    described = {}
    for annotation, value in shop["CASES"].items():
        function, arguments = shop["accept"](annotation), {"value": value}
        keeper = ArgumentKeeper(function, True, {})
        codec = ResultCodec(eval(annotation, shop), {})  # noqa: S307 - our own text
        kept, result = keeper.encode(arguments), codec.encode(value)
        assert keeper.decode(kept) == arguments, annotation
        assert codec.decode(result) == value, annotation
        (key,) = KeyTemplates(function, "{value}", canonical_key_text).render_keys(arguments)
        described[annotation] = [key, ArgumentHasher(function, None)(arguments), kept, result]
    return described


def store_values(first_use: str) -> None:
    """Print how values are stored before, while and after freezegun freezes the clock."""
    model, stages = define_model(), {}
    if first_use == "before":
        stages["before"] = describe_cases(early := load_shop(model))
    with freeze_time(DAY):
        stages["frozen"] = describe_cases(shop := load_shop(model))
        if first_use == "before":
            stages["frozen, with real values"] = describe_cases(early)
    stages["after, with frozen values"] = describe_cases(shop)
    stages["after"] = describe_cases(load_shop(model))
    sys.stdout.write(json.dumps(stages))


@freeze_time(DAY)
def pay(address: str, books: str) -> None:
    """Import Holdfast under a frozen clock, and pass dates through `payment`, `reconcile`, `once`, the ledger and an error."""
    from datetime import UTC, date, datetime

    import holdfast
    from holdfast_ledger import Ledger

    class Overdue(Exception):
        def __init__(self, since: date) -> None:
            self.since = since

    now, booked, calls = datetime.now(UTC), [], []
    with holdfast.connect_sync(address) as hf, Ledger(books) as ledger:

        def book(due: datetime, outcome: holdfast.Outcome) -> None:
            booked.append(due)
            row = {"payment": "p-1", "customer": "1", "amount": 5, "currency": "EUR"}
            ledger.capture(holdfast.current_grant(), **row)

        def find(due: datetime) -> holdfast.Outcome | None:
            return holdfast.Paid("ch-1") if calls else None

        @hf.payment("rent/{due}", find=find, book=book, resend_for=0)
        def collect(due: datetime) -> holdfast.Outcome:
            calls.append("charge")
            raise TimeoutError

        @hf.once("reminders/{day}", final=Overdue)
        def remind(day: date, is_late: bool = False) -> datetime:
            calls.append("remind")
            if is_late:
                raise Overdue(day)
            return datetime.now(UTC)

        with contextlib.suppress(TimeoutError):
            collect(now)
        hf.reconcile(collect, older_than=0)
        assert (booked, ledger.net_amount("p-1")) == ([now], 5)
        assert collect(now) == holdfast.Paid("ch-1")
        assert remind(date.today()) == remind(date.today()) == now  # noqa: DTZ011 - frozen
        for _ in range(2):
            try:
                remind(date.min, is_late=True)
            except Overdue as error:
                calls.append(error.since)
        assert calls == ["charge", "remind", "remind", date.min, date.min]


async def wait_and_renew(address: str) -> None:
    """Check waits and renewals of clients created before and during a freeze, while the clock stops, jumps and resumes."""
    import holdfast

    async def check_waits_and_renewals() -> None:
        def read_deadlines() -> list[float]:
            return [read_real_time() + grant.remaining() for grant in grants]

        before = read_deadlines()
        while any(new < old + 1 for new, old in zip(read_deadlines(), before, strict=True)):
            started = read_real_time()
            assert not await rival.acquire_lock("blocking/before", wait=WAIT_SECONDS)
            assert read_real_time() - started > WAIT_SECONDS * 0.9
            started = read_real_time()
            assert not await asyncio.to_thread(
                blocking_rival.acquire_lock, "async/before", wait=WAIT_SECONDS
            )
            assert read_real_time() - started > WAIT_SECONDS * 0.9
            assert all(grant.remaining() for grant in grants)

    async def hold_locks(name: str) -> None:
        client = await stack.enter_async_context(holdfast.connect(address, ttl=TTL_SECONDS))
        grants.append(await stack.enter_async_context(client.lock(f"async/{name}")))
        blocking = stack.enter_context(holdfast.connect_sync(address, ttl=TTL_SECONDS))
        lock = blocking.lock(f"blocking/{name}")
        grants.append(await asyncio.to_thread(lock.acquire))
        stack.push_async_callback(asyncio.to_thread, lock.release)

    grants: list[holdfast.Grant] = []
    async with contextlib.AsyncExitStack() as stack:
        rival = await stack.enter_async_context(holdfast.connect(address))
        blocking_rival = stack.enter_context(holdfast.connect_sync(address))
        await hold_locks("before")
        with freeze_time(DAY) as frozen:
            await hold_locks("frozen")
            frozen.tick(86_400)
            await check_waits_and_renewals()
            frozen.move_to("2000-01-01")
            await check_waits_and_renewals()
        with freeze_time("2100-01-01", tick=True):
            await check_waits_and_renewals()
        with freeze_time(DAY, real_asyncio=True):
            await check_waits_and_renewals()
        await check_waits_and_renewals()


@freeze_time(DAY)
def use_virtual_time() -> None:
    """Check that waits end and leases are renewed on the virtual clock of `holdfast.testing`, with both kinds of client."""
    from holdfast.testing import Cluster

    async def use_async_client() -> None:
        async with Cluster() as cluster, cluster.connect().lock("k") as grant:
            assert not await cluster.run(cluster.connect().acquire_lock("k", wait=60))
            assert cluster.held() == {"k": grant.token}

    asyncio.run(use_async_client())
    with (
        Cluster() as cluster,
        cluster.connect_sync().lock("k") as grant,
        ThreadPoolExecutor() as pool,
    ):
        waiting = pool.submit(cluster.connect_sync().acquire_lock, "k", wait=60)
        while not waiting.done():
            cluster.advance_sync(1)
        assert not waiting.result()
        assert cluster.held() == {"k": grant.token}


if __name__ == "__main__":
    logging.basicConfig(level=logging.WARNING)
    if asyncio.iscoroutine(work := globals()[sys.argv[1]](*sys.argv[2:])):
        asyncio.run(work)
