"""The `holdfast records` commands, which export the records of `once` to a file, and import such a file."""

from __future__ import annotations

import contextlib
import errno
import itertools
import logging
import signal
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any, Final

import click
import msgspec

import holdfast
from holdfast import wire
from holdfast.cli import connection, exit_codes, streams
from holdfast.cli.arguments import INPUT_FILE, OUTPUT_FILE
from holdfast.cli.connection import endpoints_option
from holdfast.cli.errors import print_error_and_get_exit_code
from holdfast.cli.formatting import format_count, format_time
from holdfast.cli.options import json_option, operator_option, prefix_option
from holdfast.cli.output import (
    Progress,
    fail,
    print_error,
    print_json,
    print_line,
    print_notice,
    print_warning,
)
from holdfast.cli.prefix_hint import print_hint_if_pattern
from holdfast.cli.records import periods
from holdfast.cli.records.pass_report import NoticeHandler
from holdfast.cli.records.record_file import (
    FORMAT,
    ExportReader,
    ExportWriter,
    Header,
    InvalidExport,
)
from holdfast.cli.records.record_transfer import (
    CLUSTER_BATCHES_IN_FLIGHT,
    RequestPool,
    advise_on_incarnation,
    find_restore_incarnation,
    import_blocks,
    read_pages,
)
from holdfast.runtime.durations import format_duration
from holdfast.runtime.wall_clock import utc_now
from holdfast.runtime.whole_file import create_whole_file
from holdfast.stores.address import mask_passwords
from holdfast.table.portable import IMPORT_CONFLICTS, ImportOutcome, PortableRecord

CONFLICTS_SHOWN_MAX: Final = 20

_OUTCOMES: Final[dict[ImportOutcome, str]] = {
    "added": "added",
    "updated": "updated, after an earlier import had brought their doubt",
    "unchanged": "already there",
    "already_done": "without a result in the export, but done here",
    **{outcome: f"in conflict: {reason}" for outcome, reason in IMPORT_CONFLICTS.items()},
}


@click.group(short_help="Export and import the records of `once`.")
def records() -> None:
    """Copy results, digests, doubts, kept arguments and the fence floor between clusters and SQL stores.

    \b
      holdfast records export --endpoints postgresql://db/locks records.jsonl
      holdfast records import --operator ops records.jsonl

    These commands are for files, for some of the keys, and for merging stores. They stop no worker, and workers on different
    stores do not exclude each other. To change stores, use `holdfast move`.
    """


@records.command("export", short_help="Write the records of a store to a file.")
@click.argument("file", type=OUTPUT_FILE, default="-")
@prefix_option
@click.option("--force", is_flag=True, help="Replace FILE if it exists.")
@endpoints_option
@json_option
def export_records(file: Path, prefix: str, force: bool, endpoints: str, as_json: bool) -> None:
    """Write the results and doubts of a store to FILE, or to standard output if FILE is - or omitted.

    The store may be in use; a running attempt is exported as a doubt. FILE appears only when it is whole, and only its owner can
    read it. On a cluster, this needs the rights `admin` and `read` for all keys. It warns if the fence floor is above 2^52, which
    an import refuses.

    \b
    Exit codes:
      0   the export is whole
      1   refused, or FILE cannot be written
      2   invalid arguments, FILE exists, or there is no such store
      69  the store did not respond
    """
    connection.require_existing_store(endpoints)
    is_stdout = file == streams.STANDARD_OUTPUT
    database = connection.find_store_file(endpoints)
    if database is not None and file.exists() and database.samefile(file):
        fail(f"{file} is the store itself; choose another name", exit_codes.USAGE)
    try:
        with (
            _print_client_warnings(),
            _open_pool(endpoints) as pool,
            _create(file, force) as out,
            periods.explain_refusal("export records", "`admin` and `read` for all keys"),
        ):
            summary = _write_export(pool, prefix, endpoints, out)
    except holdfast.HoldfastError as error:
        raise click.exceptions.Exit(print_error_and_get_exit_code(error)) from error
    except OSError as error:
        if error.errno == errno.EPIPE:
            fail("the export is incomplete, because its reader has exited", exit_codes.FAILED)
        if is_stdout:
            raise
        code = exit_codes.USAGE if error.errno == errno.EEXIST else exit_codes.FAILED
        fail(f"{file}: {error.strerror or error}", code)
    source = mask_passwords(endpoints)
    text = (
        f"exported {format_count(summary['records'], 'record')} ({summary['results']:,} with a result, {summary['doubts']:,} "
        f"in doubt or pending) and the fence floor {summary['floor']} from {source}"
    )
    if is_stdout:
        print_notice(text)
    elif as_json:
        print_json({"file": str(file), "prefix": prefix, **summary})
    else:
        print_line(f"{text} to {file}")
    if not summary["records"]:
        below = f" whose key starts with {prefix!r}; check --prefix and" if prefix else "; check"
        print_warning(f"warning: {source} has no records{below} --endpoints")
        print_hint_if_pattern(prefix)


