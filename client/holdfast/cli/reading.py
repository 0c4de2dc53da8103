"""`status`, `ls`, `show` and `closed`: they change nothing. Every read is linearizable unless it says otherwise."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, Any, Literal

import click
from rich.table import Table
from rich.text import Text

import holdfast
from holdfast import wire
from holdfast.cli import exit_codes, live
from holdfast.cli.arguments import Seconds
from holdfast.cli.common import (
    ENDPOINTS_DEFAULT,
    connect,
    console,
    endpoints_option,
    json_option,
    print_json,
    run,
    say,
    tell,
)
from holdfast.cli.sentences import describe_end, lock_lines
from holdfast.reading.escaping import escaped

if TYPE_CHECKING:
    from holdfast.cli.common import Command


@click.command(short_help="How the cluster is: who leads, who answers, who lags.")
@click.option("--watch", "-w", is_flag=True, help="Look again and again, with rates, until Ctrl-C.")
@click.option(
    "--seconds",
    type=Seconds(0.1, 3600),
    default=1.0,
    show_default=True,
    help="Between two looks, with --watch.",
)
@click.option("--rounds", type=click.IntRange(1), help="Stop after so many looks, with --watch.")
@endpoints_option
@json_option
def status(watch: bool, seconds: float, rounds: int | None, endpoints: str, as_json: bool) -> None:
    """Ask every node how it sees the cluster.

    \b
    Exit codes: 0 some node knows a leader; 69 none does, or none answered: no lock can be granted now.
    """
    if watch:
        again = live.watch(endpoints, seconds=seconds, rounds=rounds, as_json=as_json)
        if not run(again):
            raise click.exceptions.Exit(exit_codes.UNREACHABLE)
        return
    views = run(_statuses(endpoints))
    answers = {url: view for url, view in views.items() if isinstance(view, holdfast.ClusterInfo)}
    best = max(
        answers.values(),
        key=lambda view: (view.leader is not None, view.term, view.leader == view.node),
        default=None,
    )
    if as_json:
        print_json(_status_json(views, best))
    else:
        _print_status(views, best)
    if best is None or best.leader is None:
        to_do = "; `holdfast up` starts a cluster" if endpoints == ENDPOINTS_DEFAULT else ""
        say(
            f"no node answered{to_do}"
            if best is None
            else "no leader: the nodes that answer have not elected one"
        )
        raise click.exceptions.Exit(exit_codes.UNREACHABLE)


Views = dict[str, "holdfast.ClusterInfo | holdfast.HoldfastError"]


async def _statuses(endpoints: str) -> Views:
    async with connect(endpoints) as client:
        return await client.statuses()


def _status_json(views: Views, best: holdfast.ClusterInfo | None) -> dict[str, Any]:
    return {
        "leader": best.leader if best else None,
        "term": best.term if best else None,
        "endpoints": {
            url: view.raw if isinstance(view, holdfast.ClusterInfo) else {"error": str(view)}
            for url, view in views.items()
        },
    }


def _print_status(views: Views, best: holdfast.ClusterInfo | None) -> None:
    if best is not None:
        tell(f"leader {best.leader or 'unknown'}, term {best.term}")
    table = Table(box=None, pad_edge=False)
    for title in ("ENDPOINT", "NODE", "STATE", "APPLIED", "COMMITTED"):
        table.add_column(title, overflow="fold")
    members = {} if best is None else {node.name: node for node in best.nodes}
    names = {node.http: name for name, node in members.items()}
    for url, view in views.items():
        if isinstance(view, holdfast.ClusterInfo):
            state = next((node.state for node in view.nodes if node.name == view.node), "unknown")
            if best is not None and best.leader is not None and view.node not in members:
                state = "no member"
            numbers = (str(view.applied_index), str(view.commit_index))
            table.add_row(Text(url), Text(view.node), state, *numbers)
            members.pop(view.node, None)
        else:
            name = names.get(url, "-")
            table.add_row(Text(url), Text(name), "unreachable", "-", "-")
            members.pop(name, None)
    for node in members.values():  # nobody asked them: what the best informed node says of them
        table.add_row(Text(node.http or "-"), Text(node.name), node.state, "-", "-")
    console().print(table)
    for view in views.values():
        if isinstance(view, holdfast.HoldfastError):
            say(str(view))


def _page_options(command: Command) -> Command:
    """--limit and --after of a list of keys."""
    after = click.option(
        "--after", metavar="KEY", help="Continue after this key (where the last list ended)."
    )
    limit = click.option(
        "--limit",
        type=click.IntRange(1, wire.LIST_LIMIT_MAX),
        default=100,
        show_default=True,
        help="How many at most.",
    )
    return limit(after(command))


@click.command(short_help="The locks that are held or waited for.")
@click.argument("prefix", default="")
@_page_options
@endpoints_option
@json_option
def ls(prefix: str, limit: int, after: str | None, endpoints: str, as_json: bool) -> None:
    """List the locks whose keys begin with PREFIX (all of them without it), in the order of their keys."""
    page = run(_list_locks(endpoints, prefix, limit, after))
    if as_json:
        print_json(page.raw)
        return
    table = Table(box=None, pad_edge=False)
    for title in ("KEY", "TOKEN", "OWNER", "LEFT", "WAITING"):
        table.add_column(
            title, overflow="fold", justify="right" if title in {"LEFT", "WAITING"} else "left"
        )
    for lock in page.locks:
        holder = lock.holders[0] if lock.holders else None
        table.add_row(
            Text(escaped(lock.key)),
            str(holder.token) if holder else "-",
            Text(escaped(holder.owner or "-")) if holder else "-",
            f"{holder.remaining:.1f} s" if holder else "-",
            str(lock.queue_length),
        )
    console().print(table)
    if page.next is not None:
        say(f"there are more: --after {shlex.quote(page.next)}")


async def _list_locks(
    endpoints: str, prefix: str, limit: int, after: str | None
) -> holdfast.LockPage:
    async with connect(endpoints) as client:
        return await client.list_locks(prefix, limit=limit, after=after)


@click.command(short_help="Who holds one lock, and who waits for it.")
@click.argument("key")
@endpoints_option
@json_option
def show(key: str, endpoints: str, as_json: bool) -> None:
    """Show who holds KEY, who waits for it, in the order of the queue, why it is closed, if it is, and its last checkpoint."""
    lock = run(_read_lock(endpoints, key))
    if as_json:
        print_json(lock.raw)
        return
    for line in lock_lines(lock):
        tell(line)


async def _read_lock(endpoints: str, key: str) -> holdfast.LockInfo:
    async with connect(endpoints) as client:
        return await client.read_lock(key)


@click.command(short_help="The keys that are closed.")
@click.argument("prefix", default="")
@click.option(
    "--by",
    type=click.Choice(["delay", "in_doubt", "done"]),
    help="Only those that are closed for this reason.",
)
@_page_options
@endpoints_option
@json_option
def closed(
    prefix: str,
    by: Literal["delay", "in_doubt", "done"] | None,
    limit: int,
    after: str | None,
    endpoints: str,
    as_json: bool,
) -> None:
    """List the keys that begin with PREFIX and are closed: done, in doubt, or delayed after an unclean end.

    A key stays in doubt until the `recover` of its `once` function settles it, or until `holdfast resolve` reopens it or
    marks it done.
    """
    page = run(_closures(endpoints, prefix, by, limit, after))
    if as_json:
        print_json(page.raw)
        return
    table = Table(box=None, pad_edge=False)
    for title in ("KEY", "BY", "TOKEN", "ENDED", "LEFT", "RESULT"):
        table.add_column(title, overflow="fold", justify="right" if title == "LEFT" else "left")
    for each in page.closed:
        left = "until resolved" if each.remaining is None else f"{each.remaining:.1f} s"
        result = Text("-" if each.result is None else escaped(each.result))
        table.add_row(
            Text(escaped(each.key)), each.by, str(each.token), describe_end(each), left, result
        )
    console().print(table)
    if page.next is not None:
        say(f"there are more: --after {shlex.quote(page.next)}")


async def _closures(
    endpoints: str,
    prefix: str,
    by: Literal["delay", "in_doubt", "done"] | None,
    limit: int,
    after: str | None,
) -> holdfast.ClosedPage:
    async with connect(endpoints) as client:
        return await client.closures(prefix, by=by, limit=limit, after=after)
