"""How fast the simulator is: virtual hours for each hour of one core.

    python bench/in_process/simulator.py [--seeds 6] [--pace 20]

Figures are of CPU time, so that other work on the machine hardly changes them. A part's cost is what the same seeds
take less without it: the faults are such as need no volatile disk, or the run without it would be another one. A run that found
something wrong ends the program: it was not a whole one.
"""

from __future__ import annotations

import argparse
import contextlib
import time
from typing import TYPE_CHECKING, Any
from unittest import mock

from holdfast_jepsen.checker.reference_model import ReferenceModelChecker
from holdfast_jepsen.doubles.memory_disk import MemoryDisk
from holdfast_jepsen.sim import run as runs
from holdfast_jepsen.sim.checker.raft_invariants import RaftInvariants
from holdfast_jepsen.sim.node.observed_host import ObservedHost
from holdfast_jepsen.sim.node.observed_journal import ObservedJournal
from holdfast_jepsen.sim.pace import STRETCH
from holdfast_jepsen.sim.workload.reader import Reader
from holdfast_jepsen.workload.catalog import BASIC_WORKLOADS

if TYPE_CHECKING:
    from collections.abc import Iterator

KINDS = ("kill", "kill-leader", "pause", "pause-client", "isolate", "isolate-leader", "halves", "one-way",
         "slow-links", "reset", "supersede", "hand-over")  # fmt: skip
ROUNDS = 3
"""Where parts are compared, each figure is the smallest of so many: what disturbs only ever adds."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=6, help="of each workload")
    parser.add_argument(
        "--pace", type=int, default=STRETCH, help="1: the product's periods as shipped"
    )
    options = parser.parse_args()
    speed(options.seeds, options.pace)


def speed(seeds: int, pace: int) -> None:
    print(f"three nodes, faults on, pace {pace}, {seeds} seeds of each workload")
    print(
        f"{'workload':14}{'virtual h/core h':>17}{'us/event':>10}{'events/s':>10}{'ops':>7}{'faults':>8}"
    )
    virtual = cpu = 0.0
    for name in BASIC_WORKLOADS:
        results = [measured(name, seed, pace) for seed in range(seeds)]
        outcomes, seconds = [each for each, _ in results], sum(each for _, each in results)
        hours = sum(each.virtual_seconds for each in outcomes)
        events = sum(each.events for each in outcomes)
        operations = sum(len(each.history.operations) for each in outcomes)
        fired = sum(sum(each.fired.values()) for each in outcomes)
        virtual, cpu = virtual + hours, cpu + seconds
        print(f"{name:14}{hours / seconds:17.0f}{seconds / events * 1e6:10.1f}{events / hours:10.1f}{operations:7}{fired:8}",
              flush=True)  # fmt: skip
    print(f"{'all':14}{virtual / cpu:17.0f}")
    parts(seeds, pace)


def parts(seeds: int, pace: int) -> None:
    """What each part costs. Every seed runs with and without each in turn, so that all meet the same machine."""
    arounds = {
        "everything": contextlib.nullcontext,
        "checkers": without_checkers,
        "invariants": without_invariants,
        "a disk that can lose": without_volatility,
    }
    seconds = dict.fromkeys(arounds, 0.0)
    for seed in range(seeds):
        best = dict.fromkeys(arounds, float("inf"))
        for _ in range(ROUNDS):
            for name, around in arounds.items():
                with around():
                    best[name] = min(best[name], measured("hot-key", seed, pace)[1])
        for name, each in best.items():
            seconds[name] += each
    for name in list(arounds)[1:]:
        part = 1 - seconds[name] / seconds["everything"]
        print(f"hot-key without {name}: {100 * part:.1f} % less CPU time")


def measured(workload: str, seed: int, pace: int) -> tuple[runs.RunResult, float]:
    """The outcome, and the CPU seconds. Raises SystemExit if the run broke a promise, or broke off."""
    run_options = runs.RunOptions(size=3, workload=workload, kinds=KINDS, pace=pace)
    began = time.process_time()
    # The invariants tell readers of an election: without them these would not read, and the run would be another one.
    with mock.patch.object(Reader, "on_elected", does_nothing):
        outcome = runs.run(seed, run_options=run_options)
    took = time.process_time() - began
    if outcome.verdict == "invalid":
        raise SystemExit(f"{workload}, seed {seed}: {'; '.join(outcome.reasons)}")
    return outcome, took


def finds_nothing(*_: Any) -> list[Any]:
    return []


def does_nothing(*_: Any, **__: Any) -> None: ...


@contextlib.contextmanager
def without_checkers() -> Iterator[None]:
    with (
        mock.patch.object(runs.linearizability, "check", finds_nothing),
        mock.patch.object(runs.ordering, "check_token_order", finds_nothing),
        mock.patch.object(runs.ordering, "check_mutual_exclusion", finds_nothing),
        mock.patch.object(runs.ordering, "check_queue_order", finds_nothing),
        mock.patch.object(runs.ordering, "check_refusals_had_no_effect", finds_nothing),
        mock.patch.object(runs.ordering, "check_session_lifetimes", finds_nothing),
        mock.patch.object(runs.watches, "check", finds_nothing),
    ):
        yield


@contextlib.contextmanager
def without_invariants() -> Iterator[None]:
    def apply(host: ObservedHost, index: int, term: int, payload: bytes) -> bool:
        return host._node.apply(index, term, payload)

    with (
        mock.patch.object(RaftInvariants, "after_event", does_nothing),
        mock.patch.object(RaftInvariants, "on_send", does_nothing),
        mock.patch.object(RaftInvariants, "on_append", does_nothing),
        mock.patch.object(RaftInvariants, "on_truncate", does_nothing),
        mock.patch.object(RaftInvariants, "after_start", does_nothing),
        mock.patch.object(ObservedJournal, "_check_durable", does_nothing),
        mock.patch.object(ObservedHost, "apply", apply),
        mock.patch.object(ReferenceModelChecker, "check_entry", finds_nothing),
    ):
        yield


@contextlib.contextmanager
def without_volatility() -> Iterator[None]:
    """Whatever is written is safe at once, and kept once."""

    def do(disk: MemoryDisk, effect: Any) -> None:
        disk._seen.apply_change(effect)

    with (
        mock.patch.object(MemoryDisk, "apply_unsynced_change", do),
        mock.patch.object(MemoryDisk, "persist_or_drop_changes", does_nothing),
    ):
        yield


if __name__ == "__main__":
    main()
