"""Fixtures that run the conformance tests on every store, and the table of results that is printed at the end.

Rule: a test speaks to a store only through the client, or through the client's transport where a call has to be
repeated or left unfinished. Each test has its own keys, so stores that the whole run shares need not be emptied.
"""

from __future__ import annotations

import asyncio
import re
import secrets
from typing import TYPE_CHECKING, Any

import pytest

import holdfast
from holdfast.stores.address import capabilities_of
from kit.cluster import ClusterFactory, run_in_background
from kit.raw import Raw
from kit.waiting import until

from .shop import Shop
from .sites import STYLES, Site

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
    from pathlib import Path

    from holdfast.stores.capabilities import Capabilities

STORES = (
    "memory",
    "sqlite",
    "postgres",
    "mysql",
    "mariadb",
    "redis",
    "sharded",
    "valkey",
    "cluster",
    "plain",
)
"""`cluster` is asked over the stream, as by default; `plain` is the same cluster, asked by a request for each call.
`sharded` is a Redis Cluster of three nodes."""
NETWORKED = ("postgres", "mysql", "mariadb", "redis", "cluster", "plain")
CLUSTERS = ("cluster", "plain")
NEEDS = {
    **{each: f"{each}_server" for each in ("postgres", "mysql", "mariadb", "redis", "valkey")},
    "sharded": "redis_server",
    **dict.fromkeys(CLUSTERS, "node_processes"),
}
COLUMNS = (*STORES, "testing")
"""A module or a class may name its own `STORES`. `testing` is `holdfast.testing`, which has no address."""
WHOLE = ("memory", *CLUSTERS)
"""Those that run the lock table itself, and so have all of it."""
STYLES_BY_STORE = {"mysql": ("blocking",), "mariadb": ("async",)}
"""The two servers run the same code of the client, so they share the two styles of calling it."""
VARIANTS = {"mariadb": "mysql", "sharded": "redis", "valkey": "redis", "plain": "cluster"}
"""Each of these stores shares nearly all code with another, which stands for it in the gate."""
TESTS_FOR_ALL_VARIANTS = (
    "test_exclusive_lock_has_one_holder_under_contention",
    "test_later_grant_has_a_higher_fencing_token_whatever_its_key_or_client",
    "test_waiters_are_granted_in_the_order_of_their_arrival",
    "test_expired_holder_loses_lock_and_successor_sees_expiry",
    "test_multi_key_acquire_is_all_or_nothing",
    "test_locks_are_listed_by_key_in_pages",
)
"""The tests of `test_locks.py` that the gate runs on the variants too."""
NOT_INSTALLED_FOR_GATE = ("valkey",)
KEEPING_RECORDS = ("memory", "sqlite", "postgres", "mysql", "mariadb", "cluster", "plain")
"""Those that have `once`."""
SECOND_STYLES = {("postgres", "blocking"), ("cluster", "async")}
"""The pairs of a server and a style that the gate leaves out, because it has the same style on another server."""
SAMPLED = ("postgres", "mysql", "cluster")
"""The servers that share the cases of a test in the gate, if memory and SQLite run all of them under the same rules.
A module without memory can ask for that with `IS_SAMPLED`."""
PATIENCE_SECONDS = 20.0
TTL_SECONDS = 1.0
"""The shortest that there is: whoever waits for a lease to end waits for so long."""


