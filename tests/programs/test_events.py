"""Tests that each usage keeps its promises in each host through each event, and leaves nothing behind.

time 0  the first calls open the connections and start the threads
time 1  the worker counts what it keeps, and turns the garbage collector off
time 2  the event happens to a series of calls; after each the key must become free
time 3  the worker counts again, before and after a collection; if something has grown, it goes back to time 2
time 4  the worker closes its client and exits; the test checks the records, and what the worker has heard
"""

import contextlib
import os
import secrets

import pytest

import holdfast
from kit.cluster import run_in_background

from .cases import CASES, SAMPLE
from .checks import check, check_heard
from .events import EVENTS, work_undisturbed
from .growth import find_growth
from .hosts import HOSTS, POOL_THREADS
from .scene import Scene
from .shop import WAIT, format_key
from .stores import SteadyStore, StoreBehindProxy, ThreeNodes
from .usages import USAGES
from .worker_process import start_worker

SCALE = int(os.environ.get("HOLDFAST_TEST_PROGRAMS_SCALE", "1"))
SERIES_MAX = 10
"""A count may rise in several series before it falls again. After a disruption, the open connections do. So do the grants in the
contexts of cancelled timers, because an event loop drops those only when it has more than a hundred."""
OBSERVER_TIMEOUT = 5
"""The `timeout` of an observer in a loss of quorum, which must outlast it."""


@pytest.fixture(scope="module")
def one_node(new_shared_cluster):
    """Yield the address of a cluster of one node, which costs a third of the CPU time."""
    cluster = new_shared_cluster(nodes=1)
    with run_in_background(cluster):
        yield cluster.endpoints


@pytest.fixture(scope="module")
def three_nodes(new_shared_cluster):
    cluster = new_shared_cluster()
    with run_in_background(cluster) as loop:
        yield ThreeNodes(cluster, loop)


@pytest.fixture
def unopened_store(case, request, tmp_path):
    """Return an asynchronous context manager that yields the store of the case."""
    if case.event == "quorum_loss":
        return contextlib.nullcontext(request.getfixturevalue("three_nodes"))
    if case.store == "sqlite":
        address = f"sqlite:///{tmp_path}/locks.db"
    else:
        address = request.getfixturevalue("redis_url" if case.store == "redis" else "one_node")
    if case.event == "short_outage":
        return StoreBehindProxy(address)
    return contextlib.nullcontext(SteadyStore(address))


def mark_case(case):
    marks = [pytest.mark.slow]
    if case not in SAMPLE:
        marks.append(pytest.mark.release)
    if case.store != "sqlite":
        marks.append(
            pytest.mark.needs("redis_server" if case.store == "redis" else "node_processes")
        )
    return pytest.param(case, marks=marks, id=case.name)


def plan_calls(case):
    """Return the events of the first calls, and those of a series of counted calls."""
    event = EVENTS[case.event]
    first = [work_undisturbed] * POOL_THREADS
    if case.event == "quorum_loss":  # it takes seconds, so most calls of a series are undisturbed
        return first, ([event.play] + [work_undisturbed] * event.repeats) * SCALE
    return [*first, event.play], [event.play] * event.repeats * SCALE


async def play_calls(scene, plays):
    for play in plays:
        await play(scene)
        await scene.check_key()


async def measure_growth(scene, plays):
    """Play the calls, and return the resources that grow before a collection, and the objects that grow despite it."""
    worker = scene.worker
    objects = await worker.count("objects")
    resources = await worker.count("resources")
    await play_calls(scene, plays)
    grown_resources = find_growth(resources, await worker.count("resources"), len(plays))
    grown_objects = find_growth(objects, await worker.count("objects"), len(plays))
    return grown_resources, grown_objects


async def check_growth(scene, plays):
    """Fail if something grows in every series of calls. A late import or a new connection shows in only one."""
    scene.worker.send("disable_collector")
    resources, objects = await measure_growth(scene, plays)
    for _ in range(SERIES_MAX - 1):
        if not resources and not objects:
            return
        next_resources, next_objects = await measure_growth(scene, plays)
        resources = {name: next_resources[name] for name in resources if name in next_resources}
        objects = {name: next_objects[name] for name in objects if name in next_objects}
    details = f"in the last {len(plays)} calls: {resources | objects}"
    check(not resources, f"{' and '.join(resources)} grow while the collector is off", details)
    check(not objects, "objects grow despite the collector", details)


@pytest.mark.timeout(300 * SCALE)
@pytest.mark.parametrize("case", [mark_case(case) for case in CASES])
async def test_program_keeps_its_promises_and_leaves_nothing_behind(case, unopened_store):
    usage, host, event = USAGES[case.usage], HOSTS[case.host], EVENTS[case.event]
    order = secrets.token_hex(6)
    options = {"order": order, "wait": event.wait}
    if (case.usage, case.event) == ("observer", "quorum_loss"):
        options["timeout"] = OBSERVER_TIMEOUT
    first_calls, counted_calls = plan_calls(case)
    async with (
        unopened_store as store,
        holdfast.connect(store.address, ttl=WAIT, timeout=WAIT) as operator,
        start_worker(case.usage, case.host, address=store.worker_address, **options) as worker,
    ):
        scene = Scene(usage, worker, operator, store, format_key(order))
        await play_calls(scene, first_calls)
        await check_growth(scene, counted_calls)
        await worker.finish()
        await scene.check_records()
    check_heard(worker.heard, allowed=host.allowed + event.allowed)
