"""The `holdfast limits` commands, which show and change the replicated limits and quotas of a running cluster.

The nodes validate a change and compute its difference. Only `apply` reads cluster.yml and needs the server extra.
"""

from __future__ import annotations

import asyncio
import dataclasses
import re
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

import click
import msgspec
from click.core import ParameterSource

from holdfast.cli import exit_codes
from holdfast.cli.cluster import admin_api
from holdfast.cli.connection import endpoints_option
from holdfast.cli.options import json_option
from holdfast.cli.output import (
    create_console,
    create_table,
    fail,
    has_terminal,
    print_json,
    print_line,
    print_notice,
)
from holdfast.protocol.cluster.administration import (
    LimitChangeView,
    LimitListView,
    LimitsChangedView,
)
from holdfast.protocol.decoding import RawItems, decode_response
from holdfast.runtime.text.escaping import escape_unprintable
from holdfast_coordinator.cli.config_loading import config_option, load_config, resolve_config_path

_INTEGER: Final = re.compile(r"-?[0-9](?:_?[0-9]){0,18}")


class _ProposedChange(msgspec.Struct, frozen=True):
    revision: int | None = None


class _Preview(msgspec.Struct, frozen=True):
    """The part of a `LimitPreviewView` response that this command reads. Unknown fields from newer nodes are accepted."""

    cluster: str
    changes: list[LimitChangeView]
    request: _ProposedChange


def _confirmation_options[CommandFunction: Callable[..., object]](
    command: CommandFunction,
) -> CommandFunction:
    yes = click.option("--yes", "-y", is_flag=True, help="Do not ask for confirmation.")
    dry_run = click.option(
        "--dry-run", is_flag=True, help="Show the difference and change nothing."
    )
    return yes(dry_run(command))


@click.group(invoke_without_command=True, short_help="Show or change limits and quotas.")
@endpoints_option
@json_option
@click.pass_context
def limits(context: click.Context, endpoints: str, as_json: bool) -> None:
    """Show the replicated limits and quotas with their usage.

    The subcommands change them while the cluster serves. All need the right `admin`.

    \b
    Exit codes:
      0   the limits were listed
      1   the request was rejected (see standard error)
      69  no node responded, or there is no leader
    """
    if context.invoked_subcommand is not None:
        _reject_options_before_subcommand(context)
        return
    try:
        body = asyncio.run(_send_request(endpoints, "limits", None))
    except admin_api.AdminRequestError as error:
        fail(str(error), error.exit_code)
    print_json(body) if as_json else _print_limits(decode_response(body, LimitListView))


@limits.command("set", short_help="Change single limits or quotas.")
@click.argument("assignments", metavar="NAME=VALUE...", nargs=-1, required=True)
@_confirmation_options
@endpoints_option
@json_option
def set_limits(
    assignments: tuple[str, ...], yes: bool, dry_run: bool, endpoints: str, as_json: bool
) -> None:
    """Show how the given values differ from the cluster's, ask for confirmation, and change them.

    NAME is a name that `holdfast limits` lists. Lowering a limit below its usage drops no lock or record.
    With --json, `outcome` is changed, unchanged, dry_run, not_confirmed, refused or unknown.

    \b
      holdfast limits set done_max=100000000 sessions_max=400000
      holdfast limits set quota.holds:reports/=500

    \b
    Exit codes:
      0   the limits have these values (with --dry-run: the change is valid)
      1   the change was rejected or not confirmed; nothing changed
      2   invalid arguments; nothing changed
      69  no node responded, there is no leader, or the outcome is unknown
    """
    preview = _preview_or_exit(endpoints, {"limits": _parse_assignments(assignments)})
    if _confirm_and_change(endpoints, preview, yes=yes, dry_run=dry_run, as_json=as_json):
        print_notice(
            "write the new values into cluster.yml on every node, then run: holdfast reload"
        )


