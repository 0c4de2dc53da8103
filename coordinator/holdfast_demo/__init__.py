"""A payment demo that injects faults into `payment` handlers and reconciles the ledger with the provider's records.

`run_demo` is the only entry point. It leaves no process running, and its exit code is the verdict.

    handler, unsafe_handler             the handlers with `payment`, and without
    provider, provider_*                the simulated payment provider, its process and its client
    books                               the ledger, and the plain table of `without_fence`
    messages, sample, message_queue     the message file and the at-least-once queue
    worker, worker_process, link        a worker process and its connection to the director
    faults, injection                   when handlers fail and messages are lost, and how
    runner, director                    start the processes and cause the faults
    follow_up                           queues webhooks and reconcile, and finds the end of the run
    state, display                      the state of the run and its live display
    reconciliation, summary, report     compare the books, decide the verdict, print it
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path

__all__ = ["run_demo"]


def run_demo(
    messages: Path | None,
    workers: int = 8,
    without_fence: bool = False,
    json_output: bool = False,
    seed: int | None = None,
    ui: bool = False,
    without_once: bool = False,
    without_reconciler: bool = False,
) -> int:
    """Run the demo and return its exit code.

    Args:
        messages: A JSON Lines or CSV file. None uses the sample.
        workers: The number of worker processes.
        without_fence: Replace the ledger by a table without fences or a unique payment key.
        json_output: Print one JSON object instead of the report.
        seed: Fixes the fault schedule, but not the order in which processes run.
        ui: Run slowly, and keep the cluster for the console until Ctrl-C.
        without_once: Use handlers built from `lock` and `complete`.
        without_reconciler: Never run `reconcile`, so that only messages and webhooks finish payments.

    Returns:
        0 if every check passed, 1 if one failed or the demo could not continue, 2 for invalid arguments or an unusable file,
        and 128 plus the signal's number if interrupted.
    """
    from holdfast_demo.runner import run

    return run(
        messages,
        workers,
        without_fence=without_fence,
        json_output=json_output,
        seed=seed,
        ui=ui,
        without_once=without_once,
        without_reconciler=without_reconciler,
    )
