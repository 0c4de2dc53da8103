"""How fast the simulator is: virtual hours for each hour of one core.

    python bench/in_process/simulator.py [--seeds 6] [--pace 20]

Figures are of CPU time, so that other work on the machine hardly changes them. A run that finds a violation ends the
program, because that run may have stopped early.
"""

from __future__ import annotations

import argparse
import time

from holdfast_jepsen.sim import run as runs
from holdfast_jepsen.sim.pace import STRETCH
from holdfast_jepsen.workload.catalog import BASIC_WORKLOADS

KINDS = ("kill", "kill-leader", "pause", "pause-client", "isolate", "isolate-leader", "halves", "one-way",
         "slow-links", "reset", "supersede", "hand-over")  # fmt: skip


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


def measured(workload: str, seed: int, pace: int) -> tuple[runs.RunResult, float]:
    """The outcome, and the CPU seconds. Raises SystemExit if the run broke a promise, or broke off."""
    run_options = runs.RunOptions(size=3, workload=workload, kinds=KINDS, pace=pace)
    began = time.process_time()
    outcome = runs.run(seed, run_options=run_options)
    took = time.process_time() - began
    if outcome.verdict == "invalid":
        raise SystemExit(f"{workload}, seed {seed}: {'; '.join(outcome.reasons)}")
    return outcome, took


if __name__ == "__main__":
    main()
