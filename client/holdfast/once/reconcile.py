"""The I/O-free logic of `reconcile` for one key: whether the key must wait, and how to check it with the provider.

Invariant: listing a key decides nothing. A key is reopened or rerun only under its lock, based on the age that the store reported
when it granted the lock, before the provider was asked. So any number of `reconcile` runs may overlap.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, fields, replace
from typing import TYPE_CHECKING, Any, Final, Protocol, TypedDict, cast, runtime_checkable

from holdfast.errors import (
    AlreadyDone,
    ClientClosed,
    ClusterReplaced,
    KeyHeld,
    PayloadMismatch,
    Pending,
    Sealed,
    UnknownOutcome,
    Unreachable,
    Unsuitable,
    name_error_class,
)
from holdfast.locks.acquiring.flows import Mark
from holdfast.locks.options import is_number
from holdfast.once.answers import NOT_DONE
from holdfast.once.commits import keep_keys_after_writes
from holdfast.once.flow import PENDING_NOT_FOUND_MESSAGE
from holdfast.once.function import OnceFunction, find_once_function
from holdfast.once.restoring import UNTRUSTED_NOT_FOUND, ArgumentsUnavailable
from holdfast.results.reconciliation import ReconciledKey
from holdfast.runtime.durations import Duration, to_seconds
from holdfast.wire import MS_PER_SECOND

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast.locks.acquiring.flows import Flow
    from holdfast.locks.transactions.sqlalchemy.selection import Selection
    from holdfast.once.flow import OnceCall
    from holdfast.once.restoring import RestoredCall
    from holdfast.results.closed import Closure, Doubt
    from holdfast.results.reconciliation import KeyOutcome

BACKOFF_FRACTION: Final = 0.1
BACKOFF_FACTOR_MAX: Final = 5
"""After a lookup without a result, a key is skipped for `BACKOFF_FRACTION` of its age, up to this many times `older_than`."""

CONCURRENT_WAIT_SECONDS: Final = 5.0
"""The wait for a lock in a pass with several workers, which may need the same `lock=` key. A single worker does not wait."""

CONCURRENCY_MAX: Final = 256
DETAIL_CHARACTERS_MAX: Final = 500

ProgressCallback = Callable[[ReconciledKey, int, int], object]
BoundFunctions = list[tuple[OnceFunction, tuple[Any, ...]]]
"""Functions to reconcile, each with the instance that it is bound to, if any."""

_session_users: Final[dict[int, KeyLookup]] = {}
"""The running lookup of each SQLAlchemy session, by its `id`. A session that is not scoped must serve one lookup at a time."""


class ReconcileKeywords(TypedDict, total=False):
    """The options of `reconcile`. See `AsyncClient.reconcile`."""

    older_than: Duration
    reopen_after: Duration
    rerun: bool
    rerun_within: Duration
    rate: float
    concurrency: int
    on_progress: ProgressCallback | None


@dataclass(frozen=True, slots=True)
class ReconcileOptions:
    """The validated options of `reconcile`. An invalid value raises `ValueError`."""

    older_than: float = 60.0
    reopen_after: float = 3600.0
    rerun: bool = False
    rerun_within: float = 23 * 3600.0
    rate: float = 500.0
    concurrency: int = 1
    on_progress: ProgressCallback | None = None

    def __post_init__(self) -> None:
        for name in ("older_than", "reopen_after", "rerun_within"):
            if not (is_number(seconds := to_seconds(getattr(self, name))) and seconds >= 0):
                raise ValueError(f"{name} must be a number of seconds, 0 or more, not {seconds!r}")
            object.__setattr__(self, name, seconds)
        if not (is_number(self.rate) and self.rate > 0):
            raise ValueError(f"rate must be a positive number of keys a second, not {self.rate!r}")
        if type(self.concurrency) is not int or not 1 <= self.concurrency <= CONCURRENCY_MAX:
            raise ValueError(
                f"concurrency must be 1 to {CONCURRENCY_MAX}, not {self.concurrency!r}"
            )
        if type(self.rerun) is not bool:
            raise ValueError(f"rerun must be True or False, not {self.rerun!r}")


@runtime_checkable
class _SelfReconciling(Protocol):
    """A call that has its own rules for a locked key, as that of a payment has."""

    def reconcile(self, *, has_all_arguments: bool) -> Flow: ...

    def log_failed_booking(self, error: Exception) -> None: ...


class KeyLookup:
    """The reconciliation of one key: lock the key, ask the provider what happened, and record the answer."""

    def __init__(
        self, closed: Closure, calls: Sequence[RestoredCall], options: ReconcileOptions
    ) -> None:
        self._closed = closed
        self._calls = calls
        self._call: OnceCall = calls[0].call
        self._options = options
        self._selection: Selection | None = None
        """The SQLAlchemy session whose transaction belongs to this lookup, and not to the caller of the pass."""
        self._used_sessions: dict[int, Any] = {}

    def run(self) -> Flow:
        """Lock the key, ask the provider for its outcome, record the answer, and return a `ReconciledKey`."""
        self._call.function.transaction.check_caller()
        wait = 0.0 if self._options.concurrency == 1 else CONCURRENT_WAIT_SECONDS
        for restored in self._calls:
            self._call = call = restored.call
            call.keeps_user_error = True  # for `report_error`
            call.options = replace(call.options, wait=wait, has_default_wait=False)
            if not self._adopt_session():
                return self._report("busy", "another lookup uses its session; pass a scoped one")
            try:
                yield from call.take_key()
                break
            except PayloadMismatch:
                if restored is self._calls[-1]:
                    detail = "the attempt had other arguments; declare renamed= or payload=() after a deploy, or resolve the key"
                    return self._report("no_arguments", detail)
        hold, listed = call.hold, self._closed
        attempt = hold.response.attempt
        checks = 0 if listed.doubt is None else listed.doubt.later_attempts
        if (attempt.recovering, attempt.doubt_later_attempts) != (listed.token, checks):
            hold.outcome = "unused"
            if attempt.recovering is None:
                return self._report("changed", "it has been reopened meanwhile")
            return self._report("busy", "another call has just tried it")
        if isinstance(call, _SelfReconciling):
            return self._report(
                *(yield from call.reconcile(has_all_arguments=restored.is_complete))
            )
        return (yield from keep_keys_after_writes(call, self._recover(restored)))

    def _recover(self, restored: RestoredCall) -> Flow:
        call = restored.call
        result = yield from call.run_recover()
        if result is not NOT_DONE:
            yield from call.store_result(result)
            return self._report("settled")
        if call.hold.response.attempt.doubt_check_after_ms is not None:
            call.hold.outcome = "no_effect"
            return self._report("missing", PENDING_NOT_FOUND_MESSAGE)
        return (yield from self._reopen_or_rerun(restored))

    async def check_blocking_caller(self) -> None:
        """Raise `Unsuitable` if an asynchronous pass runs under `async_to_sync` in a transaction of Django."""
        await self._call.function.transaction.check_blocking_caller()

    @property
    def has_recover(self) -> bool:
        """Whether the first function of the user that `run` calls is `recover` or `find`, which may safely be cancelled."""
        return self._call.function.can_find

    def _adopt_session(self) -> bool:
        """Take over the transaction of the call's session if it is free. Return False if another lookup uses the session."""
        call, function = self._call, self._call.function
        call.selection = call.selection or function.transaction.find_default_session()
        if call.selection is not None and (orm := function.transaction.frameworks.sqlalchemy):
            session = call.selection.owners[0]
            if _session_users.setdefault(id(session), self) is not self:
                return False
            self._used_sessions[id(session)] = session
            is_free = all(each.has_only_read for each in orm.list_open(session))
            self._selection = call.selection if is_free else None
        return True

    def close(self) -> None:
        """Let other lookups use this lookup's sessions."""
        for each in self._used_sessions:
            del _session_users[each]

    def commit(self, report: ReconciledKey) -> Any:
        """Commit this key's database transaction unless `report` shows a failure. For an async function, return a coroutine."""
        has_failed = report.outcome in ("failed", "no_arguments")
        return None if has_failed else self._end_transaction(commits=True)

    def roll_back(self) -> Any:
        """Roll back this key's database transaction if it is still open. For an async function, return a coroutine."""
        return self._end_transaction(commits=False)

    def _end_transaction(self, *, commits: bool) -> Any:
        orm = self._call.function.transaction.frameworks.sqlalchemy
        sessions = [*(self._selection.owners if self._selection else ()), *self._list_written()]
        return orm.end_transactions(sessions, commits=commits) if orm and sessions else None

    def _list_written(self) -> list[Any]:
        """Return the unnamed sessions whose only uncommitted work is that of this lookup. No caller would commit them."""
        call = self._call
        if call.watch is None or call.kept is None:
            return []
        written = [it for each in call.kept.unnamed for it in each.transaction.owners]
        return [each for each in call.watch.list_new_sessions() if each in written]

    def confirm(self, report: ReconciledKey, commit_error: Exception | None) -> ReconciledKey:
        """Return `report`, changed to `failed` or `uncommitted` if the commit failed or the result has not reached the store."""
        kept = self._call.kept
        if commit_error is not None:
            if isinstance(self._call, _SelfReconciling):
                self._call.log_failed_booking(commit_error)
            name = type(commit_error).__name__
            return self._report("failed", f"its commit has failed: {name}: {commit_error}")
        if kept is None or kept.is_stored or report.outcome not in ("settled", "declined"):
            return report
        if kept.open and kept.text is not None:
            return self._report("uncommitted", "it is stored when the caller's transaction commits")
        return self._report("failed", "its result was not stored; the log has the reason")

    def _measure_first_age(self) -> float:
        """Return the seconds since the key's first attempt, by the store's clock. `doubt.age` covers only the latest attempt."""
        attempt, listed = self._call.hold.response.attempt, self._closed
        age = (attempt.doubt_age_ms or 0) / MS_PER_SECOND
        doubt = listed.doubt
        if doubt is None or doubt.later_at is None or listed.ended_at is None:
            return age
        until_later = (doubt.later_at - listed.ended_at).total_seconds()
        return max(age, until_later + (doubt.later_age or 0.0) + age - doubt.age)

    def _reopen_or_rerun(self, restored: RestoredCall) -> Flow:
        call, options = restored.call, self._options
        left = options.reopen_after - (call.hold.response.attempt.doubt_age_ms or 0) / MS_PER_SECOND
        if left <= 0 and options.rerun and restored.is_complete:
            if (age := self._measure_first_age()) >= options.rerun_within:
                call.hold.outcome = "no_effect"
                detail = (
                    f"not found, but its first attempt was {age / 3600:.1f} h ago, which exceeds rerun_within; "
                    "if the work is still wanted, deliver the message again, and otherwise resolve the key"
                )
                return self._report("review", detail)
            yield from call.announce_body()
            yield from call.run_body()
            return self._report("settled", "the handler ran again")
        call.hold.outcome = "no_effect"
        if left > 0:
            wait = f"for another {math.ceil(left)} s" if math.isfinite(left) else "at any time"
            return self._report("not_done", f"not found, but a late request may arrive {wait}")
        if not restored.is_complete:
            return self._report("no_arguments", UNTRUSTED_NOT_FOUND)
        yield Mark("not_done")
        return self._report("reopened")

    def report_error(self, error: Exception) -> ReconciledKey:
        """Convert an exception of `run` into the key's report. Re-raise an exception that would fail every other key too."""
        call, name = self._call, name_error_class(type(error))
        if call.is_declined:
            return self._report("declined", name)
        if isinstance(error, Pending) and error.key == self._closed.key:
            return self._report("pending", str(error))
        if isinstance(error, ArgumentsUnavailable):
            return self._report("no_arguments", str(error))
        if error is not call.user_error:
            if isinstance(
                error,
                Unreachable | UnknownOutcome | Unsuitable | ClientClosed | ClusterReplaced | Sealed,
            ):
                raise error
            if isinstance(error, AlreadyDone) and error.closed.key == self._closed.key:
                return self._report("changed", "it has been settled meanwhile")
            if isinstance(error, KeyHeld):
                return self._report("busy", str(error))
        return self._report("failed", f"{name}: {error}")

    def _report(self, outcome: KeyOutcome, detail: str = "") -> ReconciledKey:
        return ReconciledKey(self._closed.key, outcome, detail[:DETAIL_CHARACTERS_MAX])


