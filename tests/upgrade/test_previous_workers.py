"""Tests that a real worker of the previous release and one of this tree exclude each other, on every store.

Each store is created once by either release. For a cluster, that means that its node runs that release.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from previous_release import PREVIOUS
from worker_program import PATIENCE_SECONDS, PERMITS

from kit.waiting import until

ROOT = Path(__file__).parents[2]
SERVERS = ("postgres", "mysql", "mariadb", "redis")
NODES = pytest.mark.needs("node_processes")
STORES = (
    "sqlite",
    *(pytest.param(each, marks=pytest.mark.needs(f"{each}_server")) for each in SERVERS),
    pytest.param("cluster", marks=NODES),
)
ROUNDS = 15
REFUSAL_SECONDS = 1.0
"""The timeout of a worker of the previous release that is refused, and retries until then."""


@contextlib.asynccontextmanager
async def run_worker(name, source, address):
    """Yield a function that calls a method of `worker_program.py`, which runs on the Holdfast in `source`."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, Path(__file__).with_name("worker_program.py"), name),
        env=os.environ | {"PYTHONPATH": str(source / "client")},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )

    async def call(*command):
        process.stdin.write(json.dumps(command).encode() + b"\n")
        line = await asyncio.wait_for(process.stdout.readline(), PATIENCE_SECONDS)
        assert line, f"the worker {name} has ended"
        return json.loads(line)

    try:
        assert Path(await call("connect", address)).is_relative_to(source)
        yield call
        await call("close")
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate(b"")


@pytest.fixture
def sources(creator, checkout):
    """Return the source of each release by its name, beginning with the release that creates the store."""
    both = {"previous": checkout, "current": ROOT}
    return {creator: both[creator]} | both


@pytest.fixture
async def address(store, sources, creator, request, tmp_path):
    if store == "cluster":
        cluster = request.getfixturevalue("new_prefixed_cluster")(nodes=1)
        source = sources[creator]
        cluster.prefixes["n1"] = ("env", f"PYTHONPATH={source}/client:{source}/coordinator")
        async with cluster:
            yield cluster.endpoints
    elif store == "sqlite":
        yield f"sqlite:///{tmp_path / 'locks.db'}"
    else:
        yield request.getfixturevalue(f"{store}_url")


@pytest.fixture
async def workers(sources, address):
    """Yield both workers. The first has used the store before the second starts."""
    async with contextlib.AsyncExitStack() as stack:
        started = []
        for name, source in sources.items():
            started.append(await stack.enter_async_context(run_worker(name, source, address)))
            assert await started[-1]("acquire", "exclusive", f"start/{name}")
        yield started


@pytest.mark.sampled("store", "creator")
@pytest.mark.parametrize("creator", ["previous", "current"])
@pytest.mark.parametrize("store", STORES)
async def test_workers_of_both_releases_exclude_each_other(store, workers, tmp_path):
    """One test has all checks of a store, because starting the processes takes most of the time."""
    for number, (one, other) in enumerate(itertools.permutations(workers)):
        await check_locks_and_readers(one, other, f"lock/{number}")
        await check_permits(one, other, f"permits/{number}")
        if store != "redis":  # it stores no records
            await check_finished_work_is_not_repeated(one, other, f"order-{number}")
    await check_contention(workers, ["exclusive", "exclusive", "shared"], tmp_path / "locks")
    await check_contention(workers, ["permit"] * PERMITS, tmp_path / "permits")
    if store != "redis":
        await check_simultaneous_deliveries(workers)


@pytest.mark.parametrize(
    ("store", "creator", "of_previous", "of_current"),
    [
        ("sqlite", "previous", "sent", "RecordsLost"),
        pytest.param("cluster", "current", "ClusterReplaced", "RecordsLost", marks=NODES),
        pytest.param("cluster", "previous", "sent", "sent", marks=NODES),
    ],
)
async def test_period_of_this_tree_refuses_wherever_its_rules_run(
    store, sources, workers, of_previous, of_current
):
    by_name = dict(zip(sources, workers, strict=True))
    previous, current = by_name["previous"], by_name["current"]
    await current("start_verification")
    assert await previous("list_periods") == await current("list_periods") == ["operator"]
    assert await previous("send_mail", "o-1") == of_previous
    assert await current("send_mail", "o-2") == of_current
    await previous("end_verification")
    await check_finished_work_is_not_repeated(current, previous, "after the period")


