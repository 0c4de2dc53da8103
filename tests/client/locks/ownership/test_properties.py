"""Generated programs keep the properties of `properties.py`.

There are two kinds of programs, each with a generator, a model and a run:

* `handle_*`: callers take and release locks in every way, while a writer may wait. No lock is lost.
* `stale_*`: workers lose locks of `acquire_lock` or of one lock object, and go on beside the workers that come after them.

A failure shows the shrunk program, step by step. `--hypothesis-seed=NUMBER` tries other programs, and
`HOLDFAST_TEST_OWNERSHIP_SCALE=10` tries ten times as many.
"""

from __future__ import annotations

import logging
import os
from collections import Counter
from typing import TYPE_CHECKING, Any, Final

import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

from . import handle_programs, stale_programs
from .actors import Host
from .handle_run import HandleRun
from .stage import RealStore, SimulatedStore, Store, open_stage
from .stale_run import StaleRun

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from pathlib import Path

pytestmark = pytest.mark.slow

SCALE: Final = int(os.environ.get("HOLDFAST_TEST_OWNERSHIP_SCALE", "1"))

HANDLE_STATES: Final = {
    Host.THREADS: ["a finite wait for the caller's own acquire"],
    Host.TASKS: [
        "a finite wait for the caller's own acquire",
        "a nested reader passes a waiter, wait_for",
        "a task of its own does not re-enter",
    ],
    Host.BLOCKING_TASKS: [
        "a wait would block the holder's event loop",
        "a re-entry, sync_to_async",
    ],
}
COMMON_HANDLE_STATES: Final = [
    "a nested reader passes a waiter, direct",
    "a first use ends before a nested one",
    "a hold no longer admits its caller's readers",
    "a block admits a reader after the first use",
    "a re-entry, direct",
    "the guard stops a call",
    "a repeated release beside a use of the same hold",
    "a refused caller releases beside a holder",
    "another caller releases",
    "a list of keys is released",
    "a transaction lends all keys",
    "a caller would wait for itself",
    "a waiter is granted",
]
STALE_STATES: Final = [
    *(f"{kind.name}: a lost lock is released" for kind in stale_programs.Kind),
    *(f"{loss.name}, {how}" for loss in stale_programs.Loss for how in ("noticed", "unnoticed")),
    "KEY: a lost lock refuses a call",
    "EXCLUSIVE: a lost lock refuses a call",
    "KEY: a stale worker's release wakes a waiter",
    "EXCLUSIVE: a stale worker's release wakes a waiter",
    "a waiter moves from the store to the client",
    "a checkpoint outlasts a surplus grant",
    "a lost key is taken outside the rule",
    "one key names a lock of several",
    "the guard stops a call",
    "a re-entry",
    "a release ends another caller's use",
]


@pytest.fixture(autouse=True)
def _silence_client(caplog: pytest.LogCaptureFixture) -> None:
    """Keep the warnings of thousands of programs out of the report of one."""
    caplog.set_level(logging.CRITICAL, logger="holdfast")


@pytest.fixture
def address(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path / 'locks.db'}"
    return request.getfixturevalue("redis_url" if request.param == "redis" else "cluster_endpoints")


def play_programs(
    programs: st.SearchStrategy[Any],
    run: type[HandleRun | StaleRun],
    open_store: Callable[[], Store],
    count: int,
) -> Counter[object]:
    """Play `count` programs, and return how often they have reached each state of interest."""
    reached: Counter[object] = Counter()

    @settings(
        max_examples=count * SCALE,
        phases=[Phase.generate, Phase.shrink],
        report_multiple_bugs=False,
        suppress_health_check=list(HealthCheck),
    )
    @given(programs)
    def play(program: Any) -> None:
        with open_stage(open_store(), program.host, reached) as stage:
            run(stage, program).play()

    play()
    return reached


def list_missed(states: Iterable[object], reached: Counter[object]) -> list[object]:
    return [state for state in states if not reached[state]]


def on_every_host(*in_gate: Host) -> pytest.MarkDecorator:
    """Parametrize a test by its host. The gate has only the hosts in `in_gate`."""
    marks = {host: () if host in in_gate else pytest.mark.release for host in Host}
    return pytest.mark.parametrize(
        "host", [pytest.param(host, id=host.name.lower(), marks=marks[host]) for host in Host]
    )


@on_every_host(Host.TASKS)
def test_handle_in_a_generated_program_ends_only_its_own_use(host: Host) -> None:
    reached = play_programs(handle_programs.programs(host), HandleRun, SimulatedStore, 450)
    assert list_missed([*COMMON_HANDLE_STATES, *HANDLE_STATES[host]], reached) == []


@on_every_host(Host.THREADS)
def test_stale_worker_in_a_generated_program_never_acts_as_its_successor(host: Host) -> None:
    reached = play_programs(stale_programs.programs(host), StaleRun, SimulatedStore, 300)
    assert list_missed(STALE_STATES, reached) == []


@pytest.mark.release
@pytest.mark.parametrize(
    "address",
    [
        "sqlite",
        pytest.param("redis", marks=pytest.mark.needs("redis_server")),
        pytest.param("cluster", marks=pytest.mark.needs("node_processes")),
    ],
    indirect=True,
)
@pytest.mark.parametrize("host", Host, ids=lambda host: host.name.lower())
class TestOnRealStore:
    def test_handle_ends_only_its_own_use(self, host: Host, address: str) -> None:
        programs = handle_programs.programs(host)
        reached = play_programs(programs, HandleRun, lambda: RealStore(address), 100)
        assert reached["a nested reader passes a waiter, direct"]
        assert reached["a caller would wait for itself"]

    def test_stale_worker_never_acts_as_its_successor(self, host: Host, address: str) -> None:
        programs = stale_programs.programs(host)
        reached = play_programs(programs, StaleRun, lambda: RealStore(address), 40)
        assert reached["KEY: a lost lock refuses a call"]
