"""Tests of `payment` together with real nodes and clients of earlier releases, taken from this repository's git history."""

from __future__ import annotations

import asyncio
import functools
import itertools
import json
import os
import re
import subprocess
import sys
from pathlib import Path
from signal import Signals
from typing import TYPE_CHECKING, Any, Final

import aiohttp
import pytest
from mixed_versions import MixedCluster

import holdfast
from holdfast import Declined, Paid, Reversed
from holdfast.table.formats.levels import (
    GRADUAL_CLEANUP_LEVEL,
    HIGHEST_LEVEL,
    PAYMENTS_LEVEL,
    STRAY_CLIENTS_LEVEL,
)
from holdfast_jepsen.live.disks import slow_disk
from holdfast_jepsen.raw_calls import raw_call
from kit.releases import COMMITS
from kit.requirements import cannot_run
from kit.waiting import until

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

AMOUNT: Final = 5
WORKER_SECONDS_MAX: Final = 120.0
STORES: Final = (
    pytest.param("cluster", marks=[pytest.mark.needs("node_processes"), pytest.mark.release]),
    "sqlite",
    pytest.param("postgres", marks=[pytest.mark.needs("postgres_server"), pytest.mark.release]),
)
OLDEST, *_, NEWEST = COMMITS
RELEASES: Final = [
    pytest.param(each, marks=[] if each in (OLDEST, NEWEST) else pytest.mark.release)
    for each in COMMITS
]
"""All earlier releases, of which the gate runs the first and the last."""


@pytest.fixture(params=STORES)
async def address(request: pytest.FixtureRequest, tmp_path: Path) -> Any:
    """Return the address of an empty store of this version."""
    if request.param == "cluster":
        async with request.getfixturevalue("new_cluster")(nodes=1) as cluster:
            yield cluster.endpoints
    elif request.param == "postgres":
        yield request.getfixturevalue("postgres_url")
    else:
        yield f"sqlite:///{tmp_path / 'locks.db'}"


class BooksClosed(Exception):
    """The error that the shop's `book` callback raises while `Shop.is_open` is false."""


class Shop:
    """A payment handler with a fake provider and ledger, using the same key template and arguments as `older_worker.py`."""

    def __init__(self, client: holdfast.AsyncClient) -> None:
        self.provider: dict[str, holdfast.Outcome] = {}
        self.sent: list[str] = []
        self.booked: list[tuple[str, holdfast.Outcome]] = []
        self.is_open = True

        async def find(order: str, amount: int) -> holdfast.Outcome | None:
            return self.provider.get(order)

        async def book(order: str, amount: int, outcome: holdfast.Outcome) -> None:
            if not self.is_open:
                raise BooksClosed
            self.booked.append((order, outcome))

        @client.payment("payments/{order}", find=find, book=book, resend_for=3_600)
        async def collect(order: str, amount: int) -> holdfast.Outcome:
            self.sent.append(order)
            outcome = Declined("no_funds") if "declined" in order else Paid(f"ch-{order}")
            return self.provider.setdefault(order, outcome)

        self.collect = collect


async def run_older_worker(
    source: Path, address: str, *orders: str, program: str = "older_worker.py"
) -> dict[str, Any]:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, Path(__file__).with_name(program), address, *orders),
        env=os.environ | {"PYTHONPATH": str(source / "client")},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )
    try:
        output, errors = await asyncio.wait_for(process.communicate(), WORKER_SECONDS_MAX)
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    assert process.returncode == 0, errors.decode()
    return json.loads(output)


async def record_elsewhere(order: str) -> holdfast.PortableRecord:
    """Return the record of a payment whose booking has failed in another store."""
    async with holdfast.connect("memory://") as other:
        shop = Shop(other)
        shop.is_open = False
        with pytest.raises(BooksClosed):
            await shop.collect(order, AMOUNT)
        (record,) = (await other.read_records(f"payments/{order}")).records
    return record


async def crash_in_attempt(client: holdfast.AsyncClient, order: str, *, has_outcome: bool) -> None:
    """Simulate a crash: acquire a payment's key, mark it as paid if `has_outcome`, and let the lease expire."""
    record, session = await record_elsewhere(order), f"a-session-that-ends-{order}"

    async def call(path: str, **body: Any) -> Any:
        answer = await raw_call(client._transport, client._settings.endpoints[0], path, body, 60.0)
        assert answer.status < 300, answer.body
        return answer.body

    attempt = {"digest": record.digest, "arguments": record.doubt.arguments}
    attempt |= {"payment": True, "reopen": True}
    await call("/sessions", session=session, ttl_ms=3_000)
    body = {"session": session, "keys": [record.key], "request_id": 1, "attempt": attempt}
    token = (await call("/locks/acquire", **body))["token"]
    if has_outcome:
        mark = {"mark": "pending", "check_after_ms": 0, "note": record.doubt.note}
        await call("/locks/mark", session=session, token=token, **mark)


