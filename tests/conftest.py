"""What every folder of tests may use: the servers that tests bring by themselves (`postgres_url`, `redis_url`).

Rule: neither time nor the tests before decide what Hypothesis does. An example may take as long as it takes. Hypothesis would also
draw constants from the source of every module that is loaded: other ones in each run, since the tests are shared out as it comes.
"""

from __future__ import annotations

import gc
from collections.abc import Generator

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from holdfast.__main__ import GC_THRESHOLD

pytest_plugins = (
    "kit.requirements",
    "kit.tiers",
    "kit.postgres",
    "kit.mysql",
    "kit.redis",
    "kit.cluster",
)

settings.register_profile("patient", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("patient")
providers._get_local_constants = lambda: providers._local_constants


@pytest.fixture
def without_lease_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a SQL store grant at once after a loss of data. tests/conformance/test_lost_leases.py has the pause."""
    monkeypatch.setattr("holdfast.stores.sql.calls.lost_leases._find_pause_left", lambda *_: 0)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector from visiting all modules and test items again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.set_threshold(GC_THRESHOLD)
        gc.enable()