@pytest.mark.parametrize(("store", "creator"), [pytest.param("cluster", "current", marks=NODES)])
async def test_sealed_cluster_refuses_the_previous_release_with_an_error_that_it_requeues(
    store, workers
):
    current, previous = workers
    await previous("deliver", ["done"])
    waiter = asyncio.create_task(
        previous("report_refusal", "acquire", "exclusive", "start/current", PATIENCE_SECONDS)
    )
    await until(lambda: current("count_waiters", "start/current"))

    assert await current("seal", "postgresql://db/locks") is None

    calls = [("acquire", kind, "free") for kind in ("exclusive", "shared", "permit")]
    calls += [("deliver", [order]) for order in ("done", "new")]
    for name, text in [await waiter, *[await previous("report_refusal", *it) for it in calls]]:
        assert (name, "have moved to postgresql://db/locks" in text) == ("ClusterReplaced", True)
    await previous("release", "start/previous")


@pytest.mark.parametrize(("store", "creator"), [pytest.param("cluster", "previous", marks=NODES)])
@pytest.mark.release
async def test_node_of_the_previous_release_is_not_sealed_and_the_error_says_to_upgrade(
    store, workers
):
    _, current = workers
    assert "upgrade every node" in await current("seal", "postgresql://db/locks")


@pytest.mark.parametrize(("store", "creator"), [("sqlite", "previous")])
async def test_period_that_the_previous_release_has_begun_never_refuses(store, workers):
    previous, current = workers
    await previous("start_verification")
    assert await current("send_mail", "o-1") == "sent"


@NODES
@pytest.mark.parametrize("release", ["previous", "current"])
async def test_worker_of_this_tree_waits_and_pays_on_a_node_of_the_previous_level(
    new_prefixed_cluster, checkout, release
):
    """At that level a node refuses `confirms`, so the worker must not send it."""
    cluster = new_prefixed_cluster(nodes=1, settings=f"format_level_max: {PREVIOUS.level}")
    source = checkout if release == "previous" else ROOT
    cluster.prefixes["n1"] = ("env", f"PYTHONPATH={source}/client:{source}/coordinator")
    async with (
        cluster,
        run_worker("current", ROOT, cluster.endpoints) as worker,
        run_worker("previous", checkout, cluster.endpoints) as other,
    ):
        await worker("start_verification")
        assert await other("acquire", "exclusive", "mailer")
        waiting = asyncio.ensure_future(worker("send_mail", "o-1"))
        await until(lambda: other("count_waiters", "mailer"))
        await other("release", "mailer")
        assert await waiting == "sent"
        await check_finished_work_is_not_repeated(worker, other, "o-1")


