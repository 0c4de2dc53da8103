"""The format of a frozen log, and the replay that observes a lock table on it.

The same code records a release and checks later versions against the record. As a script it runs on the release's packages, so it
imports none of its siblings. It then reads a `Job` from stdin, and writes a `FrozenLevel` to stdout.

Never change how a `Checkpoint` is computed: the releases that computed the frozen ones are not run again.
"""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import json
import lzma
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec

from holdfast.table.formats.codec import decode_entry
from holdfast.table.limits.definitions import Limits, Quota
from holdfast.table.machine import Machine

FILE_NAME: Final = "logs.msgpack.xz"
CHECKPOINT_ENTRIES: Final = 25
"""The entries between two checkpoints. Hashing the state costs as much as applying a few of them."""
ENTRIES_AFTER_RISE: Final = 8
"""The entries that follow a rise. They use the deadlines and the usage of quotas, which a migration rebuilds and no hash covers."""


class Log(msgspec.Struct, frozen=True):
    """Encoded entries of one format level, and the limits of the empty lock table that applies them."""

    name: str
    limits: dict[str, Any]
    entries: list[bytes]


class Checkpoint(msgspec.Struct, frozen=True):
    """The hash of the state after the entries from `start` to before `end`, and the digest of their outcomes."""

    start: int
    end: int
    state_hash: str
    outcomes_digest: str


class FrozenLog(Log, frozen=True):
    """A log, with the checkpoints that a release reached and the snapshots that it wrote, by the number of applied entries."""

    checkpoints: list[Checkpoint]
    snapshots: dict[int, bytes]

    @property
    def middle(self) -> int:
        """The number of entries before the first snapshot. The other one follows the last entry."""
        return min(self.snapshots)


class FrozenLevel(msgspec.Struct, frozen=True):
    """What the release of one format level has recorded.

    Attributes:
        release: The release's version or commit.
        logs: The logs of its own level.
        rises: The result of `replay_rise` to its level, for each older level and each name of a log.
    """

    release: str
    logs: list[FrozenLog]
    rises: dict[int, dict[str, list[Checkpoint]]]


class Job(msgspec.Struct, frozen=True):
    """The request to record a `FrozenLevel`, from new logs and from the frozen logs of the older levels."""

    release: str
    level: int
    logs: list[Log]
    older: dict[int, list[FrozenLog]]


def read_level(directory: Path) -> FrozenLevel:
    """Read the frozen logs from the directory of a format level."""
    data = lzma.decompress((directory / FILE_NAME).read_bytes())
    return msgspec.msgpack.decode(data, type=FrozenLevel)


def build_limits(log: Log) -> Limits:
    """Return the limits with which a log begins."""
    quotas = tuple(Quota(**each) for each in log.limits["quotas"])
    return Limits(**{**log.limits, "quotas": quotas})


def replay(machine: Machine, entries: Sequence[bytes], start: int = 0) -> Iterator[Checkpoint]:
    """Apply the entries from `start` on, and yield a checkpoint after each `CHECKPOINT_ENTRIES` and at the end."""
    for first in range(start, len(entries), CHECKPOINT_ENTRIES):
        yield _apply_entries(machine, entries[first : first + CHECKPOINT_ENTRIES], first)


def replay_rise(log: FrozenLog, level: int) -> list[Checkpoint]:
    """Raise the state in the middle of a log to `level` in one step, and continue the log at that level for a few entries."""
    machine = Machine.restore(log.snapshots[log.middle], build_limits(log))
    following = log.entries[log.middle : log.middle + ENTRIES_AFTER_RISE]
    raised = [each[:1] + bytes([level]) + each[2:] for each in following]
    empty_entry = msgspec.msgpack.encode([level, 0, 0, [], 0])
    return [_apply_entries(machine, each, log.middle) for each in ([empty_entry], raised)]


def _apply_entries(machine: Machine, entries: Sequence[bytes], start: int) -> Checkpoint:
    outcomes = [
        [index, *origin, type(outcome).__name__, _describe(outcome)]
        for index, entry in enumerate(entries)
        for origin, outcome in machine.apply(decode_entry(entry))
    ]
    text = json.dumps(outcomes, sort_keys=True, default=_describe)
    digest = hashlib.blake2b(text.encode(), digest_size=16).hexdigest()
    return Checkpoint(start, start + len(entries), machine.state_hash().hex(), digest)


def _describe(value: msgspec.Struct) -> dict[str, Any]:
    """Return the fields of an outcome, or of a part of one, in a form that all releases share.

    A field with its default is left out, so that a version may add fields. So is the text of a refusal, which a version may
    reword. The details of an attempt stand beside the other fields of a grant, as they did up to format level 8.
    """
    described = {
        name: field
        for name, default in list_defaults(type(value))
        if (field := getattr(value, name)) != default and name != "detail"
    }
    if "attempt" in described:
        described |= _describe(described.pop("attempt"))
    return described


@functools.cache
def list_defaults(kind: type[msgspec.Struct]) -> list[tuple[str, Any]]:
    """Return the name and the default of each field of a struct."""
    return [(each.name, each.default) for each in msgspec.structs.fields(kind)]


def _record_log(log: Log) -> FrozenLog:
    limits = build_limits(log)
    machine, checkpoints, snapshots = Machine(limits), [], {}
    middle = max(1, len(log.entries) // CHECKPOINT_ENTRIES // 2) * CHECKPOINT_ENTRIES
    if middle >= len(log.entries):
        raise SystemExit(f"the log {log.name!r} ends before its first snapshot; make it longer")
    for checkpoint in replay(machine, log.entries):
        checkpoints.append(checkpoint)
        if checkpoint.end in (middle, len(log.entries)):
            snapshots[checkpoint.end] = machine.snapshot()
    return FrozenLog(log.name, dataclasses.asdict(limits), log.entries, checkpoints, snapshots)


def record_level(job: Job) -> FrozenLevel:
    """Record what the imported lock table makes of the logs of a job."""
    if decode_entry(job.logs[0].entries[0]).operations == ():  # it would ignore every entry
        raise SystemExit(
            f"this code cannot read format level {job.level}; use that level's release"
        )
    rises = {
        level: {log.name: replay_rise(log, job.level) for log in logs}
        for level, logs in job.older.items()
    }
    return FrozenLevel(job.release, [_record_log(log) for log in job.logs], rises)


if __name__ == "__main__":
    frozen = record_level(msgspec.msgpack.decode(sys.stdin.buffer.read(), type=Job))
    sys.stdout.buffer.write(msgspec.msgpack.encode(frozen))
