"""Compares the records of two stores in bounded memory. This module is pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from holdfast.table.portable import PortableRecord


class Pair(NamedTuple):
    """The records that the two stores have for one key. At least one exists."""

    key: str
    original: PortableRecord | None
    copy: PortableRecord | None


def pair_records(
    originals: Iterable[PortableRecord], copies: Iterable[PortableRecord]
) -> Iterator[Pair]:
    """Join two sequences of records that are sorted by key."""
    remaining = iter(copies)
    copy = next(remaining, None)
    for original in originals:
        while copy is not None and copy.key < original.key:
            yield Pair(copy.key, None, copy)
            copy = next(remaining, None)
        if copy is not None and copy.key == original.key:
            yield Pair(original.key, original, copy)
            copy = next(remaining, None)
        else:
            yield Pair(original.key, original, None)
    while copy is not None:
        yield Pair(copy.key, None, copy)
        copy = next(remaining, None)


def is_faithful(pair: Pair) -> bool:
    """Return whether the copy decides every call as the original does. Its result and generation may outlive the original."""
    original, copy = pair.original, pair.copy
    if copy is None:
        return False
    if original is None:
        return copy.doubt is None
    if original.generation != copy.generation:
        return False
    if original.result is None and original.doubt is None:
        return copy.doubt is None
    return _extract_content(original) == _extract_content(copy)


def _extract_content(record: PortableRecord) -> tuple[object, ...]:
    """Return the fields of `record` that do not change with time."""
    doubt = record.doubt
    if doubt is None:
        return record.digest, record.result
    is_pending = doubt.check_after_ms is not None
    return record.digest, doubt.ended, doubt.error, doubt.arguments, doubt.note, is_pending