@pytest.mark.parametrize("creator", ["previous"])
@pytest.mark.parametrize(
    "store",
    [
        *STORES[:2],
        *(
            pytest.param(each, marks=[pytest.mark.needs(f"{each}_server"), pytest.mark.release])
            for each in ("mysql", "mariadb")
        ),
    ],
)
async def test_sealed_sql_store_grants_nothing_to_workers_of_the_previous_release(
    store, workers, checkout, address
):
    previous, current = workers
    target = "postgresql://db/100%-new"
    paid = await previous("deliver", ["paid"])
    periods = await previous("list_periods")
    calls = [["acquire", kind, kind] for kind in ("exclusive", "shared", "permit")]
    calls += [["deliver", [order], 0] for order in ("paid", "new")]

    async def is_told_of_the_target(worker):
        errors = await worker("describe_failures", *calls)
        assert None not in errors
        return all(target in each for each in errors)  # a slow try may only have timed out

    waiting = asyncio.ensure_future(
        previous("describe_failures", ["acquire", "exclusive", "start/current", PATIENCE_SECONDS])
    )
    await until(lambda: current("count_waiters", "start/current"))

    async with run_worker("forgotten", checkout, address) as forgotten:
        await forgotten("connect", address, REFUSAL_SECONDS)
        await until(
            lambda: forgotten("describe_failures", ["deliver", ["paid"]]), lambda it: not any(it)
        )

        assert await current("seal", target) is None

        assert target in (await waiting)[0]
        await until(lambda: is_told_of_the_target(forgotten))
        await forgotten("close")
        await forgotten("connect", address, REFUSAL_SECONDS)  # as after a restart
        await until(lambda: is_told_of_the_target(forgotten))
    await previous("release", "start/previous")
    await current("unseal")
    assert await previous("acquire", "exclusive", "start/previous")
    assert await previous("deliver", ["paid"]) == {"results": paid["results"], "effects": []}
    assert len((await previous("deliver", ["new"]))["effects"]) == 3
    assert await previous("list_periods") == periods


async def hand_over(holder, waiter, kind, key):
    """Let `waiter` queue for `key`, let `holder` release it, and return the waiter's token."""
    waiting = asyncio.ensure_future(waiter("acquire", kind, key, PATIENCE_SECONDS))
    await until(lambda: holder("count_waiters", key))
    await holder("release", key)
    return await waiting


async def check_locks_and_readers(one, other, key):
    writer = await one("acquire", "exclusive", key)
    assert await other("acquire", "exclusive", key) is None
    assert await other("acquire", "shared", key) is None
    first_reader = await hand_over(one, other, "shared", key)
    assert await one("acquire", "exclusive", key) is None
    second_reader = await one("acquire", "shared", key)
    await other("release", key)
    assert await other("acquire", "exclusive", key) is None
    next_writer = await hand_over(one, other, "exclusive", key)
    assert writer < first_reader < second_reader < next_writer


async def check_permits(one, other, key):
    tokens = [await one("acquire", "permit", key) for _ in range(PERMITS)]
    assert await other("acquire", "permit", key) is None
    tokens.append(await hand_over(one, other, "permit", key))
    assert await one("acquire", "permit", key) is None
    assert tokens == sorted(set(tokens))


async def check_finished_work_is_not_repeated(one, other, order):
    first = await one("deliver", [order])
    assert first["effects"] == [f"printed {order}", f"charged {order}", f"booked {order}"]
    assert await other("deliver", [order]) == {"results": first["results"], "effects": []}


async def check_simultaneous_deliveries(workers):
    orders = [f"race-{number}" for number in range(ROUNDS)]
    one, other = await asyncio.gather(*(each("deliver", orders) for each in workers))
    assert one["results"] == other["results"]
    expected = [f"{verb} {order}" for verb in ("printed", "charged", "booked") for order in orders]
    assert sorted(one["effects"] + other["effects"]) == sorted(expected)


async def check_contention(workers, kinds, journal):
    """Let both workers take one key again and again. The order of the lines in `journal` shows who held it at the same time."""
    key = f"contended/{journal.name}"
    await asyncio.gather(*(each("contend", kinds, key, ROUNDS, str(journal)) for each in workers))
    holders, highest_fence, entered = {}, 0, []
    for event, worker, kind, token, fence in map(json.loads, journal.read_text().splitlines()):
        if event == "leave":
            del holders[token]
            continue
        holders[token] = kind
        entered.append(worker)
        if "exclusive" in holders.values():
            assert len(holders) == 1, holders
            assert fence > highest_fence
        if kind == "permit":
            assert len(holders) <= PERMITS, holders
        else:
            assert fence >= highest_fence
            highest_fence = fence
    assert len(entered) == len(workers) * len(kinds) * ROUNDS
    assert len(list(itertools.groupby(entered))) > len(workers), "the workers did not contend"
