"""Prints the state of one key, for `holdfast show` and `holdfast explain`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import holdfast
from holdfast.cli.formatting import count_holders
from holdfast.cli.layout import print_wrapped
from holdfast.cli.output import print_notice


def print_lock_details(lock: holdfast.LockInfo, lines: Iterable[str]) -> None:
    """Print lines about `lock`, and a notice if the store has not named all its holders."""
    whole = set(filter(None, _list_copied_values(lock)))
    for line in lines:
        print_wrapped(line, whole=whole)
    if (count := count_holders(lock)) > len(lock.holders):
        print_notice(f"the key has {count:,} holders; the oldest {len(lock.holders):,} are shown")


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
