"""Prints the state of one key, for `holdfast show` and `holdfast explain`."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator

import holdfast
from holdfast.cli.formatting import count_holders
from holdfast.cli.layout import print_wrapped
from holdfast.cli.output import print_notice


def print_lock_details(
    lock: holdfast.LockInfo, lines: Iterable[str], after: int | None = None
) -> None:
    """Print lines about `lock`, and a notice if the store has not named all its holders. They follow the token `after`."""
    whole = set(filter(None, _list_copied_values(lock)))
    for line in lines:
        print_wrapped(line, whole=whole)
    count, shown = count_holders(lock), len(lock.holders)
    if count == shown:
        return
    which = f"the oldest {shown:,}" if not after else f"{shown:,} after token {after}"
    print_notice(f"the key has {count:,} holders; {which} are shown")
    if lock.holders:
        last = lock.holders[-1].token
        print_notice(
            f"for later holders, run: holdfast show {shlex.quote(lock.key)} --after {last}"
        )


def _list_copied_values(lock: holdfast.LockInfo) -> Iterator[str | None]:
    """Yield the keys and the stored data, which must stay on one line."""
    yield lock.key
    for waiter in lock.waiters:
        yield from waiter.keys
    if lock.checkpoint is not None:
        yield lock.checkpoint.value
    if lock.closed is not None:
        yield lock.closed.result
        if (doubt := lock.closed.doubt) is not None:
            yield from (doubt.arguments, doubt.note)
