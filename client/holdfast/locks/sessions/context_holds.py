"""The locks of a blocking client under which the current code runs.

Being on a lock's thread is not enough, because an event loop runs all its tasks on one thread:

    time 0  task A acquires k with the blocking client, and awaits the provider
    time 1  task B, on the same thread, asks for k with `reentrant=True`; it must be refused
    time 2  a task that A has started asks the same; it works under A's lock, and may enter

So each `contextvars` context has a linked list of its locks, newest first. A copy of a context, as in a child task, shares the
older records, and adds its own.
"""

from __future__ import annotations

import contextvars
from typing import TYPE_CHECKING, Final

from holdfast.locks.sessions.hold import AcquireRecord

if TYPE_CHECKING:
    from holdfast.locks.sessions.hold import ClientHold

ENDED_RECORDS_MAX: Final = 128
"""The number of records by which a short list may grow before those of ended locks are unlinked."""

newest_record: Final[contextvars.ContextVar[AcquireRecord | None]] = contextvars.ContextVar(
    "holdfast acquire record", default=None
)
"""The head of the current context's list. Walk it with a loop, because an abandoned generator can swallow Ctrl-C."""


def list_in_context(hold: ClientHold, client: int) -> None:
    """Add `hold`, a lock of the client with the number `client`, to the list of the current context."""
    previous = newest_record.get()
    if previous is not None and previous.room <= 0:
        _drop_ended_records(previous)
    room = ENDED_RECORDS_MAX if previous is None else previous.room - 1
    hold.record = AcquireRecord(client, hold, previous, room)
    newest_record.set(hold.record)


def is_in_context(hold: ClientHold) -> bool:
    """Return whether the current code runs under `hold`, given that it runs on the hold's task or thread."""
    if hold.record is None:
        return True  # with the asynchronous client, being on the holder's task is enough
    record = newest_record.get()
    while record is not None and record is not hold.record:
        record = record.previous
    return record is not None


def _drop_ended_records(newest: AcquireRecord) -> None:
    """Unlink the records of ended locks behind `newest`. The list may then grow by its own length."""
    oldest_kept = newest
    kept_count = 0
    record = newest.previous
    while record is not None:
        if record.hold is not None:
            oldest_kept.previous = record
            oldest_kept = record
            kept_count += 1
        record = record.previous
    oldest_kept.previous = None
    newest.room = ENDED_RECORDS_MAX + kept_count
