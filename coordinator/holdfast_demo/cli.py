"""The `holdfast demo` command, registered as a `holdfast.commands` entry point."""

from __future__ import annotations

import importlib
from typing import Any, Final

import click

from holdfast.cli.arguments import EXISTING_FILE
from holdfast.cli.errors import explain_missing_extras
from holdfast.cli.options import json_option

DEMO_WORKERS_MAX: Final = 64
"""Maximum number of demo worker processes, which share one machine with three nodes."""


@click.command(short_help="Run payments under faults and compare provider and ledger.")
@click.option(
    "--messages",
    type=EXISTING_FILE,
    help="The payment messages: JSON Lines or CSV with payment_id, customer, action, amount, currency and optionally refund_id. "
    "A JSON array works too. Amounts are in minor units. Refunds of one payment without a refund_id count as duplicates. "
    "Default: a sample in which every message arrives twice.",
)
@click.option(
    "--workers",
    type=click.IntRange(2, DEMO_WORKERS_MAX),
    default=8,
    show_default=True,
    help="Number of worker processes (one of them will be frozen).",
)
@click.option(
    "--without-once",
    is_flag=True,
    help="Use lock and complete instead of payment, and see customers charged twice.",
)
@click.option(
    "--without-fence",
    is_flag=True,
    help="Disable fencing tokens and the unique payment key, to see a payment booked twice.",
)
@click.option(
    "--without-reconciler",
    is_flag=True,
    help="Never run reconcile, and see payments stay in doubt when their message or webhook is lost.",
)
@click.option("--seed", type=int, help="Random seed for the fault schedule.")
@click.option(
    "--ui",
    is_flag=True,
    help="Print the address of the console, freeze the worker for longer, and keep the cluster until Ctrl-C.",
)
@json_option
@explain_missing_extras("server,ledger")
def demo(as_json: bool, **options: Any) -> None:
    """Process payments and refunds under injected faults, and compare the provider's records with the ledger.

    Starts three nodes, a simulated payment provider and workers in a temporary folder. The provider times out after
    charging, declines, forgets idempotency keys, and leaves charges pending or bounces them. Webhooks and messages get
    lost. Handlers raise, are cancelled and get SIGTERM at every step. The leader is killed, and one worker is frozen
    past its lease.

    \b
    In a file of messages, these customers work like a provider's test cards:
      test-declined  test-pending  test-pending-fails  test-bounced
      test-in-doubt

    \b
    Exit codes:
      0  no key stays in doubt, the records agree, and each order happened once or was refused
      1  a check failed (expected with each --without option)
      2  invalid arguments
    """
    for module in ("holdfast_ledger", "rocksdict"):
        importlib.import_module(module)  # report a missing extra before any process starts
    from holdfast_demo.runner import run_demo

    raise click.exceptions.Exit(run_demo(json_output=as_json, **options))