@contextlib.contextmanager
def _print_client_warnings() -> Iterator[None]:
    """Print the client's warnings, such as that of a floor that is too high to import, to standard error as notices."""
    log, handler = logging.getLogger("holdfast"), NoticeHandler()
    log.addHandler(handler)
    try:
        yield
    finally:
        log.removeHandler(handler)


def _open_pool(endpoints: str) -> RequestPool:
    threads = CLUSTER_BATCHES_IN_FLIGHT if _is_cluster(endpoints) else 1
    return RequestPool(connection.connect_blocking(endpoints), threads)


def _is_cluster(endpoints: str) -> bool:
    return connection.find_store_kind(endpoints) is None


def _create(file: Path, force: bool) -> contextlib.AbstractContextManager[IO[bytes]]:
    if streams.is_stream(file):
        return streams.open_output_stream(file)
    return create_whole_file(file, may_replace=force, notify=print_notice)


def _write_export(
    pool: RequestPool, prefix: str, endpoints: str, stream: IO[bytes]
) -> dict[str, int]:
    """Write the records under `prefix` to `stream`. Return the record counts and the source's fencing token high-water mark."""
    progress, results, doubts = Progress(), 0, 0
    started = format_time(utc_now())
    pages = read_pages(pool, prefix, is_cluster=_is_cluster(endpoints))
    first = next(pages)
    header = Header(
        FORMAT, prefix, first.floor, connection.find_store_kind(endpoints) or "cluster", started
    )
    writer = ExportWriter(stream, header)
    for page in itertools.chain([first], pages):
        writer.write(page.records, page.floor)
        results += sum(each.result is not None for each in page.records)
        doubts += sum(each.doubt is not None for each in page.records)
        progress.report(f"exported {format_count(writer.count, 'record')} so far")
    writer.finish()
    return {"records": writer.count, "results": results, "doubts": doubts, "floor": writer.floor}


@records.command("import", short_help="Add the records of an export to a store.")
@click.argument("file", type=INPUT_FILE)
@click.option(
    "--all-conflicts",
    is_flag=True,
    help=f"List every conflict, not only the first {CONFLICTS_SHOWN_MAX}. With --json, each is a line before the summary.",
)
@operator_option
@endpoints_option
@json_option
def import_records(
    file: Path, all_conflicts: bool, operator: str, endpoints: str, as_json: bool
) -> None:
    """Add the records of an export to a store, raise its fences above the source's, and start a verification period.

    FILE is - for standard input, and may be compressed with gzip. A regular file is checked before anything is imported. A key
    with a different record is listed as a conflict and stays as it is. The command is safe to repeat, with the same export or a
    later one. On a cluster, it needs the rights `admin` and `force` for all keys. The period covers only the export's prefix.

    \b
    Exit codes:
      0   the store has every record
      1   there are conflicts, the import was refused, or a pipe broke off
      2   invalid arguments or file; nothing was changed
      69  the store did not respond, or an outcome is unknown; repeat
    """
    name = "standard input" if file == streams.STANDARD_INPUT else file
    with _open_pool(endpoints) as pool, streams.open_input(file) as stream:
        report = _ImportReport(_is_cluster(endpoints), all_conflicts, as_json)
        try:
            _import_stream(pool, stream, operator, endpoints, report)
        except InvalidExport as error:
            print_error(f"{name}: {error}")
            code = exit_codes.USAGE if report.floor is None else exit_codes.FAILED
        except holdfast.HoldfastError as error:
            code = print_error_and_get_exit_code(error)
            if isinstance(error, holdfast.LimitReached) and error.retry_after is None:
                print_error("raise that limit; on a cluster, see `holdfast limits`")
        except KeyboardInterrupt:
            code = 128 + signal.SIGINT
        else:
            report.is_complete = True
            code = exit_codes.FAILED if report.count_conflicts() else exit_codes.OK
    if report.floor is not None:
        report.print_summary(mask_passwords(endpoints))
    elif code == exit_codes.USAGE:
        print_error("nothing was imported")
    raise click.exceptions.Exit(code)


