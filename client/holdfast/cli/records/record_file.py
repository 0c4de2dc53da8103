"""The file of `holdfast records export`: JSON Lines in ASCII, with a checksum after each block of records.

    {"line":"records","format":1,"prefix":"","floor":41,"store":"postgresql","exported_at":"2026-11-24T09:30:00+00:00"}
    {"key":"payments/1","digest":"...","result":"...","retain_ms":86400000}      a `PortableRecord`
    {"line":"check","records":1000,"floor":41,"sha256":"..."}                    after every `BLOCK_RECORDS` records
    {"line":"end","records":1234,"floor":45,"sha256":"..."}                      a file without it was cut off

`sha256` covers the header and all records so far, each with a line feed, and then that line's `floor` in decimal. The reader
re-encodes each line before hashing, so a tool such as jq may safely change spaces, escapes and the order of fields.

Invariant: the reader yields a record only after its checksum has matched, so no damaged record is imported even from a pipe.
"""

from __future__ import annotations

import gzip
import hashlib
import io
import json
import re
import zlib
from collections.abc import Iterable, Iterator
from typing import IO, TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from holdfast import wire
from holdfast.runtime.text.small_files import UnreadableFile, require_utf8
from holdfast.table.portable import HIGH_FLOOR_ADVICE, Count, PortableRecord
from holdfast.table.rules.validation import check_portable_record

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

FORMAT: Final = 1
BLOCK_RECORDS: Final = 1_000
"""The records between two checksums, which a reader keeps in memory."""
LINE_CHARS_MAX: Final = 64 * 1024
"""The longest line that a reader accepts: twice the longest record, whose result has only control characters."""
BLANK_LINES_MAX: Final = 1_000
"""The most blank lines in a row that a reader skips."""
SHOWN_CHARS_MAX: Final = 40

_GZIP_MAGIC: Final = b"\x1f\x8b"
_WRITE_EXPORT: Final = "write an export with `holdfast records export`"
_EXPORT_AGAIN: Final = "copy or export the file again"
_NOT_ASCII: Final = re.compile(r"[^\x00-\x7e]+")


class InvalidExport(Exception):
    """An export file is malformed, damaged or truncated. The message gives the line number, the problem and the remedy."""


class Header(msgspec.Struct, frozen=True, tag_field="line", tag="records"):
    """The first line of an export. `store` is the kind of the source store, never its address."""

    format: int
    prefix: str
    floor: Count
    store: str
    exported_at: str


class _Check(msgspec.Struct, frozen=True, tag_field="line", tag="check"):
    records: Count
    floor: Count
    sha256: str


class _End(_Check, frozen=True, tag="end"):
    pass


class Block(NamedTuple):
    """A block of exported records whose checksum matched, as (record, maximum JSON size). `floor` bounds the source's tokens."""

    records: list[tuple[PortableRecord, int]]
    floor: int


_decode_record: Final = msgspec.json.Decoder(PortableRecord).decode
_decode_check: Final = msgspec.json.Decoder(_Check | _End).decode


class _Checksum:
    """The running checksum of a file."""

    def __init__(self) -> None:
        self._hash = hashlib.sha256()
        self.add = self._hash.update

    def compute(self, floor: int) -> str:
        final = self._hash.copy()
        final.update(b"%d" % floor)
        return final.hexdigest()


def _encode_line(value: msgspec.Struct) -> bytes:
    """Encode `value` as one JSON line in printable ASCII, so that it survives code page conversions and is safe in a terminal."""
    line = msgspec.json.encode(value) + b"\n"
    if line.isascii() and b"\x7f" not in line:
        return line
    return _NOT_ASCII.sub(lambda found: json.dumps(found[0])[1:-1], line.decode()).encode()


def measure_record(record: PortableRecord) -> int:
    """Return the most bytes that `record` takes as JSON."""
    return len(_encode_line(record))


class ExportWriter:
    """Writes exported records and their checksums to a stream. The export is complete only after `finish`."""

    def __init__(self, stream: IO[bytes], header: Header) -> None:
        self.count = 0
        self.floor = header.floor
        self._stream = stream
        self._checksum = _Checksum()
        line = _encode_line(header)
        self._checksum.add(line)
        stream.write(line)

    def write(self, records: Iterable[PortableRecord], floor: int) -> None:
        """Write `records`, with a checksum after each full block. `floor` is the source store's fencing token high-water mark."""
        self.floor = max(self.floor, floor)
        for record in records:
            self._stream.write(line := _encode_line(record))
            self._checksum.add(line)
            self.count += 1
            if self.count % BLOCK_RECORDS == 0:
                self._stream.write(self._encode_check(_Check))
        self._stream.flush()

    def finish(self) -> None:
        """Write the last line, whose record count and checksum mark the export as complete."""
        self._stream.write(self._encode_check(_End))
        self._stream.flush()

    def _encode_check(self, kind: type[_Check]) -> bytes:
        return _encode_line(kind(self.count, self.floor, self._checksum.compute(self.floor)))


