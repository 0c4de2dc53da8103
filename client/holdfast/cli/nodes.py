"""`serve` and `demo`: the commands that run coordinator nodes in this process, or for a while. They need the `server` extra."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from holdfast.cli import server_extra
from holdfast.cli.common import fail, json_option
from holdfast.cli.configuring import config_file, config_option
from holdfast.cli.processes import end_with_parent

if TYPE_CHECKING:
    from collections.abc import Iterator


DEMO_WORKERS_MAX: Final = 64
"""Each is a process of its own, on one machine, beside three nodes."""


@contextlib.contextmanager
def _refusals_as_exit_codes() -> Iterator[None]:
    try:
        yield
    except server_extra.Refusal as refusal:
        fail(str(refusal), refusal.exit_code)


@click.command(short_help="Run one node in the foreground (what a service manager starts).")
@click.option(
    "--node", required=True, metavar="NAME", help="Its name in the configuration, such as n1."
)
@config_option("The file that describes the cluster. Without it, cluster.yml.")
@click.option(
    "--bootstrap",
    is_flag=True,
    help="Found a new cluster: once, on all its nodes. Without it a new data directory waits for "
    "`holdfast replace-node`. Of no effect on a directory that is in use.",
)
@click.option(
    "--log-format",
    type=click.Choice(["auto", "json", "console"]),
    envvar="HOLDFAST_LOG_FORMAT",
    show_envvar=True,
    help="Lines of JSON, or for people; auto: console on a terminal, else JSON. Without it, what the configuration says.",
)
@click.option(
    "--supervised-by", type=int, hidden=True, help="End when this process, the parent, dies."
)
def serve(
    node: str,
    config_path: Path | None,
    bootstrap: bool,
    log_format: str | None,
    supervised_by: int | None,
) -> None:
    """Run one node of the cluster in the foreground, until SIGTERM or SIGINT.

    \b
    Exit codes: 0 stopped as asked; 1 it had to stop by itself (a failing disk);
                2 it could not start: the configuration, its address, its data directory; the reason is printed.
    """
    if supervised_by is not None:
        end_with_parent(supervised_by)
    path = config_file(config_path)
    with _refusals_as_exit_codes():
        chosen = {} if log_format is None else {"HOLDFAST_LOG_FORMAT": log_format}
        loaded = server_extra.load(path, {**os.environ, **chosen})
        raise click.exceptions.Exit(server_extra.serve(loaded, node, bootstrap=bootstrap))


@click.command(short_help="Run payments under faults and compare provider and ledger.")
@click.option(
    "--messages",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="The payment messages: JSON Lines or CSV with payment_id, customer, action, amount, currency and optionally refund_id. "
    "Default: a sample in which every message arrives twice.",
)
@click.option(
    "--workers",
    type=click.IntRange(2, DEMO_WORKERS_MAX),
    default=8,
    show_default=True,
    help="How many worker processes (one of them will be frozen).",
)
@click.option(
    "--without-once",
    is_flag=True,
    help="Use lock and complete instead of once, and see customers charged twice.",
)
@click.option(
    "--without-fence",
    is_flag=True,
    help="Take the fence and the unique payment key out, and see a payment booked twice.",
)
@click.option(
    "--seed", type=int, help="Choose the moments of the faults; the same seed, the same choices."
)
@click.option(
    "--ui",
    is_flag=True,
    help="Print the address of the console, freeze the worker for longer, and keep the cluster until Ctrl-C.",
)
@json_option
def demo(
    messages: Path | None,
    workers: int,
    without_once: bool,
    without_fence: bool,
    seed: int | None,
    ui: bool,
    as_json: bool,
) -> None:
    """Run collects and partial refunds through `once` under faults, and compare the provider's books with the ledger.

    Starts three nodes, a simulated payment provider and workers in a temporary folder. The provider times out after
    charging, declines, and forgets idempotency keys. Handlers raise, are cancelled and get SIGTERM at every step.
    The leader is killed, and one worker is frozen past its lease.

    \b
    Exit codes: 0 the books agree, and each order happened once, was declined, or is listed as in doubt;
                1 a check failed (expected with --without-once and --without-fence);
                2 wrong arguments.
    """
    with _refusals_as_exit_codes():
        raise click.exceptions.Exit(
            server_extra.demo(
                messages=messages,
                workers=workers,
                without_fence=without_fence,
                json_output=as_json,
                seed=seed,
                ui=ui,
                without_once=without_once,
            )
        )