@limits.command("apply", short_help="Change limits and quotas to match cluster.yml.")
@config_option("The file with the desired limits and quotas (default: cluster.yml).")
@_confirmation_options
@endpoints_option
@json_option
@click.pass_context
def apply(
    context: click.Context,
    config_path: Path | None,
    yes: bool,
    dry_run: bool,
    endpoints: str,
    as_json: bool,
) -> None:
    """Show how the file's limits and quotas differ from the cluster's, ask for confirmation, and change them.

    A limit that the file omits returns to its default, and a quota that it omits is removed. Without --endpoints, the
    command contacts the nodes listed in the file. The output of --json is that of `holdfast limits set`.

    \b
    Exit codes:
      0   the limits match the file (with --dry-run: the change is valid)
      1   the change was rejected or not confirmed; nothing changed
      2   invalid arguments or configuration; nothing changed
      69  no node responded, there is no leader, or the outcome is unknown
    """
    config = load_config(resolve_config_path(config_path))
    if context.get_parameter_source("endpoints") is ParameterSource.DEFAULT:
        endpoints = config.endpoints
        admin_api.require_tls_of_configured_nodes(endpoints)
    values = dataclasses.asdict(config.machine_limits)
    quotas = values.pop("quotas")
    preview = _preview_or_exit(endpoints, {"limits": values, "quotas": quotas})
    if (cluster := decode_response(preview, _Preview).cluster) != config.cluster_id:
        fail(
            f"{config.file} describes the cluster {config.cluster_id}, but the nodes belong to {cluster}; "
            "check --config and --endpoints",
            exit_codes.USAGE,
        )
    if config.rates or config.http_limits != type(config.http_limits)():
        print_notice(
            "the file's HTTP limits and acquires_per_second are not replicated; each node takes them from its own file"
        )
    if _confirm_and_change(endpoints, preview, yes=yes, dry_run=dry_run, as_json=as_json):
        print_notice(
            "copy the file's limits and quotas into cluster.yml on every node, then run: holdfast reload"
        )


def _reject_options_before_subcommand(context: click.Context) -> None:
    """Reject `holdfast limits --endpoints URL set ...`, which would otherwise change the default cluster."""
    for option in context.command.params:
        if context.get_parameter_source(option.name or "") is ParameterSource.COMMANDLINE:
            name, command = option.opts[0], context.invoked_subcommand
            raise click.UsageError(
                f"{name} must follow the subcommand, as in: holdfast limits {command} {name} ..."
            )


def _parse_assignments(assignments: tuple[str, ...]) -> dict[str, int | str]:
    """Parse NAME=VALUE arguments. A value that is no integer stays text, for which the node suggests a spelling."""
    values: dict[str, int | str] = {}
    for assignment in assignments:
        name, _, value = assignment.rpartition("=")
        if not name or not value:
            raise click.UsageError(f"{assignment!r} is not NAME=VALUE, such as done_max=100000000")
        if name in values:
            raise click.UsageError(f"{name!r} is given twice; give each limit once")
        values[name] = int(value) if _INTEGER.fullmatch(value) else value
    return values


def _preview_or_exit(endpoints: str, body: dict[str, Any]) -> dict[str, Any]:
    try:
        return asyncio.run(_send_request(endpoints, "limits/preview", body))
    except admin_api.AdminRequestError as error:
        fail(str(error), error.exit_code)