async def leave_payments(client: holdfast.AsyncClient, shop: Shop) -> None:
    """Create one payment in each state that has an outcome, with the state as the name of its order."""
    for order in ("paid", "declined", "reversed", "unbooked-reversal", "reopened"):
        await shop.collect(order, AMOUNT)
    shop.provider |= dict.fromkeys(("reversed", "unbooked-reversal"), Reversed())
    await client.settle(shop.collect, "reversed", AMOUNT)
    shop.is_open = False
    with pytest.raises(BooksClosed):
        await client.settle(shop.collect, "unbooked-reversal", AMOUNT)
    for order in ("unbooked", "unbooked-declined"):
        with pytest.raises(BooksClosed):
            await shop.collect(order, AMOUNT)
    shop.is_open = True
    await crash_in_attempt(client, "reopened", has_outcome=False)
    await crash_in_attempt(client, "crashed", has_outcome=True)

    async def have_leases_ended() -> bool:
        return not (await client.list_locks()).locks

    await until(have_leases_ended)


@pytest.mark.parametrize("release", RELEASES)
async def test_older_worker_reads_only_a_booked_payment_as_success_and_changes_no_outcome(
    release: str, address: str, checkout: Callable[[str], Path]
) -> None:
    source = checkout(release)
    async with holdfast.connect(address, timeout=60.0) as client:
        shop = Shop(client)
        await leave_payments(client, shop)
        orders = [*shop.sent, "crashed"]
        older = await run_older_worker(source, address, *orders)
        assert older["sent"] == []
        successes = {order: set(each) for order, each in older["returned"].items() if each}
        assert successes == {"paid": {"ch-paid"}}
        assert all(older["raised"][order] for order in orders if order != "paid")

        due, _ = await client._read_due_keys("payments/", "doubts", None, 100)
        unbooked = {f"payments/{each}" for each in orders if "unbooked" in each}
        assert {each.key for each in due} >= {*unbooked, "payments/crashed"}

        shop.provider, shop.sent, shop.booked = {}, [], []
        outcomes = {order: await shop.collect(order, AMOUNT) for order in orders}
        assert outcomes["reopened"] == Paid("ch-reopened")
        assert shop.sent == []
        assert shop.booked == [
            ("unbooked-reversal", Reversed()),
            ("unbooked", Paid("ch-unbooked")),
            ("unbooked-declined", Declined("no_funds")),
            ("crashed", Paid("ch-crashed")),
        ]
        assert {each.by async for each in client.all_closures()} == {"done", "declined"}


@pytest.mark.parametrize("release", RELEASES)
async def test_payment_neither_sends_nor_books_a_key_that_an_older_once_has_finished(
    release: str, address: str, checkout: Callable[[str], Path]
) -> None:
    source = checkout(release)
    older = await run_older_worker(source, address, "old", "timeout")
    assert older["sent"] == ["old", "timeout"]
    async with holdfast.connect(address, timeout=60.0) as client:
        shop = Shop(client)
        due, _ = await client._read_due_keys("payments/", "doubts", None, 100)
        assert [each.key for each in due] == ["payments/timeout"]
        shop.provider = {"old": Paid("ch-old"), "timeout": Paid("ch-timeout")}
        assert await shop.collect("old", AMOUNT) == Paid("once-old")
        assert await client.settle(shop.collect, "old", AMOUNT) == Paid("once-old")
        assert await shop.collect("timeout", AMOUNT) == Paid("ch-timeout")
    assert (shop.sent, shop.booked) == ([], [("timeout", Paid("ch-timeout"))])
    older = await run_older_worker(source, address, "old")
    assert (older["sent"], set(older["returned"]["old"])) == ([], {"once-old"})


