"""Tests that clients which reach a majority make progress during a fault, and that the checker reports those that do not."""

from __future__ import annotations

import asyncio
import re
from dataclasses import replace
from typing import Any

import pytest

from holdfast.api.asynchronous import AsyncClient
from holdfast.stores.connection.endpoints import Endpoints
from holdfast.table.event_log import EventLog, EventRecord
from holdfast_coordinator.http.stream.watchers import WatcherRegistry
from holdfast_jepsen.mutation.scoreboard.mutants import BY_NAME
from holdfast_jepsen.mutation.scoreboard.watch_mutants import WATCH_MUTANTS
from holdfast_jepsen.nemesis.schedule import Fault
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.sim.checker import progress as checker
from holdfast_jepsen.sim.checker.progress import PREFIX
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.reach import progress
from holdfast_jepsen.sim.run import RunResult, run
from holdfast_jepsen.units import SECOND

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def isolate(node: int, at: int, seconds: int) -> Fault:
    draw = next(each for each in range(100) if Rng(each).choice(range(3)) == node)
    return Fault(at * SECOND, "isolate", seconds * SECOND, draw)


def run_faults(*faults: Fault, pace: int = 20) -> RunResult:
    """Run the scenario's small cluster under `faults` alone."""
    run_options = replace(
        progress.SCENARIOS[progress.CUT_OFF_WATCHES],
        scenario="",
        pace=pace,
        plan=faults,
        parameters=lambda drawn, _: replace(drawn, clients=1),
    )
    end = max(each.at + each.duration for each in faults)
    return run(1, run_options=run_options, fault_seconds=end / SECOND - 2)


def test_clients_get_events_answers_and_free_keys_while_a_node_is_cut_off_or_frozen() -> None:
    result = run(1, run_options=RunOptions(scenario=progress.CUT_OFF_WATCHES))
    assert result.verdict == "valid", result.reasons
    assert all(result.situations[probe.situation] for probe in progress.PROBES)


@pytest.mark.release
@pytest.mark.parametrize("mutant", [each.name for each in WATCH_MUTANTS])
def test_watch_that_stays_on_a_faulty_node_is_reported_during_the_fault(mutant: str) -> None:
    result = run(1, run_options=BY_NAME[mutant].run_options())
    assert result.verdict == "invalid"
    assert re.search("has lacked the event .* reached the majority", result.reasons[0])


@pytest.mark.release
def test_client_that_stays_on_a_cut_off_node_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Endpoints, "next_after", lambda _, endpoint: endpoint)
    result = run_faults(*(isolate(node, 3 + 9 * node, 8) for node in range(3)))
    assert re.search("has waited for (a free key|an answer) since", result.reasons[0])


@pytest.mark.release
def test_release_without_an_answer_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(AsyncClient, "release_lock", lambda *_: asyncio.Event().wait())
    assert "has waited for an answer since" in run_faults(isolate(0, 3, 8)).reasons[0]


@pytest.mark.release
def test_nothing_is_demanded_without_a_majority() -> None:
    result = run_faults(isolate(0, 3, 18), isolate(1, 3, 18), pace=1)
    assert not [each for each in result.reasons if not each.startswith("only ")]
    assert not any(result.situations[probe.situation] for probe in progress.PROBES)


@pytest.mark.release
def test_watch_that_never_gets_its_last_event_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    read = WatcherRegistry.read_events_after

    async def hide_second_release(registry: WatcherRegistry, after: int) -> list[EventRecord]:
        return [
            each._replace(keys=("other",))
            if (each.kind, each.keys) == ("ended", (f"{PREFIX}2",))
            else each
            for each in await read(registry, after)
        ]

    monkeypatch.setattr(checker, "PROGRESS_WITHIN", 100 * SECOND)  # only the end of the run judges
    monkeypatch.setattr(WatcherRegistry, "read_events_after", hide_second_release)
    result = run_faults(Fault(3 * SECOND, "hand-over", SECOND, 0), pace=1)
    assert f"never got the event 'ended' of {PREFIX}2" in result.reasons[0]


@pytest.mark.release
def test_event_log_that_withholds_the_last_release_of_a_run_is_reported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    fault, append = isolate(0, 3, 1), EventLog.append
    operations = run_faults(fault).history.operations
    last = [each.token for each in operations if each.kind == "release"][-1]

    def omit_last_release(log: EventLog, record: Any, keys: int) -> None:
        if (record[0], record[3]) != ("ended", last):
            append(log, record, keys)

    monkeypatch.setattr(EventLog, "append", omit_last_release)
    assert run_faults(fault).reasons == [f"token {last} was released, and watchers were not told"]
