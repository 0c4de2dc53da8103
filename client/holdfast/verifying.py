"""Offline verification that no record of an exported event log was changed, removed or inserted.

    hash of a block = BLAKE2b-256(hash of the block before || its first revision, 8 bytes big-endian || its records in msgpack)

Every line is accounted for, and what no hash covers is reported as such: the records of the last, open block, and the name
of the cluster. A chain that was forged as a whole is consistent in itself. To detect that, compare the `head` with one that you
noted elsewhere, or with the `before` of a later file. This module needs no client and no server, and holds one block at a time.
"""

from __future__ import annotations

import codecs
import hashlib
import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final

import msgpack

from holdfast.errors import HoldfastError

FORMAT: Final = 1
MEMBERS: Final = (
    "kind",
    "cluster_ms",
    "wall_ms",
    "token",
    "keys",
    "owner",
    "context",
    "mode",
    "limit",
    "waited_ms",
    "held_ms",
    "ended",
    "operator",
    "reason",
)
"""The fields of a record that are hashed, in order. Trailing absent fields are left out."""
MEMBERS_MIN: Final = 5
"""The number of leading fields that every record has."""


@dataclass(frozen=True, slots=True)
class Verified:
    """The summary of an export that passed verification.

    Attributes:
        cluster: The cluster's name, which no hash covers.
        first_revision: The revision of the first record.
        last_revision: The revision of the last record.
        records: The number of records.
        blocks: The number of hashed blocks.
        uncovered: The number of trailing records that no hash covers yet.
        before: The hash that precedes the first block, which is the `head` of the previous export.
        head: The hash of the last block.
    """

    cluster: str
    first_revision: int
    last_revision: int
    records: int
    blocks: int
    uncovered: int
    before: str
    head: str


class Tampered(HoldfastError):
    """The export differs from what the cluster wrote. Export it again, and compare the two files.

    Attributes:
        reason: The check that failed.
        line: The line number, counted from 1.
        block: The first revision of the first untrustworthy block, or None if the fault is outside any block.
    """

    def __init__(self, reason: str, *, line: int, block: int | None = None) -> None:
        where = f"line {line}" if block is None else f"line {line}, block {block}"
        super().__init__(f"{where}: {reason}")
        self.reason: str = reason
        self.line: int = line
        self.block: int | None = block


def verify(lines: Iterable[str | bytes]) -> Verified:
    """Verify the structure and hash chain of an exported event log.

    Args:
        lines: The lines of the export, such as an open file.

    Returns:
        A summary of the verified records.

    Raises:
        Tampered: The export is malformed, incomplete or altered.
    """
    reader = _Reader(lines)
    head = reader.take("trail")
    if head.get("format") != FORMAT:
        raise reader.bad(f"format {head.get('format')!r} is not known to this version")
    first = revision = _integer(reader, head, "first_revision")
    before: str | None = None
    began_after = ""
    blocks = 0
    while True:
        block = reader.next()
        kind = block.get("line")
        if kind not in ("block", "open"):
            raise reader.bad("a block was expected")
        reader.block = _integer(reader, block, "first")
        if reader.block != revision:
            raise reader.bad(f"revision {revision} was expected: records are missing")
        if before is None:
            began_after = before = _hash(reader, block, "before")
        if block.get("before") != before:
            raise reader.bad("the block does not follow the previous block's hash")
        count = _integer(reader, block, "count")
        packed = [_packed(reader, revision + offset) for offset in range(count)]
        revision += count
        if kind == "open":
            break
        before = _chained(before, reader.block, packed)
        if block.get("hash") != before:
            raise reader.bad("the block's records do not match its hash")
        blocks += 1
    reader.block = None
    if head.get("head") != before or head.get("last_revision") != revision - 1:
        raise reader.bad("the export does not end at the hash and revision in its header")
    end = reader.take("end")
    if end.get("records") != revision - first:
        raise reader.bad("the number of records differs from the count in the end line")
    reader.nothing_else()
    return Verified(
        cluster=str(head.get("cluster")),
        first_revision=first,
        last_revision=revision - 1,
        records=revision - first,
        blocks=blocks,
        uncovered=count,
        before=began_after,
        head=before,
    )


class _Reader:
    """A reader of JSON lines that tracks the current line number and block."""

    def __init__(self, lines: Iterable[str | bytes]) -> None:
        self._lines: Iterator[str | bytes] = iter(lines)
        self._number = 0
        self.block: int | None = None

    def next(self) -> dict[str, Any]:
        line = self._line()
        if line is None:
            raise self.bad("the file was cut off" if self._number > 1 else "the file is empty")
        try:
            found = json.loads(line, object_pairs_hook=_members)
        except _Twice as error:
            raise self.bad(f"the field {error.args[0]!r} appears twice") from None
        except (ValueError, RecursionError) as error:
            raise self.bad("the line is not JSON") from error
        if not isinstance(found, dict):
            raise self.bad("the line is not an object")
        return found

    def take(self, kind: str) -> dict[str, Any]:
        found = self.next()
        if found.get("line") != kind:
            raise self.bad(f"a line {kind!r} was expected")
        return found

    def nothing_else(self) -> None:
        if self._line() is not None:
            raise self.bad("the file has extra data after the end line")

    def _line(self) -> str | bytes | None:
        """Return the next non-blank line, or None at the end of the file."""
        for read in self._lines:
            self._number += 1
            line = _unmarked(read) if self._number == 1 else read
            if line and not line.isspace():
                return line
        self._number += 1
        return None

    def bad(self, reason: str) -> Tampered:
        return Tampered(reason, line=self._number, block=self.block)


class _Twice(ValueError):
    """A JSON object repeats a field, so different parsers could show different values."""


def _members(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) < len(pairs):
        names = [name for name, _ in pairs]
        raise _Twice(next(name for name in names if names.count(name) > 1))
    return found


def _unmarked(line: str | bytes) -> str | bytes:
    """Remove a leading byte-order mark from a line."""
    if isinstance(line, str):
        return line.removeprefix("\ufeff")
    return line.removeprefix(codecs.BOM_UTF8)


def _packed(reader: _Reader, revision: int) -> list[Any]:
    """Read the next record, check its revision, and return the values that are hashed."""
    record = reader.next()
    if record.get("revision") != revision:
        raise reader.bad(f"record {revision} was expected")
    if unknown := record.keys() - {"revision", *MEMBERS}:
        raise reader.bad(f"{min(unknown)!r} is not a record field, and no hash covers it")
    members = [record.get(name) for name in MEMBERS]
    while len(members) > MEMBERS_MIN and members[-1] is None:
        members.pop()
    return members


def _chained(before: str, first: int, records: list[list[Any]]) -> str:
    packed: bytes = msgpack.packb(records, unicode_errors="surrogatepass")
    data = bytes.fromhex(before) + first.to_bytes(8, "big") + packed
    return hashlib.blake2b(data, digest_size=32).hexdigest()


def _integer(reader: _Reader, line: dict[str, Any], name: str) -> int:
    value = line.get(name)
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value < 2**53:
        raise reader.bad(f"{name} is not a non-negative integer")
    return value


def _hash(reader: _Reader, line: dict[str, Any], name: str) -> str:
    value = line.get(name)
    try:
        if isinstance(value, str) and len(bytes.fromhex(value)) == 32:
            return value
    except ValueError:
        pass  # reported below
    raise reader.bad(f"{name} is not a hash")