def _import_stream(
    pool: RequestPool, stream: IO[bytes], operator: str, endpoints: str, report: _ImportReport
) -> None:
    progress = Progress()
    total = f" of {_check_file(stream, progress):,}" if stream.seekable() else ""
    reader = ExportReader(stream)
    report.prefix = reader.header.prefix
    connection.announce_new_store(endpoints)
    with periods.explain_refusal("import records", "`admin` and `force` for all keys"):
        for batch, result in import_blocks(pool, reader.read_blocks(), report.prefix, operator):
            report.add(batch, result)
            progress.report(f"imported {report.outcomes.total():,}{total} records so far")


def _check_file(stream: IO[bytes], progress: Progress) -> int:
    """Verify the whole export file in `stream`, rewind the stream, and return the number of records."""
    start, count = stream.tell(), 0
    for block in ExportReader(stream).read_blocks():
        count += len(block.records)
        progress.report(f"checked {format_count(count, 'record')} of the file so far")
    stream.seek(start)
    return count


@dataclass(slots=True)
class _ImportReport:
    """Counts and prints the results of `holdfast records import`, covering only the batches that the store has confirmed."""

    is_cluster: bool
    lists_all_conflicts: bool
    as_json: bool
    prefix: str = ""
    floor: int | None = None
    is_complete: bool = False
    outcomes: Counter[ImportOutcome] = field(default_factory=Counter)
    first_conflicts: list[dict[str, Any]] = field(default_factory=list)

    def count_conflicts(self) -> int:
        return sum(self.outcomes[each] for each in IMPORT_CONFLICTS)

    def add(self, batch: list[PortableRecord], result: holdfast.ImportResult) -> None:
        self.floor = max(self.floor or 0, result.floor)
        self.outcomes.update(result.outcomes)
        for record, outcome in zip(batch, result.outcomes, strict=True):
            if outcome in IMPORT_CONFLICTS:
                self._list_conflict(record, outcome)

    def _list_conflict(self, record: PortableRecord, outcome: ImportOutcome) -> None:
        is_first = len(self.first_conflicts) < CONFLICTS_SHOWN_MAX
        if not (is_first or self.lists_all_conflicts):
            return
        reason, exported = IMPORT_CONFLICTS[outcome], msgspec.to_builtins(record)
        conflict = {"key": record.key, "outcome": outcome, "reason": reason, "exported": exported}
        if is_first:
            self.first_conflicts.append(conflict)
        if not self.as_json:
            has = "" if record.result is None else f"; exported result: {record.result}"
            print_line(f"conflict: {record.key}: {reason}{has}")
        elif self.lists_all_conflicts:
            print_json(conflict)

    def print_summary(self, destination: str) -> None:
        count, conflicts = self.outcomes.total(), self.count_conflicts()
        incarnation = find_restore_incarnation(self.floor or 0) if self.is_cluster else None
        if self.as_json:
            summary = {
                "complete": self.is_complete,
                "records": count,
                "outcomes": {each: self.outcomes[each] for each in _OUTCOMES},
                "conflicts": conflicts,
                "first_conflicts": self.first_conflicts,
                "floor": self.floor,
                "verification_prefix": self.prefix,
                "restore_incarnation_min": incarnation,
            }
            print_json(summary)
        else:
            for line in self._format_summary(destination, incarnation):
                print_line(line)
        if conflicts:
            is_cut = conflicts > CONFLICTS_SHOWN_MAX and not self.lists_all_conflicts
            print_warning(
                f"{format_count(conflicts, 'conflict')}: those keys were left as they are; compare them with `holdfast show KEY`"
                + (". To list them all, repeat the import with --all-conflicts" if is_cut else "")
            )
        if not self.is_complete:
            print_error("the import is incomplete; repeat it before workers use this store")
        elif not count:
            print_warning("warning: the export has no records; check its --endpoints and --prefix")

    def _format_summary(self, destination: str, incarnation: int | None) -> Iterator[str]:
        count = format_count(self.outcomes.total(), "record")
        yield f"{'processed' if self.is_complete else 'stopped after'} {count} for {destination}"
        for outcome, description in _OUTCOMES.items():
            if self.outcomes[outcome]:
                yield f"  {self.outcomes[outcome]:>9,}  {description}"
        yield f"new fences are above {self.floor}"
        if incarnation is not None:
            yield advise_on_incarnation(incarnation)
        length = format_duration(wire.RETAIN_MS_MAX / wire.MS_PER_SECOND)
        yield f"a verification period of {length} has begun for {periods.format_keys(self.prefix)}; see `holdfast verification`"