async def test_payment_of_0_3_neither_closes_nor_reads_nor_sends_a_contradicted_payment(
    address: str, checkout: Callable[[str], Path]
) -> None:
    """A worker of version 0.3 must leave a payment alone if a newer worker recorded conflicting provider answers for it.

    It may read a finished payment that was reversed, but must keep the stored fact that it was never booked as paid.
    """
    retried = holdfast.Processing(0)
    answers = {
        "declined": [Declined("no_funds"), retried],
        "debit": [retried, Reversed(), retried],
        "dispute": [Paid("ch-dispute"), Reversed(), Paid("ch-dispute")],
        "paid": [Paid("ch-paid"), retried],
        "finished-declined": [Reversed()],
    }

    async def read_states() -> dict[str, str | None]:
        records = (await client.read_records("payments/")).records
        return {each.key: each.result or each.doubt.note for each in records}

    async with holdfast.connect(address, timeout=60.0) as client:
        shop = Shop(client)
        await shop.collect("finished-declined", AMOUNT)
        for order, each in answers.items():
            for shop.provider[order] in each:
                await client.settle(shop.collect, order, AMOUNT)
        before = await read_states()
        older = await run_older_worker(
            checkout("0.3.0"), address, *answers, program="older_payment_worker.py"
        )
        assert older == {"effects": [], "returned": {"finished-declined": ["Reversed"]}}
        assert await read_states() == before
        assert "never_paid" in before["payments/finished-declined"]


@pytest.mark.release
async def test_payment_is_refused_during_a_rolling_upgrade_from_0_2_and_works_afterwards(
    node_processes: None, checkout: Callable[[str], Path], tmp_path: Path
) -> None:
    source, moved = checkout("0.2.0"), await record_elsewhere("moved")
    cluster = MixedCluster(tmp_path, source)

    async def expect_refusals(name: str) -> None:
        async with holdfast.connect(cluster.url(name), timeout=60.0) as client:
            shop = Shop(client)
            with pytest.raises(holdfast.Unsuitable, match="format level 9"):
                await shop.collect("early", AMOUNT)
            with pytest.raises(holdfast.Unsuitable, match="format level 9"):
                await client.settle(shop.collect, "old", AMOUNT)
            with pytest.raises(holdfast.Refused, match=r"format level 9|first_age_ms"):
                await client.import_records([moved], floor=0, operator="olga")
            assert (shop.sent, shop.booked) == ([], [])

    async def wait_for_level(level: int) -> None:
        raised = f'"format_level": {level}'
        await until(lambda: all(raised in cluster.log(name) for name in cluster.names))

    async with (
        cluster,
        holdfast.connect(cluster.endpoints, ttl=60.0, timeout=60.0) as client,
        client.lock("held through it all") as grant,
    ):
        await wait_for_level(PAYMENTS_LEVEL - 1)
        await run_older_worker(source, cluster.endpoints, "old", "timeout")
        for name in cluster.names:
            for asked in ("n1", "n3"):  # the first node to be upgraded, and the last
                await expect_refusals(asked)
            await cluster.kill(name, Signals.SIGTERM)
            cluster.older.remove(name)
            await cluster.start(name)
        await wait_for_level(HIGHEST_LEVEL)

        shop = Shop(client)
        await client.import_records([moved], floor=0, operator="olga")
        for order in ("old", "early", "timeout", "moved"):
            await shop.collect(order, AMOUNT)
        assert shop.sent == ["early", "timeout"]
        assert shop.booked == [(each, Paid(f"ch-{each}")) for each in ("early", "timeout", "moved")]
        holders = (await client.read_lock(grant.key)).holders
        assert [each.token for each in holders] == [grant.token]


@pytest.mark.release
async def test_rolling_upgrade_from_0_3_lists_due_keys_throughout_and_then_settles_at_the_limit(
    node_processes: None, checkout: Callable[[str], Path], tmp_path: Path
) -> None:
    """Booking a late reversal reopens a finished payment, which version 0.3 refuses at the limit on unfinished keys.

    During a rolling upgrade, newer nodes must refuse it too, so that all nodes keep the same state. Once every node has
    been upgraded, it must succeed.
    """
    cluster = MixedCluster(tmp_path, checkout("0.3.0"), "limits: {in_doubt_max: 2}")
    async with cluster, holdfast.connect(cluster.endpoints, timeout=60.0) as client:
        await until(lambda: f'"format_level": {PAYMENTS_LEVEL}' in cluster.log("n1"))
        shop = Shop(client)
        await shop.collect("paid", AMOUNT)
        shop.provider |= {"paid": Reversed(), "slow": holdfast.Processing(0.001)}
        await shop.collect("slow", AMOUNT)
        await client.import_records([await record_elsewhere("lost")], floor=0, operator="olga")
        for name in cluster.names:
            with pytest.raises(holdfast.LimitReached, match=r"in_doubt_max|keys in doubt"):
                await client.settle(shop.collect, "paid", AMOUNT)
            for asked in ("n1", "n3"):
                async with holdfast.connect(cluster.url(asked), timeout=60.0) as reader:
                    async with reader.lock("first"), reader.lock("names the cluster", ttl=5):
                        pass  # the second session is opened again without its silence
                    for due, order in (("doubts", "lost"), ("checks", "slow")):
                        page, _ = await reader._read_due_keys("payments/", due, None, 10)
                        assert [each.key for each in page] == [f"payments/{order}"]
            await cluster.kill(name, Signals.SIGTERM)
            cluster.older.remove(name)
            await cluster.start(name)
        raised = f'"format_level": {HIGHEST_LEVEL}'
        await until(lambda: all(raised in cluster.log(name) for name in cluster.names))
        assert await client.settle(shop.collect, "paid", AMOUNT) == Reversed()
        assert shop.booked == [("paid", Paid("ch-paid")), ("paid", Reversed())]
        with pytest.raises(holdfast.LimitReached):
            await shop.collect("new", AMOUNT)


