"""Fixtures and settings for all tests, including the servers behind `postgres_url` and `redis_url`.

Rule: neither timing nor earlier tests may influence Hypothesis. Examples therefore have no deadline. Hypothesis also
must not draw constants from the source of loaded modules, because the tests are distributed differently in each run.
Every run tries the same examples, here as in CI. `--hypothesis-seed=NUMBER` tries others.
"""

from __future__ import annotations

import gc
import math
from collections.abc import Generator

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from holdfast.__main__ import GC_THRESHOLD
from holdfast.runtime import private_loop

pytest_plugins = (
    "kit.requirements",
    "kit.tiers",
    "kit.postgres",
    "kit.mysql",
    "kit.redis",
    "kit.cluster",
    "kit.releases",
)

providers._get_local_constants = lambda: providers._local_constants


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Load the settings of Hypothesis, before any plugin that may replace them."""
    settings.register_profile(
        "patient",
        # Hypothesis ignores its seed while it is derandomized.
        derandomize=config.getoption("--hypothesis-seed", default=None) is None,
        database=None,
        print_blob=True,
        deadline=None,
        suppress_health_check=[HealthCheck.too_slow],
    )
    settings.load_profile("patient")


@pytest.fixture
def without_lease_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    """Turn off a SQL store's pause after a data loss, which tests/conformance/faults/test_reclaims.py tests."""
    monkeypatch.setattr("holdfast.stores.sql.rows.pause_rows.find_running_pause", lambda *_: None)


@pytest.fixture
def rare_renewals(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a long TTL keep renewals out of a test that counts or interrupts the requests to a SQL or Redis store."""
    monkeypatch.setattr("holdfast.locks.sessions.session.PACE_TTL_SECONDS_MAX", math.inf)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--general-sql",
        action="store_true",
        help="turn off the SQL stores' fast paths for uncontended keys, and SQLite's wake-ups",
    )
    parser.addoption(
        "--batched-redis",
        action="store_true",
        help="send even a lone acquire or release of the Redis store's event loop in a batch",
    )


@pytest.fixture(autouse=True, scope="session")
def _choose_store_paths(pytestconfig: pytest.Config) -> Generator[None]:
    with pytest.MonkeyPatch.context() as patch:
        if pytestconfig.getoption("--general-sql"):
            patch.setattr(
                "holdfast.stores.sql.first_tries.FirstTries._suits_fast_path", lambda *_: False
            )
            patch.setattr(
                "holdfast.stores.sql.postgresql.fast_attempts.PostgresAttempts.find_step",
                lambda *_: None,
            )
            patch.setattr("holdfast.stores.sql.sqlite.wake_sockets.IS_SUPPORTED", False)
        if pytestconfig.getoption("--batched-redis"):
            patch.setattr("holdfast.stores.redis.store.CALLS_FOR_BATCH_MIN", 1)
        yield


@pytest.fixture(autouse=True)
def _forget_loops_closed_by_hand() -> None:
    """Keep an earlier test that has closed an event loop by hand from moving this test's Redis connections to another thread."""
    private_loop._closes_loops_by_hand = False


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Disable the garbage collector during test collection, and then freeze the collected objects to save CPU time."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.set_threshold(GC_THRESHOLD)
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(
    item: pytest.Item, nextitem: pytest.Item | None
) -> Generator[None, object, object]:
    """Freeze what survives a test file, such as imports and caches. Otherwise each collection late in a run would take seconds."""
    result = yield
    if nextitem is not None and nextitem.path != item.path:
        gc.collect()
        gc.freeze()
    return result