class ExportReader:
    """Reads an export from a stream, which may be compressed with gzip and have a byte-order mark, CRLF and blank lines.

    The constructor reads the header. The constructor and `read_blocks` raise `InvalidExport`.
    """

    def __init__(self, stream: IO[bytes]) -> None:
        self._number = 0
        self._checksum = _Checksum()
        self._lines = self._read_lines(stream)
        first = next(self._lines, None)
        if first is None:
            raise InvalidExport("it is empty; check that `holdfast records export` has succeeded")
        self.header = self._parse_header(first)
        self._require_importable(self.header.floor)
        self._checksum.add(_encode_line(self.header))

    def read_blocks(self) -> Iterator[Block]:
        """Yield each block of records after verifying its checksum. Even an export without records yields one block."""
        records: list[tuple[PortableRecord, int]] = []
        count, first = 0, 1
        for line in self._lines:
            parsed = self._parse_line(line)
            if isinstance(parsed, PortableRecord):
                if len(records) == BLOCK_RECORDS:
                    raise self._build_error(f"a checksum is missing; {_EXPORT_AGAIN}")
                self._checksum.add(written := _encode_line(parsed))
                records.append((parsed, len(written)))
                continue
            count += len(records)
            self._verify(parsed, count, first)
            self._require_importable(parsed.floor)
            if type(parsed) is _End and next(self._lines, None) is not None:
                raise self._build_error("text follows the end line; import each export by itself")
            yield Block(records, parsed.floor)
            if type(parsed) is _End:
                return
            records, first = [], self._number + 1
        raise InvalidExport(
            f"it is cut off after line {self._number:,}: the end line is missing; {_EXPORT_AGAIN}"
        )

    def _read_lines(self, stream: IO[bytes]) -> Iterator[bytes]:
        """Yield the lines that are not blank, as UTF-8 without surrounding white space."""
        blank_lines = 0
        try:
            text = _open_text(stream)
            while line := text.readline(LINE_CHARS_MAX + 1):
                self._number += 1
                require_utf8(line, self._number)
                if len(line) > LINE_CHARS_MAX:
                    raise self._build_error(
                        f"it has more than {LINE_CHARS_MAX:,} characters, unlike any line of an export; check that this is "
                        "the right file"
                    )
                if stripped := line.encode().strip():
                    blank_lines = 0
                    yield stripped
                elif (blank_lines := blank_lines + 1) > BLANK_LINES_MAX:
                    raise self._build_error("there are only blank lines; check the file")
        except UnreadableFile as error:
            raise InvalidExport(f"it {error}, or {_WRITE_EXPORT}") from None
        except (EOFError, zlib.error, gzip.BadGzipFile) as error:
            raise InvalidExport(
                f"it is cut off or damaged after line {self._number:,} ({error}); {_EXPORT_AGAIN}"
            ) from None

    def _parse_header(self, line: bytes) -> Header:
        fields = _decode_object(line)
        if fields.get("line") != "records":
            raise self._build_error(
                f"{_quote_start(line)} is not the header of an export, which has one JSON object on each line; {_WRITE_EXPORT}"
            )
        if type(version := fields.get("format")) is int and version > FORMAT:
            raise self._build_error(
                f"the export has format {version}, but this version of holdfast reads format {FORMAT}; upgrade holdfast"
            )
        try:
            return msgspec.convert(fields, Header)
        except msgspec.ValidationError as error:
            raise self._build_error(f"the header is invalid ({error}); {_EXPORT_AGAIN}") from None

    def _parse_line(self, line: bytes) -> PortableRecord | _Check:
        try:
            record = _decode_record(line)
        except msgspec.DecodeError as error:
            return self._parse_check(line, error)
        if (refusal := check_portable_record(record, self.header.prefix)) is not None:
            raise self._build_error(f"the record is invalid ({refusal.detail}); {_EXPORT_AGAIN}")
        return record

    def _parse_check(self, line: bytes, record_error: Exception) -> _Check:
        try:
            check: _Check = _decode_check(line)
        except (msgspec.DecodeError, RecursionError) as error:
            fields = _decode_object(line)
            fault = record_error if fields and "line" not in fields else error
            raise self._build_error(
                f"it is cut off or damaged ({fault}): {_quote_start(line)}; {_EXPORT_AGAIN}"
            ) from None
        return check

    def _verify(self, check: _Check, count: int, first: int) -> None:
        lines = f"lines {first:,} to {self._number:,}"
        if check.records != count:
            raise InvalidExport(
                f"{lines}: records were removed or added ({count:,} so far, not {check.records:,}); {_EXPORT_AGAIN}. To "
                "move only some keys, export with --prefix"
            )
        if check.sha256 != self._checksum.compute(check.floor):
            raise InvalidExport(
                f"{lines}: the checksum does not match, so a line was edited or damaged; {_EXPORT_AGAIN}"
            )

    def _require_importable(self, floor: int) -> None:
        if floor > wire.IMPORTED_FLOOR_MAX:
            raise self._build_error(f"the fence floor is {floor}, but {HIGH_FLOOR_ADVICE}")

    def _build_error(self, fault: str) -> InvalidExport:
        return InvalidExport(f"line {self._number:,}: {fault}")


class _RewoundStream(io.RawIOBase):
    """A stream that replays the already consumed bytes `head`, and then reads from the stream `rest`. It never closes `rest`."""

    def __init__(self, head: bytes, rest: Any) -> None:
        self._head, self._rest = io.BytesIO(head), rest

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: WriteableBuffer) -> int:
        return self._head.readinto(buffer) or int(self._rest.readinto1(buffer))


def _open_text(stream: IO[bytes]) -> io.TextIOWrapper:
    """Wrap `stream` as text without seeking, decompressing gzip if needed."""
    head = stream.read(len(_GZIP_MAGIC))
    whole = io.BufferedReader(_RewoundStream(head, stream))
    content = gzip.GzipFile(fileobj=whole) if head == _GZIP_MAGIC else whole
    return io.TextIOWrapper(content, "utf-8-sig", errors="surrogateescape")


def _decode_object(line: bytes) -> dict[str, Any]:
    """Parse `line` as a JSON object. Return an empty dict if it is not one."""
    try:
        return msgspec.json.decode(line, type=dict[str, Any])
    except msgspec.DecodeError, RecursionError:
        return {}


def _quote_start(line: bytes) -> str:
    text = line.decode()
    return repr(text[:SHOWN_CHARS_MAX] + "..." * (len(text) > SHOWN_CHARS_MAX))