@pytest.mark.release
async def test_rolling_upgrade_from_0_4_serves_older_clients_and_then_makes_refusals_final(
    node_processes: None, checkout: Callable[[str], Path], tmp_path: Path
) -> None:
    """Until the last node is upgraded, newer nodes must follow the rules of 0.4, so that all nodes keep the same state."""
    cluster = MixedCluster(tmp_path, checkout("0.4.0"), "")
    numbers = itertools.count()

    async def call(node: str, path: str, **body: Any) -> Any:
        async with aiohttp.request("POST", f"{cluster.url(node)}/v1/{path}", json=body) as response:
            return await response.json(content_type=None)

    async def is_late_copy_granted() -> bool:
        """Close a session with many keys, and repeat on another node an acquire that one of these keys had refused."""
        number = next(numbers)
        holder = (await call("n1", "sessions", ttl_ms=60_000))["session"]
        for hold in range(20):
            keys = [f"many/{number}/{hold}/{each}" for each in range(64)]
            await call("n2", "locks/acquire", keys=keys, session=holder)
        request = {"key": keys[0], "ttl_ms": 60_000, "session": f"{number:032}", "request_id": 1}
        assert (await call("n1", "locks/acquire", **request))["code"] == "held"
        await call("n2", "sessions/close", session=holder)
        return "token" in await call("n3", "locks/acquire", **request)

    async def run_older_clients(order: str) -> None:
        for release in ("0.3.0", "0.4.0"):
            older = await run_older_worker(checkout(release), cluster.endpoints, order + release)
            assert older["sent"] == [order + release]

    async with cluster, holdfast.connect(cluster.endpoints, ttl=60.0, timeout=60.0) as client:
        await until(lambda: f'"format_level": {STRAY_CLIENTS_LEVEL}' in cluster.log("n1"))
        grant = await client.lock("held through it all").acquire()
        for name in cluster.names:
            await run_older_clients(f"before-{name}-")
            assert await is_late_copy_granted()
            await cluster.kill(name, Signals.SIGTERM)
            cluster.older.remove(name)
            await cluster.start(name)
        raised = f'"format_level": {HIGHEST_LEVEL}'
        await until(lambda: all(raised in cluster.log(name) for name in cluster.names))
        await run_older_clients("after-")
        assert not await is_late_copy_granted()
        for name in cluster.names:
            async with holdfast.connect(cluster.url(name), timeout=60.0) as reader:
                holders = (await reader.read_lock(grant.key)).holders
                assert [each.token for each in holders] == [grant.token]
                assert len((await reader.list_locks("many/")).locks) == len(cluster.names)


