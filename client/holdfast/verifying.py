"""Offline verification that no record of an exported event log was changed, removed or inserted.

    hash of a block = BLAKE2b-256(hash of the block before
                                  || its first revision, 8 bytes big-endian
                                  || its records in msgpack)

Every line is accounted for, and what no hash covers is reported as such: the records of the last, open block, and the name
of the cluster. A chain that was forged as a whole is consistent in itself. To detect that, compare the `head` with one that you
noted elsewhere, or with the `before` of a later file. This module needs no client and no server, and holds one block at a time.

This module has nothing to do with the *verification period* of a store that may have lost records, which the command
`holdfast verification` and the option `verify=` of `once` concern.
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
from holdfast.runtime.text.small_files import UnreadableFile, require_utf8

FORMAT: Final = 1
FORMAT_WITH_RESTORES: Final = 2
"""The format in which revisions may jump to the first of an incarnation, as they do at a restore."""
FORMAT_WITH_GAPS: Final = 3
"""The format that also has a line for each range of revisions that the node lost to damage."""
REVISIONS_PER_INCARNATION: Final = 1 << 40
HASHED_FIELDS: Final = (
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
REQUIRED_FIELD_COUNT: Final = 5
"""The number of leading fields that every record has."""


@dataclass(frozen=True, slots=True)
class Verified:
    """The summary of an exported event log whose hash chain passed verification.

    Attributes:
        cluster: The cluster's name, which no hash covers.
        first_revision: The revision of the first record.
        last_revision: The revision of the last record.
        records: The number of records.
        blocks: The number of hashed blocks.
        uncovered: The number of trailing records that no hash covers yet.
        before: The hash that precedes the first block, which is the `head` of the previous export.
        head: The hash of the last block.
        restores: The number of restores in the export, at each of which the revisions jump.
        gaps: The first and last revision of each range that is missing. Only the summary in `Incomplete` has any.
    """

    cluster: str
    first_revision: int
    last_revision: int
    records: int
    blocks: int
    uncovered: int
    before: str
    head: str
    restores: int = 0
    gaps: tuple[tuple[int, int], ...] = ()


class Incomplete(HoldfastError):
    """The export has gaps, because the exporting node lost events to disk damage. Export from another node.

    All exported records match their hashes. But the hashes cannot prove that a gap is genuine, or link the records before a gap to
    the final hash. Confirm the gaps with `holdfast doctor`.

    Attributes:
        found: The summary of the export, with its `gaps`.
    """

    def __init__(self, found: Verified) -> None:
        ranges = ", ".join(f"{first} to {last}" for first, last in found.gaps)
        super().__init__(f"the history has a gap: revisions {ranges} are marked as lost to damage")
        self.found: Verified = found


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
        Tampered: The export is malformed, cut off or altered.
        Incomplete: The export passes every check, but has gaps.
    """
    reader = _ExportReader(lines)
    header = reader.expect_line("trail")
    if header.get("format") not in (FORMAT, FORMAT_WITH_RESTORES, FORMAT_WITH_GAPS):
        raise reader.tampered_error(f"format {header.get('format')!r} is not known to this version")
    found = _ChainVerifier(reader, header).verify_blocks()
    if header.get("head") != found.head or header.get("last_revision") != found.last_revision:
        raise reader.tampered_error(
            "the export does not end at the hash and revision in its header"
        )
    end = reader.expect_line("end")
    if end.get("records") != found.records:
        raise reader.tampered_error("the number of records differs from the count in the end line")
    reader.expect_end()
    if found.gaps:
        raise Incomplete(found)
    return found


class _ChainVerifier:
    """Follows the hash chain of an export, from the line after its header to the last record of the open block."""

    def __init__(self, reader: _ExportReader, header: dict[str, Any]) -> None:
        self._reader = reader
        self._header = header
        self._first_revision = _read_integer(reader, header, "first_revision")
        self._next_revision = self._first_revision
        self._first_hash = ""
        self._last_hash = ""
        """The hash that the next block must follow. It is empty at the start and after a gap, where any hash is accepted."""
        self._block_count = 0
        self._record_count = 0
        self._restore_count = 0
        self._gaps: list[tuple[int, int]] = []

    def verify_blocks(self) -> Verified:
        """Read and check all blocks, and return their summary."""
        while True:
            block = self._read_block_line()
            first = _read_integer(self._reader, block, "first")
            self._reader.enter_block(first)
            self._follow_revision(first)
            self._follow_hash(block)
            records = self._read_records(block)
            if block["line"] == "open":
                break
            self._last_hash = _block_hash(self._last_hash, first, records)
            if block.get("hash") != self._last_hash:
                raise self._reader.tampered_error("the block's records do not match its hash")
            self._block_count += 1
        self._reader.leave_blocks()
        return Verified(
            cluster=str(self._header.get("cluster")),
            first_revision=self._first_revision,
            last_revision=self._next_revision - 1,
            records=self._record_count,
            blocks=self._block_count,
            uncovered=len(records),
            before=self._first_hash,
            head=self._last_hash,
            restores=self._restore_count,
            gaps=tuple(self._gaps),
        )

    def _read_block_line(self) -> dict[str, Any]:
        """Return the line that begins the next block. One gap may precede it, and then the chain starts anew."""
        line = self._reader.read_json_line()
        if line.get("line") == "gap" and self._header["format"] == FORMAT_WITH_GAPS:
            first, last = _read_gap(self._reader, line, self._next_revision)
            self._gaps.append((first, last))
            self._next_revision = last + 1
            self._last_hash = ""
            line = self._reader.read_json_line()
        if line.get("line") not in ("block", "open"):
            raise self._reader.tampered_error("a block was expected")
        return line

    def _follow_revision(self, first: int) -> None:
        """Accept a block's `first` revision if it is the next one, or if a restore within the chain explains the jump."""
        may_jump = bool(self._last_hash) and self._header["format"] != FORMAT
        if may_jump and _is_restore(self._next_revision, first):
            self._next_revision = first
            self._restore_count += 1
        if first != self._next_revision:
            raise self._reader.tampered_error(
                f"revision {self._next_revision} was expected: records are missing"
            )

    def _follow_hash(self, block: dict[str, Any]) -> None:
        """Accept the hash that `block` names as its predecessor, if it starts a chain or is the last block's."""
        if not self._last_hash:
            self._last_hash = _read_hash(self._reader, block, "before")
        elif block.get("before") != self._last_hash:
            raise self._reader.tampered_error("the block does not follow the previous block's hash")
        if not self._first_hash:
            self._first_hash = self._last_hash

    def _read_records(self, block: dict[str, Any]) -> list[list[Any]]:
        """Read the records of `block`, and return the hashed values of each."""
        count = _read_integer(self._reader, block, "count")
        revisions = range(self._next_revision, self._next_revision + count)
        records = [_read_hashed_fields(self._reader, each) for each in revisions]
        self._next_revision += count
        self._record_count += count
        return records