def parse_options(keywords: ReconcileKeywords) -> ReconcileOptions:
    """Check the options of `reconcile`. Raise `TypeError` or `ValueError` if they are unusable."""
    names = [each.name for each in fields(ReconcileOptions)]
    if unknown := keywords.keys() - names:
        raise TypeError(
            f"reconcile has no option {min(unknown)!r}; its options are {', '.join(names)}"
        )
    return ReconcileOptions(**cast("Any", keywords))


def bind_functions(functions: Sequence[object], *, is_async: bool) -> BoundFunctions:
    """Return the distinct `once` functions behind the decorated `functions`. Raise `TypeError` if one cannot be reconciled."""
    if not functions:
        raise TypeError("reconcile needs at least one `once` handler")
    found = [find_once_function(each, is_async=is_async) for each in functions]
    return list({(it[0], *map(id, it[1])): it for it in found}.values())


def find_reason_to_wait(closed: Closure, older_than: float) -> ReconciledKey | None:
    """Return the report of a listed key that must not be looked up yet, or None if it may be."""
    key, doubt = closed.key, cast("Doubt", closed.doubt)
    if doubt.recovering:
        return ReconciledKey(key, "busy", "another call is recovering it")
    if doubt.check_after:
        return report_pending(key, doubt.check_after)
    if doubt.age < older_than:
        return ReconciledKey(key, "young", f"its last attempt ended {doubt.age:.0f} s ago")
    rest = min(BACKOFF_FRACTION * doubt.age, BACKOFF_FACTOR_MAX * older_than)
    if doubt.later_age is None or doubt.later_age >= rest or _has_check_time_from_lookup(doubt):
        return None
    return ReconciledKey(key, "backoff", f"it was looked up {doubt.later_age:.0f} s ago")


def report_pending(key: str, seconds: float) -> ReconciledKey:
    """Return the report of a pending key that is due in `seconds`."""
    return ReconciledKey(key, "pending", f"due in {math.ceil(seconds)} s")


def is_repeated(closed: Closure) -> bool:
    """Return whether a listed key has had a lookup since its last attempt, and that lookup decided nothing."""
    doubt = cast("Doubt", closed.doubt)
    has_had_lookup = doubt.later_age is not None and doubt.later_age < doubt.age
    return has_had_lookup and not _has_check_time_from_lookup(doubt)


def _has_check_time_from_lookup(doubt: Doubt) -> bool:
    return doubt.check_after is not None and doubt.later_error == Pending.__name__