@pytest.mark.release
@pytest.mark.timeout(600)
async def test_rolling_upgrade_from_0_5_in_the_middle_of_a_cleanup_keeps_the_replicas_equal(
    node_processes: None, checkout: Callable[[str], Path], tmp_path: Path
) -> None:
    """Each node starts the new version, and the format level rises, while a large session of readers is being cleaned up."""
    cluster = MixedCluster(tmp_path, checkout("0.5.0"), "limits: {keys_per_acquire_max: 256}")
    duplicate = {"key": "label", "ttl_ms": 60_000, "session": "d" * 32, "request_id": 1}

    async def call(path: str, **body: Any) -> Any:
        for node in cluster.running * 10:
            async with aiohttp.request("POST", f"{cluster.url(node)}/v1/{path}", json=body) as sent:
                if sent.status < 500:
                    return await sent.json(content_type=None)
        raise AssertionError(f"no node decides {path}")

    async def count_holds(node: str) -> float:
        async with aiohttp.request("GET", f"{cluster.url(node)}/metrics") as response:
            return float(
                re.findall(r"^holdfast_locks_held\S* (\S+)", await response.text(), re.MULTILINE)[0]
            )

    async def open_large_session(name: str) -> str:
        session = (await call("sessions", ttl_ms=600_000))["session"]
        for hold in range(600):
            keys = ["psp", *(f"{name}/{hold}/{each}" for each in range(255))]
            await call("locks/acquire", keys=keys, mode="shared", session=session, request_id=hold)
        return session

    async def upgrade_during_a_cleanup(name: str) -> None:
        batch = await open_large_session(name)
        witness, paused = (each for each in cluster.names if each != name)
        await cluster.kill(name, Signals.SIGTERM)
        cluster.older.remove(name)
        await call("sessions/close", session=batch)
        cluster.signal(
            paused, Signals.SIGSTOP
        )  # without a quorum, the cleanup outlasts a slow start
        await cluster.start_without_waiting(name)
        await until(lambda: cluster.log(name).count('"event": "serving"') == 2)
        cluster.signal(paused, Signals.SIGCONT)
        assert await count_holds(witness) > 1

    async def wait_for_cleanup() -> None:
        for name in cluster.names:
            await cluster.wait_ready(name)
            await until(functools.partial(count_holds, name), lambda count: count == 1)

    async with cluster, holdfast.connect(cluster.endpoints, ttl=60.0, timeout=60.0) as client:
        await until(lambda: f'"format_level": {GRADUAL_CLEANUP_LEVEL}' in cluster.log("n1"))
        grant = await client.lock("psp", mode="shared").acquire()
        hold = await call("locks/acquire", key="label", ttl_ms=60_000)
        done = {"session": hold["session"], "token": hold["token"], "result": "12 Main Street"}
        await call("locks/complete", **done, retain_ms=5_000)
        for name in cluster.names:
            assert (await call("locks/acquire", **duplicate))["closed"]["result"] == done["result"]
            await wait_for_cleanup()
            await upgrade_during_a_cleanup(name)
        await until(lambda: f'"format_level": {HIGHEST_LEVEL}' in cluster.log("n1"))
        last = await call("locks/acquire", key="psp", mode="shared", ttl_ms=60_000)
        await call("locks/release", session=last["session"], token=last["token"], outcome="unclean")
        assert await count_holds("n1") > 2
        await wait_for_cleanup()

        late = await call("locks/acquire", **duplicate)
        assert (late["code"], late.get("closed")) == ("already_done", None)
        for name in cluster.names:
            async with holdfast.connect(cluster.url(name), timeout=60.0) as reader:
                lock = await reader.read_lock("psp")
            assert [each.token for each in lock.holders] == [grant.token]
            assert lock.previous.token == last["token"]
            assert "replicas_differ" not in cluster.log(name)


class MixedOnSlowDisk(MixedCluster):
    """A cluster with two nodes of this version and one of an older release, in which the syncs of n1 can be delayed."""

    def __init__(self, directory: Path, checkout: Path) -> None:
        super().__init__(directory, checkout, "")
        self.older, self.disk = {"n3"}, slow_disk.SlowDisk(directory / "n1.disk")

    def build_command(self, name: str) -> Sequence[str]:
        return (*(self.disk.launcher if name == "n1" else ()), *super().build_command(name))


@pytest.mark.release
async def test_leader_that_loses_commits_it_had_not_stored_is_no_rollback_to_old_or_new_followers(
    node_processes: None, checkout: Callable[[str], Path], tmp_path: Path
) -> None:
    if (reason := slow_disk.unavailable_reason()) is not None:
        cannot_run("slow_disks", reason)
    cluster = MixedOnSlowDisk(tmp_path, checkout("0.3.0"))
    async with cluster, holdfast.connect(cluster.url("n2"), ttl=60.0, timeout=60.0) as client:
        async with asyncio.timeout(WORKER_SECONDS_MAX), aiohttp.ClientSession() as http:
            route, leader = f"{cluster.url('n2')}/v1/cluster/step-down", None
            while leader != "n1":
                async with http.post(route, json={}) as response:
                    leader = (await response.json(content_type=None)).get("leader")
        cluster.disk.set_delay(0.15)
        grants = [await client.lock(f"held/{number}").acquire() for number in range(20)]
        await cluster.kill("n1")
        cluster.disk.set_delay(0.0)
        await cluster.start("n1")
        async with holdfast.connect(cluster.url("n1"), timeout=60.0) as reader:
            holders = (await reader.read_lock("held/19")).holders
        assert [each.token for each in holders] == [grants[-1].token]
    logs = "".join(cluster.log(name) for name in cluster.names)
    assert ("malformed" in logs, "is refused" in logs) == (False, False)
