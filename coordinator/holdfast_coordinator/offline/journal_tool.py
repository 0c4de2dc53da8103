"""Reads and decodes a node's journal offline, for `holdfast journal verify` and `dump`.

Nothing on disk is modified. Session IDs are secret and are truncated; keys and owners are shown, because finding them
is the purpose of a dump.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from holdfast.table.formats.codec import EMPTY_ENTRY, decode_entry
from holdfast_coordinator.raft.core import messages
from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_coordinator.raft.storage.verification import read_verified_journal

SESSION_CHARS_SHOWN = 6


class CorruptJournalError(ValueError):
    """The journal is unreadable; the message is the error that a node would report at start-up."""


def verify_journal(path: Path) -> dict[str, Any]:
    """Verify the journal in the data directory `path` and return a summary, or raise `CorruptJournalError`."""
    try:
        found = read_verified_journal(path)
    except EngineFailure as failure:
        raise CorruptJournalError(str(failure)) from failure
    fields = dataclasses.asdict(dataclasses.replace(found, entries=()))
    del fields["entries"]
    unreadable = [
        entry[1] for entry in found.entries if _describe_entry(entry)["type"] == "unknown"
    ]
    return fields | {"entries": len(found.entries), "unreadable_entries": unreadable}


def iter_log_entries(
    path: Path, first: int | None = None, last: int | None = None
) -> Iterator[dict[str, Any]]:
    """Yield the decoded log entries from index `first` to `last`, inclusive.

    Raises `CorruptJournalError` before the first entry if the journal is unreadable.
    """
    try:
        entries = read_verified_journal(path).entries
    except EngineFailure as failure:
        raise CorruptJournalError(str(failure)) from failure
    for entry in entries:
        if (first is None or entry[1] >= first) and (last is None or entry[1] <= last):
            yield _describe_entry(entry)


def _describe_entry(entry: tuple[bytes, int, int]) -> dict[str, Any]:
    command, index, term = entry
    described: dict[str, Any] = {"index": index, "term": term, "bytes": len(command)}
    if command == messages.ENTRY_NO_OP:
        return described | {"type": "leader began"}
    if command[:1] == messages.ENTRY_ADMIT:
        try:
            node, directory = messages.decode_admit_entry(command)
        except messages.MessageError:
            return described | {"type": "unknown"}
        return described | {"type": "node replaced", "node": node, "directory": directory}
    batch = decode_entry(command[1:]) if command[:1] == messages.ENTRY_APPLICATION else EMPTY_ENTRY
    if batch is EMPTY_ENTRY:
        return described | {"type": "unknown"}
    operations = [
        {
            "origin": f"{origin.node}/{origin.boot}/{origin.sequence}",
            "operation": type(operation).__name__,
            **_describe_operation_fields(operation),
        }
        for origin, operation in batch.operations
    ]
    return described | {
        "type": "batch",
        "elapsed_ms": batch.elapsed_ms,
        "operations": operations,
    }


def _describe_operation_fields(operation: Any) -> dict[str, Any]:
    fields = {
        name: value
        for name in operation.__struct_fields__
        if (value := msgspec.to_builtins(getattr(operation, name))) is not None
    }
    if "session" in fields:
        fields["session"] = f"{fields['session'][:SESSION_CHARS_SHOWN]}..."
    return fields
