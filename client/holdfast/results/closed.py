"""Result types for done, in-doubt and delayed keys, checkpoints, force-releases and deadlocks. Durations are in seconds."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Literal

from holdfast.wire import RECORDED_OVERDUE, RECORDED_PENDING, read_error_name

ClosedBy = Literal["delay", "in_doubt", "pending", "done"]


@dataclass(frozen=True, slots=True)
class Doubt:
    """The details of a key that is in doubt, pending or delayed.

    Attributes:
        age: Seconds since the end of the last attempt that may have had an effect, by the store's clock.
        error: The class of the error that ended the first attempt. None if its worker reported none, as after a crash.
        arguments: The arguments that `keep=` has stored, as a JSON object.
        check_after: Seconds until a pending key is due for a provider lookup: 0 if it is overdue, and None if it is not pending.
        later_attempts: The number of attempts and lookups that have ended since the first.
        later_age: Seconds since the latest attempt or lookup ended.
        later_at: When the latest attempt or lookup ended.
        later_error: The error class of the latest attempt or lookup, or `expired` or `forced`.
        recovering: Whether a call holds the key right now.
        note: What a payment has recorded of its outcome, as JSON.
        has_empty_note: Whether a payment has begun or adopted the doubt, and has recorded no outcome.
    """

    age: float
    error: str | None = None
    arguments: str | None = field(default=None, repr=False)
    check_after: float | None = None
    later_attempts: int = 0
    later_age: float | None = None
    later_at: datetime | None = None
    later_error: str | None = None
    recovering: bool = False
    note: str | None = None
    has_empty_note: bool = False


@dataclass(frozen=True, slots=True)
class Closure:
    """A key that is not held but cannot be acquired.

    Attributes:
        key: The closed key.
        by: `delay` (temporarily, after an unclean end), `in_doubt` (until settled or resolved), `pending` (the provider will
            decide; in doubt again when overdue), `done` (its work is completed) or `declined` (with a final error).
        token: The token of the hold that closed the key. A later attempt replaces it only if it may have run the handler.
        ended: How that hold ended: `released`, `completed`, `expired` or `forced`.
        remaining: Seconds until the key reopens, or None if it stays closed until resolved.
        result: The stored result of a done key.
        owner: The owner name of the first hold that closed the key, if `ended_at` is known.
        context: The name of that hold's task or thread, if `ended_at` is known.
        ended_at: When that hold ended. For a done key, only `explain` looks it up in the history.
        doubt: The details of a key without a result. None in an exception.
    """

    key: str
    by: str
    token: int
    ended: str
    remaining: float | None
    result: str | None
    owner: str | None = field(default=None, compare=False)
    context: str | None = field(default=None, compare=False)
    ended_at: datetime | None = field(default=None, compare=False)
    doubt: Doubt | None = field(default=None, compare=False)

    @property
    def error(self) -> str | None:
        """The class name of the exception that declined the key or first left it in doubt, or None."""
        if self.result is not None:
            return read_error_name(self.result)
        return None if self.doubt is None else self.doubt.error

    @property
    def recorded(self) -> str:
        """The condition for `resolve`: the result, a payment's note, a marker of a pending or overdue key, or an empty string."""
        doubt = self.doubt
        if self.result:
            return self.result
        if doubt is not None and doubt.note:
            return doubt.note
        if self.by == "pending":
            return RECORDED_PENDING
        if doubt is not None and doubt.check_after is not None:
            return RECORDED_OVERDUE
        return ""

    @property
    def failed(self) -> bool:
        """Whether the key was closed by a hold that was released after an error."""
        return self.ended == "released"


@dataclass(frozen=True, slots=True)
class ClosedPage:
    """One page of closed keys.

    Attributes:
        closed: The closed keys, sorted by key.
        next: The `after` argument for the next page, or None on the last page.
        raw: The decoded response body.
    """

    closed: tuple[Closure, ...]
    next: str | None
    raw: Mapping[str, Any] = field(repr=False, compare=False)


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """The progress that a lock holder has stored.

    Attributes:
        token: The token of the hold that stored the checkpoint.
        value: The stored text.
    """

    token: int
    value: str


@dataclass(frozen=True, slots=True)
class Forced:
    """The result of a force-release.

    Attributes:
        tokens: The tokens of the holds that were ended.
        floor: A fencing token above `tokens` and below all future grants. Give it to the resource to fence out the old holders.
        other_keys: The further keys of those holds, which have lost them too. Empty for a repeat.
        is_repeat: Whether an earlier request had ended the hold. That may be a try of this call whose response was lost.
    """

    tokens: tuple[int, ...]
    floor: int
    other_keys: tuple[str, ...] = field(default=(), compare=False)
    is_repeat: bool = field(default=False, compare=False)


@dataclass(frozen=True, slots=True)
class Blocked:
    """One waiting task in a deadlock cycle.

    Attributes:
        session_ref: The public identifier of the task's session.
        context: The name of the task or thread.
        owner: The owner name that the client gave.
        key: The key that the task waits for.
        token: The token with which the next task in the cycle holds `key`, or None if that task is queued ahead.
    """

    session_ref: str | None
    context: str | None
    owner: str | None
    key: str
    token: int | None