def _read_gap(reader: _ExportReader, line: dict[str, Any], revision: int) -> tuple[int, int]:
    first, last = _read_integer(reader, line, "first"), _read_integer(reader, line, "last")
    if not revision == first <= last:
        raise reader.tampered_error(f"the gap is empty, or does not begin at revision {revision}")
    return first, last


def _is_restore(expected: int, first: int) -> bool:
    """Return whether a restore explains a jump from revision `expected` to `first`. The hash chain must still span the jump."""
    return first > expected and first % REVISIONS_PER_INCARNATION == 1


class _ExportReader:
    """A reader of JSON lines that tracks the current line number and block."""

    def __init__(self, lines: Iterable[str | bytes]) -> None:
        self._lines: Iterator[str | bytes] = iter(lines)
        self._number = 0
        self._block: int | None = None

    def enter_block(self, first_revision: int) -> None:
        self._block = first_revision

    def leave_blocks(self) -> None:
        self._block = None

    def read_json_line(self) -> dict[str, Any]:
        line = self._next_nonblank_line()
        if line is None:
            raise self.tampered_error(
                "the file was cut off" if self._number > 1 else "the file is empty"
            )
        try:
            if isinstance(line, str):
                require_utf8(line, self._number)
            found = json.loads(line, object_pairs_hook=_reject_duplicate_fields)
        except UnreadableFile as error:
            raise self.tampered_error(f"the file {error}") from None
        except _DuplicateField as error:
            raise self.tampered_error(f"the field {error.args[0]!r} appears twice") from None
        except (ValueError, RecursionError) as error:
            raise self.tampered_error("the line is not JSON") from error
        if not isinstance(found, dict):
            raise self.tampered_error("the line is not an object")
        return found

    def expect_line(self, kind: str) -> dict[str, Any]:
        found = self.read_json_line()
        if found.get("line") != kind:
            raise self.tampered_error(f"a line {kind!r} was expected")
        return found

    def expect_end(self) -> None:
        if self._next_nonblank_line() is not None:
            raise self.tampered_error("the file has extra data after the end line")

    def _next_nonblank_line(self) -> str | bytes | None:
        """Return the next non-blank line, or None at the end of the file."""
        for read in self._lines:
            self._number += 1
            line = _strip_bom(read) if self._number == 1 else read
            if line and not line.isspace():
                return line
        self._number += 1
        return None

    def tampered_error(self, reason: str) -> Tampered:
        return Tampered(reason, line=self._number, block=self._block)


class _DuplicateField(ValueError):
    """A JSON object repeats a field, so different parsers could show different values."""


def _reject_duplicate_fields(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) < len(pairs):
        names = [name for name, _ in pairs]
        raise _DuplicateField(next(name for name in names if names.count(name) > 1))
    return found


def _strip_bom(line: str | bytes) -> str | bytes:
    """Remove a leading byte-order mark from a line."""
    if isinstance(line, str):
        return line.removeprefix("\ufeff")
    return line.removeprefix(codecs.BOM_UTF8)


def _read_hashed_fields(reader: _ExportReader, revision: int) -> list[Any]:
    """Read the next record, check its revision, and return the values that are hashed."""
    record = reader.read_json_line()
    if record.get("revision") != revision:
        raise reader.tampered_error(f"record {revision} was expected")
    if unknown := record.keys() - {"revision", *HASHED_FIELDS}:
        raise reader.tampered_error(
            f"{min(unknown)!r} is not a record field, and no hash covers it"
        )
    members = [record.get(name) for name in HASHED_FIELDS]
    while len(members) > REQUIRED_FIELD_COUNT and members[-1] is None:
        members.pop()
    return members


def _block_hash(before: str, first: int, records: list[list[Any]]) -> str:
    packed: bytes = msgpack.packb(records, unicode_errors="surrogatepass")
    data = bytes.fromhex(before) + first.to_bytes(8, "big") + packed
    return hashlib.blake2b(data, digest_size=32).hexdigest()


def _read_integer(reader: _ExportReader, line: dict[str, Any], name: str) -> int:
    value = line.get(name)
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value < 2**53:
        raise reader.tampered_error(f"{name} is not a non-negative integer")
    return value


def _read_hash(reader: _ExportReader, line: dict[str, Any], name: str) -> str:
    value = line.get(name)
    try:
        if isinstance(value, str) and len(bytes.fromhex(value)) == 32:
            return value
    except ValueError:
        pass  # reported below
    raise reader.tampered_error(f"{name} is not a hash")
