"""The `holdfast watch` command, which prints lock events as they happen."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import stat
import sys
from collections.abc import Iterator

import click

import holdfast
from holdfast.cli.connection import connect, endpoints_option
from holdfast.cli.errors import run_coroutine_or_exit
from holdfast.cli.formatting import format_history_event
from holdfast.cli.options import json_option
from holdfast.cli.output import print_json, print_line, print_notice, print_warning
from holdfast.cli.prefix_hint import print_hint_if_pattern


@click.command(short_help="Stream lock events as they happen.")
@click.argument("prefix", default="")
@click.option(
    "--after", type=click.IntRange(0), metavar="REVISION", help="Start after this revision."
)
@click.option(
    "--restart",
    is_flag=True,
    help="Warn and continue, instead of exiting, if events were dropped.",
)
@endpoints_option
@json_option
def watch(prefix: str, after: int | None, restart: bool, endpoints: str, as_json: bool) -> None:
    """Stream the events of all keys that start with PREFIX (default: all keys).

    The stream starts now unless --after is given, and fails over between nodes without gaps. --json prints one object
    per line; pass its `revision` to --after to resume.

    \b
    Exit codes:
      1    events were dropped before they were printed (without --restart)
      69   no node responded
      130  interrupted by Ctrl-C
    """
    run_coroutine_or_exit(_watch_until_pipe_closes(endpoints, prefix, after, restart, as_json))


async def _watch_until_pipe_closes(
    endpoints: str, prefix: str, after: int | None, restart: bool, as_json: bool
) -> None:
    with _cancel_on_closed_pipe():
        await _print_events(endpoints, prefix, after, restart, as_json)


@contextlib.contextmanager
def _cancel_on_closed_pipe() -> Iterator[None]:
    """Interrupt the block with BrokenPipeError as soon as the reader of standard output exits.

    Otherwise `holdfast watch` piped into `head` would run until the next event, which may never come.
    """
    pipe = _stdout_pipe_descriptor()
    task = asyncio.current_task()
    if pipe is None or task is None:
        yield
        return
    loop = asyncio.get_running_loop()
    is_closed = False

    def closed() -> None:
        nonlocal is_closed
        is_closed = True
        loop.remove_reader(pipe)
        task.cancel()

    # The write end of a pipe polls as readable only once the read end is closed.
    loop.add_reader(pipe, closed)
    try:
        yield
    except asyncio.CancelledError:
        if not is_closed:
            raise
        raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE)) from None
    finally:
        loop.remove_reader(pipe)


def _stdout_pipe_descriptor() -> int | None:
    """Return the file descriptor of standard output if it is a pipe, or None."""
    try:
        output = sys.stdout.fileno()
        return output if stat.S_ISFIFO(os.fstat(output).st_mode) else None
    except OSError, ValueError:  # closed, or replaced by an object without a descriptor
        return None


async def _print_events(
    endpoints: str, prefix: str, after: int | None, restart: bool, as_json: bool
) -> None:
    async with (
        connect(endpoints) as client,
        client.watch(prefix, after=after, restart=restart) as events,
    ):
        print_notice(f"watching for events after revision {events.revision}")
        print_hint_if_pattern(prefix)
        async for event in events:
            if isinstance(event, holdfast.Restarted):
                print_warning(f"events were dropped; resuming from revision {event.revision}")
                if as_json:
                    print_json({"kind": "restarted", "revision": event.revision})
            elif as_json:
                print_json(event.raw)
            else:
                print_line(format_history_event(event))