def _confirm_and_change(
    endpoints: str, preview: dict[str, Any], *, yes: bool, dry_run: bool, as_json: bool
) -> bool:
    """Show a previewed change, make it once it is confirmed, and return whether the limits changed."""
    view, received = decode_response(preview, _Preview), decode_response(preview, RawItems)
    cluster, changes = view.cluster, received.changes

    def report(outcome: str, text: str = "", revision: int | None = None) -> None:
        if as_json:
            print_json(
                {"cluster": cluster, "outcome": outcome, "revision": revision, "changes": changes}
            )
        elif text:
            print_line(text)

    revision = view.request.revision
    if not changes:
        report("unchanged", "the limits already have these values", revision)
        return False
    must_ask = not yes and not dry_run
    if not as_json or (must_ask and has_terminal()):
        _print_changes(cluster, view.changes, to_stderr=as_json)
    if dry_run:
        report("dry_run", "dry run: nothing was changed", revision)
        return False
    if must_ask and not (has_terminal() and click.confirm("Change these limits?", err=True)):
        report("not_confirmed", revision=revision)
        remedy = (
            "" if has_terminal() else ", because there is no terminal to confirm on; pass --yes"
        )
        fail(f"nothing was changed{remedy}", exit_codes.FAILED)
    try:
        body = asyncio.run(_send_request(endpoints, "limits", received.request))
    except admin_api.AdminRequestError as error:
        if not error.may_have_acted:
            report("refused")
            fail(str(error), error.exit_code)
        report("unknown")
        fail(
            "the outcome is unknown: the limits may have changed, or may still change. Check with `holdfast limits`, or "
            f"run this command again. The last error was: {error}",
            exit_codes.UNREACHABLE,
        )
    revision = decode_response(body, LimitsChangedView).revision
    report("changed", f"the limits were changed (revision {revision})", revision)
    return True


async def _send_request(endpoints: str, action: str, body: dict[str, Any] | None) -> dict[str, Any]:
    urls, method = admin_api.parse_node_urls(endpoints), "GET" if body is None else "POST"
    # The revision makes it safe to repeat a change, and every node would report the same conflict.
    request = admin_api.AdminRequest(
        method,
        f"/cluster/{action}",
        body,
        is_idempotent=True,
        failover_codes=frozenset(),
    )
    async with admin_api.open_http_session(admin_api.ADMIN_TIMEOUT_SECONDS) as http:
        return await admin_api.send_to_cluster(http, urls, request)


def _print_limits(view: LimitListView) -> None:
    """Print the response of `GET /v1/cluster/limits`."""
    print_line(f"cluster {view.cluster}, limits at revision {view.revision}")
    table = create_table("LIMIT", "VALUE", "USED", "%", "", right_aligned=("VALUE", "USED", "%"))
    for each in view.limits:
        value, used = each.value, each.used
        percent = "-" if used is None else str(used * 100 // value)
        note = "cache: may be full" if each.cache else ""
        if each.label != each.limit:
            note = f"in metrics: {each.label}"
        name = escape_unprintable(each.limit)
        table.add_row(
            name, _format_number(value), _format_number(used), percent, escape_unprintable(note)
        )
    create_console().print(table)


def _print_changes(cluster: str, changes: Sequence[LimitChangeView], *, to_stderr: bool) -> None:
    """Print the old and new values of a change, with a note for each new value that is below the usage."""
    table = create_table("LIMIT", "OLD", "NEW", "USED", right_aligned=("OLD", "NEW", "USED"))
    for each in changes:
        values = (
            _format_number(each.old, "none"),
            _format_number(each.new, "none"),
            _format_number(each.used),
        )
        table.add_row(escape_unprintable(each.limit), *values)
    console = create_console()
    if to_stderr:
        console.file = sys.stderr
    console.print(escape_unprintable(f"cluster {cluster}"), table, sep="\n")
    for each in changes:
        if each.new is not None and each.used is not None and each.new < each.used:
            console.print(escape_unprintable(_explain_limit_below_usage(each)))


def _explain_limit_below_usage(change: LimitChangeView) -> str:
    effect = "Nothing is dropped, but requests for more are refused until the usage has fallen"
    if change.cache or change.limit == "unclean_max":
        effect = "Nothing is dropped now, but the oldest entries give way to new ones"
    return f"note: the new {change.limit} is below the usage of {change.used:,}. {effect}."


def _format_number(number: int | None, missing: str = "-") -> str:
    return missing if number is None else f"{number:,}"