@pytest.hookimpl(tryfirst=True)
def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Parametrize tests by store and style.

    Without `tryfirst`, the order of the parameters in a test id would depend on when pytest loads this file.
    """
    if "store" not in metafunc.fixturenames:
        return
    names = NETWORKED if "proxied" in metafunc.fixturenames else STORES
    names = WHOLE if "whole_table" in metafunc.fixturenames else names
    names = getattr(metafunc.cls or metafunc.module, "STORES", names)
    is_sampled = getattr(metafunc.module, "IS_SAMPLED", {"memory", "sqlite"} <= set(names))

    def build_marks(store: str, style: str | None = None) -> list[pytest.MarkDecorator]:
        marks = [pytest.mark.needs(NEEDS[store])] if store in NEEDS else []
        has_stand_in = VARIANTS.get(store) in names
        is_spare = has_stand_in and metafunc.definition.name not in TESTS_FOR_ALL_VARIANTS
        if is_spare or store in NOT_INSTALLED_FOR_GATE or (store, style) in SECOND_STYLES:
            marks.append(pytest.mark.release)
        elif store in SAMPLED and is_sampled:
            marks.append(pytest.mark.sampled("store", "style"))
        return marks

    if "style" not in metafunc.fixturenames:
        metafunc.parametrize(
            "store",
            [pytest.param(each, marks=build_marks(each)) for each in names],
            scope="function",
        )
        return
    pairs = [(each, style) for each in names for style in STYLES_BY_STORE.get(each, STYLES)]
    metafunc.parametrize(
        ("store", "style"),
        [pytest.param(*each, marks=build_marks(*each)) for each in pairs],
        scope="function",
    )


@pytest.fixture(scope="package")
def cluster_endpoints(new_shared_cluster: ClusterFactory) -> Iterator[str]:
    """Run one cluster for all modules of this folder, and yield its endpoints."""
    cluster = new_shared_cluster()
    with run_in_background(cluster):
        yield cluster.endpoints


@pytest.fixture
def address(store: str, request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """Return the address of the store under test, as passed to `holdfast.connect`."""
    if store == "testing":
        return ""
    if store == "memory":
        return f"memory://{secrets.token_hex(4)}"
    if store == "sqlite":
        return f"sqlite:///{tmp_path / 'locks.db'}"
    name = "cluster_endpoints" if store in CLUSTERS else f"{store}_url"
    found: str = request.getfixturevalue(name)
    return found


@pytest.fixture
def whole_table(store: str) -> str:
    """Restrict a test to the stores that run the lock table itself."""
    return store


@pytest.fixture
def promised(address: str) -> Capabilities:
    return capabilities_of(address)


@pytest.fixture
def key() -> str:
    """Return a random key that no other test uses."""
    return f"conformance/{secrets.token_hex(6)}"


@pytest.fixture
async def clients(address: str, store: str) -> AsyncIterator[Callable[..., holdfast.AsyncClient]]:
    """Yield a function that creates a client of the store under test. All clients are closed after the test."""
    made: list[holdfast.AsyncClient] = []

    def client(where: str = address, **settings: Any) -> holdfast.AsyncClient:
        usual = {"timeout": PATIENCE_SECONDS, "stream": store != "plain"}
        made.append(holdfast.connect(where, **usual | settings))
        return made[-1]

    yield client
    await asyncio.gather(*(each.aclose() for each in made))


@pytest.fixture
async def site(store: str, address: str) -> AsyncIterator[Site]:
    async with Site(store, address) as made:
        yield made


@pytest.fixture
def shop(caplog: pytest.LogCaptureFixture, without_lease_pause: None) -> Iterator[Shop]:
    with Shop(caplog) as made:
        yield made


@pytest.fixture
def raw(clients: Callable[..., holdfast.AsyncClient]) -> Raw:
    return Raw(clients())


@pytest.fixture
def queue_is(clients: Callable[..., holdfast.AsyncClient]) -> Callable[[str, int], Awaitable[None]]:
    """Return an async function `queue_is(key, n)` that waits until the key has `n` waiters."""
    looker: list[holdfast.AsyncClient] = []

    async def wait(key: str, length: int) -> None:
        if not looker:
            looker.append(clients())

        async def is_so() -> bool:
            return (await looker[0].read_lock(key)).queue_length == length

        await until(is_so)

    return wait


@pytest.fixture
def is_free(clients: Callable[..., holdfast.AsyncClient]) -> Callable[[str], Awaitable[None]]:
    """Return an async function `is_free(key)` that waits until the key has no holder and no waiter."""
    looker: list[holdfast.AsyncClient] = []

    async def wait(key: str) -> None:
        if not looker:
            looker.append(clients())

        async def is_so() -> bool:
            lock = await looker[0].read_lock(key)
            return not lock.holders and not lock.queue_length

        await until(is_so)

    return wait


# -- the table

_NAME = re.compile(
    rf"tests/conformance/.*::(?P<test>[^\[]+)\[(?:\w+-)*?(?P<store>{'|'.join(COLUMNS)})\b"
)
_outcomes: dict[str, dict[str, str]] = {}


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    match = _NAME.search(report.nodeid)
    if match is None or (report.when != "call" and report.passed):
        return
    row = _outcomes.setdefault(match["test"], {})
    word = {"passed": "pass", "failed": "FAIL", "skipped": "not run"}[report.outcome]
    if row.get(match["store"]) != "FAIL":
        row[match["store"]] = word


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    if not _outcomes:
        return
    terminalreporter.section("conformance, store by store")
    width = max(map(len, _outcomes)) - len("test_")
    head = "".join(f"{each:>10}" for each in COLUMNS)
    terminalreporter.write_line(f"{'':{width}}{head}")
    for test, row in _outcomes.items():
        cells = "".join(f"{row.get(each, '-'):>10}" for each in COLUMNS)
        name = test.removeprefix("test_").replace("_", " ")
        terminalreporter.write_line(f"{name:{width}}{cells}")
    terminalreporter.write_line("-: the test does not apply to this store, or was not selected")
