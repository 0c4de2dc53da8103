"""The flows of one call of a `once` function, without I/O. The blocking and the asynchronous client both drive them.

Invariant: the body runs only under an attempt that the store has made durable, and never under a lookup that has not been marked
`body`. The store leaves the key in doubt however such an attempt ends, unless this flow reports a result or that there was no
effect. So no failure here can cause a second run.
"""

from __future__ import annotations

import contextlib
import copy
import enum
import functools
import logging
import math
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, Literal, Protocol, TypeAlias

from holdfast import wire
from holdfast.errors import (
    AlreadyDone,
    BadRequest,
    InDoubt,
    NotAcquired,
    NotAllowed,
    PayloadMismatch,
    Pending,
    Refused,
    ResultNotReadable,
    ResultNotStorable,
    Unsuitable,
)
from holdfast.flows import Acquire, Call, Complete, Mark, Pause, Read
from holdfast.once.serialization.results import CONVERSION_ERRORS
from holdfast.once.transactions import (
    AwaitingCommit,
    UncommittedResult,
    find_commit_age,
    find_uncommitted,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from holdfast.flows import Flow
    from holdfast.once.serialization.errors import FinalErrorCodec
    from holdfast.once.serialization.results import ResultCodec
    from holdfast.once.transactions import CommitClient, Transaction, TransactionOption
    from holdfast.options import AttemptOptions
    from holdfast.sessions.hold import Hold

log: Final = logging.getLogger("holdfast")

Outcome: TypeAlias = Literal["executed", "recovered", "already_done", "not_done"]
"""The source of a call's result: the body, `recover` or the store. `settle` may also find none."""

ErrorKind: TypeAlias = Literal["final", "no_effect"]

PENDING_NOT_FOUND_MESSAGE: Final = (
    "the work is pending, but recover returned NOT_DONE; "
    "if it has failed, let recover raise one of the final errors, or resolve the key"
)
_UPGRADE: Final = "and a node runs an older version; upgrade all nodes"

COMMIT_WAIT_SECONDS: Final = 5.0
"""The wait for a key after a commit. Only a call with `recover` can hold it then, and that stores the result too."""

PATIENCE_BEFORE_RECOVER_SECONDS: Final = 2.0
"""How long after the body its duplicates wait for the commit. It is short, because another process cannot see a rollback."""

PATIENCE_BEFORE_BODY_SECONDS: Final = 10.0
"""The same for a duplicate that would run the body again, because its `recover` may read rows that are not visible yet."""

_POLL_SECONDS_MIN: Final = 0.02
_POLL_SECONDS_MAX: Final = 0.25


class NotDone(enum.Enum):
    """The type of `NOT_DONE`, for the return annotation of a `recover` function."""

    NOT_DONE = enum.auto()


NOT_DONE: Final = NotDone.NOT_DONE
"""Returned by `recover` if the earlier attempt had no effect, so that the body runs again."""


class OnceDefinition(Protocol):
    """A `once` function with its checked options, as its flows see it."""

    name: str
    retain_ms: int
    final_codec: FinalErrorCodec
    transaction: TransactionOption

    @property
    def codec(self) -> ResultCodec:
        """The codec of the function's results."""

    def classify_error(self, error: Exception) -> tuple[ErrorKind | None, Exception]:
        """Return the option that lists an error, if any, and the error to record."""

    def warn_of_unverified_attempt(self, key: str, period: int) -> None:
        """Log, once for each verification period, that the body runs for a key whose record may be missing."""

    def build_recover_call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Call:
        """Return the call of `recover` for the arguments of the body."""

    def iterate_alternatives(
        self, options: AttemptOptions, arguments: dict[str, Any]
    ) -> Iterator[AttemptOptions]:
        """Yield the options with which the same call matches a key from before a change of the parameters."""


class OnceCall:
    """One call of a `once` function: its keys, its arguments, and the steps from which its flows are made."""

    __slots__ = (
        "_arguments",
        "_body",
        "_digest",
        "_function",
        "_has_run_body",
        "_waited",
        "client",
        "hold",
        "is_declined",
        "keys",
        "options",
        "session",
        "user_error",
    )

    hold: Hold
    """The attempt, once `take_key` has returned."""

    def __init__(
        self,
        function: OnceDefinition,
        keys: tuple[str, ...],
        options: AttemptOptions,
        body: Call,
        arguments: dict[str, Any],
    ) -> None:
        self._function = function
        self._body = body
        self._arguments = arguments
        self._digest = options.digest  # `take_key` may change the options to an earlier one
        self._has_run_body = False
        self._waited = 0.0  # the seconds of all pauses for another call's commit
        self.client: CommitClient | None = None
        """The client that stores the result after the application's transactions. Without one, nothing waits for them."""
        self.session: Any = None
        """The SQLAlchemy session that the option `transaction` gives."""
        self.keys: tuple[str, ...] = keys
        self.options: AttemptOptions = options
        self.user_error: Exception | None = None
        """The exception that the body or `recover` has raised."""
        self.is_declined: bool = False
        """Whether that exception is now the stored result."""

    def attempt(self, report: Callable[[Outcome], object]) -> Flow:
        """Return the stored result, or get one from `recover` or the body and store it."""
        if (text := self._find_uncommitted_result()) is not None:
            report("already_done")
            return self._function.codec.decode(text)
        try:
            yield from self._take_key_after_commit()
        except AlreadyDone as error:
            done = error
        else:
            return (yield from self._recover_or_run_body(report))
        report("already_done")
        return self._read_stored_result(done)

    def settle(self, report: Callable[[Outcome], object]) -> Flow:
        """Return the stored result, or what `recover` finds. The body never runs, and `NOT_DONE` changes nothing."""
        if (text := self._find_uncommitted_result()) is not None:
            report("already_done")
            return self._function.codec.decode(text)
        self.options = replace(self.options, lookup=True)
        try:
            yield from self.take_key()
        except AlreadyDone as error:
            done = error
        else:
            if (yield from self._give_way_to_commit(PATIENCE_BEFORE_RECOVER_SECONDS)):
                return (yield from self.settle(report))
            result = yield from self.run_recover()
            if result is not NOT_DONE:
                report("recovered")
                return (yield from self.store_result(result))
            report("not_done")
            self.hold.outcome = "unused"
            return NOT_DONE
        report("already_done")
        return self._read_stored_result(done)

    def _recover_or_run_body(self, report: Callable[[Outcome], object]) -> Flow:
        response, options = self.hold.response, self.options
        is_lookup = options.lookup or (options.verify and response.verification is not None)
        if is_lookup or response.recovering is not None:
            if response.doubt_age_ms is not None and not is_lookup:
                # A worker that dies in `recover` then leaves the doubt, and its token, as they were.
                yield Mark("lookup")
                is_lookup = True
            if (yield from self._give_way_to_commit(PATIENCE_BEFORE_RECOVER_SECONDS)):
                return (yield from self.attempt(report))
            result = yield from self.run_recover()
            if result is not NOT_DONE:
                report("recovered")
                return (yield from self.store_result(result))
            self._raise_if_pending()
            if (yield from self._give_way_to_commit(PATIENCE_BEFORE_BODY_SECONDS, is_strict=True)):
                return (yield from self.attempt(report))
        elif response.verification is not None:
            self._function.warn_of_unverified_attempt(self.keys[0], response.verification)
        if is_lookup:
            yield Mark("body")
        report("executed")
        return (yield from self.run_body())

    # -- duplicates of a call that waits for its commit

    def _take_key_after_commit(self) -> Flow:
        """Acquire the keys. Without `recover`, a doubt that waits for a commit gets a moment to become a result."""
        try:
            return (yield from self.take_key())
        except InDoubt:
            if self.options.recover or not self._function.transaction.may_wait:
                raise
            yield from self._wait_for_commit(PATIENCE_BEFORE_RECOVER_SECONDS)
        yield from self.take_key()

    def _give_way_to_commit(self, patience: float, *, is_strict: bool = False) -> Flow:
        """Leave the key and wait if its doubt has just begun to wait for a commit. Return whether the call must begin again.

        With `is_strict`, raise `NotAcquired` if the option `wait` ends before the patience does.
        """
        age_ms = self.hold.response.doubt_age_ms
        if age_ms is None or age_ms >= patience * wire.MS_PER_SECOND:
            return False
        if not (
            self._function.transaction.may_wait and (yield from self._is_commit_expected(patience))
        ):
            return False
        if self._waited < self._wait_max:
            self.hold.outcome = "unused"
            yield from self._wait_for_commit(patience, is_expected=True)
            return True
        if not is_strict:
            return False
        self.hold.outcome = "unused"
        raise NotAcquired(
            f"another call has just done the work of {self.keys[0]!r}, and its transaction may still commit; "
            f"try again within {patience:g} s, or pass a longer wait",
            keys=self.keys,
            code="wait_timeout" if self._waited else "held",
        )

    def _wait_for_commit(self, patience: float, *, is_expected: bool = False) -> Flow:
        is_expected = is_expected or (yield from self._is_commit_expected(patience))
        while is_expected and self._waited < self._wait_max:
            pause = min(max(self._waited / 2, _POLL_SECONDS_MIN), _POLL_SECONDS_MAX)
            self._waited += pause
            yield Pause(pause)
            is_expected = yield from self._is_commit_expected(patience)

    def _is_commit_expected(self, patience: float) -> Flow:
        if self.client is None or self._waited >= patience:
            return False
        try:
            page = yield Read(self.keys[0])
        except NotAllowed:  # `once` needs only the right to acquire
            return False
        closed = next((each for each in page.closed if each.key == self.keys[0]), None)
        age = closed and find_commit_age(closed, self._name_in(self.client))
        return age is not None and age < patience

    @property
    def _wait_max(self) -> float:
        return math.inf if self.options.wait is None else self.options.wait

    # -- steps

    def take_key(self) -> Flow:
        """Acquire the keys. A pending key admits only a lookup, and a key from before a deploy only its earlier digest."""
        alternatives = None
        while True:
            options = self.options
            try:
                self.hold = yield Acquire(self.keys, options)
            except InDoubt as error:
                closed = error.closed
                is_pending = closed and (closed.key, closed.by) == (self.keys[0], "pending")
                if options.lookup or not (options.recover and is_pending):
                    raise
                self.options = replace(options, lookup=True)
            except PayloadMismatch:
                if alternatives is None:
                    alternatives = self._function.iterate_alternatives(options, self._arguments)
                if (other := next(alternatives, None)) is None:
                    raise
                self.options = other
            except Refused as refusal:
                is_extended = options.lookup or options.any_digest or options.verify
                if (is_extended or options.arguments) and _needs_newer_cluster(refusal):
                    need = "keep=, verify=, settle, reconcile and a change to payload=() need format level 8"
                    raise Unsuitable(f"{need}, {_UPGRADE}") from refusal
                if isinstance(refusal, BadRequest) and _needs_newer_cluster(refusal):
                    raise Unsuitable(f"once needs format level 5, {_UPGRADE}") from refusal
                raise
            else:
                return

    def run_recover(self) -> Flow:
        """Return what `recover` finds."""
        function = self._function
        try:
            found = yield function.build_recover_call(self._body.args, self._body.kwargs)
        except Exception as error:
            yield from self._record_error(error)
            raise
        # A slow `recover` may have outlived the lease, and another worker may have run the body since.
        self.hold.raise_if_lost()
        if not found and function.codec.encode_json_if_lossless(found) is None:
            raise TypeError(
                f"recover returned {found!r}, which {function.name} cannot return, so {self.keys[0]!r} is not settled; "
                "return holdfast.NOT_DONE if the work did not happen"
            )
        return found

    def _raise_if_pending(self) -> None:
        """Raise `Pending` if the provider had accepted the work, although `recover` does not find it."""
        check_after_ms = self.hold.response.doubt_check_after_ms
        if check_after_ms is not None:
            self.hold.outcome, self.hold.error_name = "no_effect", NotDone.__name__
            pending = Pending(
                f"{self.keys[0]!r}: {PENDING_NOT_FOUND_MESSAGE}",
                check_after=check_after_ms / wire.MS_PER_SECOND,
            )
            pending.key = self.keys[0]
            raise pending

    def run_body(self) -> Flow:
        """Run the body, and store and return its result."""
        hold, self._has_run_body = self.hold, True
        try:
            result = yield self._body
        except Exception as error:
            kind = yield from self._record_error(error)
            # Below format level 8, the store would delete the doubt of an earlier attempt too.
            is_safe = hold.response.recovering is None or hold.response.doubt_age_ms is not None
            if kind == "no_effect" and is_safe and hold.outcome != "unused":
                hold.outcome = "no_effect"
            raise
        return (yield from self.store_result(result))

    def store_result(self, result: object) -> Flow:
        """Store a result, which ends the attempt, and return it. Inside a transaction, it is stored after the commit."""
        function = self._function
        self.hold.raise_if_lost()
        try:
            text = function.codec.encode(result)
        except CONVERSION_ERRORS as error:
            raise ResultNotStorable(
                f"the result of {function.name} cannot be stored, so {self.keys[0]!r} is not settled: {error}; "
                "return a small value of plain data or of an annotated dataclass"
            ) from error
        client, option = self.client, function.transaction
        if client and (awaited := option.list_awaited(self.session, self._arguments, client)):
            yield from self._leave_in_doubt_until_commit(text, awaited, client)
        else:
            yield Complete(text, function.retain_ms)
        return result

    def _leave_in_doubt_until_commit(
        self, text: str, awaited: list[Transaction], client: CommitClient
    ) -> Flow:
        """Let the attempt end in doubt, and have the commit store its result. No lock is held while the transaction lasts."""
        hold = self.hold
        if hold.response.recovering is None and not self._has_run_body:
            yield Mark("body")  # a lookup of an unused key would leave no doubt
        hold.outcome, hold.error_type = "failed", AwaitingCommit
        options = replace(
            self.options, recover=True, verify=False, arguments=None, wait=COMMIT_WAIT_SECONDS
        )
        later = OnceCall(self._function, self.keys[:1], options, self._body, self._arguments)
        flow = later.store_committed_result(text, (hold.token, hold.response.recovering))
        guard = _log_failure_after_commit(self._function.name, self.keys[0])
        store = functools.partial(client._run_after_commit, flow, guard)  # noqa: SLF001 - see `CommitClient`
        token = hold.token if self._has_run_body else hold.response.recovering or hold.token
        UncommittedResult(text, self._digest, store).wait_for(awaited, self._name_in(client), token)

    def store_committed_result(self, text: str, own_tokens: tuple[int | None, ...]) -> Flow:
        """Take over the doubt that an attempt has left until its commit, and store the result.

        A key that was reopened meanwhile gets the result too, because the work has happened.
        """
        try:
            yield from self.take_key()
        except AlreadyDone:  # by a duplicate or `reconcile`
            return
        if self.hold.response.recovering not in (None, *own_tokens):
            self.hold.outcome = "unused"
            raise InDoubt("a later attempt may have run the body again", keys=self.keys)
        yield Complete(text, self._function.retain_ms)

    def _find_uncommitted_result(self) -> str | None:
        """Return the result of the same call earlier in the caller's open transaction, if no rollback has undone it."""
        if self.client is None:
            return None
        found = find_uncommitted(
            self._function.transaction, self.session, self._name_in(self.client)
        )
        return found.text if found is not None and found.digest == self._digest else None

    def _name_in(self, client: CommitClient) -> tuple[object, ...]:
        """Return what identifies the call's key among all stores."""
        settings = client._settings  # noqa: SLF001 - see `CommitClient`
        return settings.endpoints, settings.store and settings.store.url, self.keys[0]

    def _record_error(self, raised: Exception) -> Flow:
        """Store a final error, or mark the key as pending, and return the kind of the error."""
        function, key = self._function, self.keys[0]
        kind, error = function.classify_error(raised)
        self.user_error, self.hold.error_name = raised, type(error).__name__
        if isinstance(error, Pending):
            if error.key not in (None, key):  # from a `once` function that this one has called
                return None
            try:
                yield Mark("pending", round(error.check_after * wire.MS_PER_SECOND))
            except Refused as refusal:
                if _needs_newer_cluster(refusal):
                    raise Unsuitable(
                        f"Pending needs format level 8, so {key!r} is in doubt instead; upgrade all nodes"
                    ) from error
                raise
            if error is not raised:  # a framework's wrapper, which stays
                return None
            self.user_error = marked = copy.copy(error)  # the original may be raised for other keys
            marked.key = key
            raise marked.with_traceback(error.__traceback__) from error.__cause__
        if kind == "final":
            self.hold.raise_if_lost()
            yield Complete(function.final_codec.encode(error), function.retain_ms)
            self.is_declined = True
        return kind

    def _read_stored_result(self, done: AlreadyDone) -> Any:
        """Return the stored result of the call's own key, or raise it if it is an error."""
        function, closed = self._function, done.closed
        if closed.key != self.keys[0]:
            raise done
        try:
            if closed.error is None:
                return function.codec.decode(done.result)
            stored = function.final_codec.decode(done.result)
        except CONVERSION_ERRORS as error:
            message = (
                f"{closed.key!r} is done, but its result does not fit the return annotation of {function.name}: {error}; "
                f"correct it with `holdfast resolve --token {closed.token} --result`"
                if closed.error is None
                else f"{closed.key!r} was declined, but {function.name} cannot raise its error again: {error}"
            )
            raise ResultNotReadable(message, closed=closed) from error
        raise stored


@contextlib.contextmanager
def _log_failure_after_commit(name: str, key: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # noqa: BLE001 - the caller has committed, and must not fail
        log.warning(
            "the transaction of %s has committed, but %r may still be in doubt (%s: %s); "
            "the next call or reconcile recovers it, or else use `holdfast resolve`",
            name,
            key,
            type(error).__name__,
            error,
        )


def _needs_newer_cluster(refusal: Refused) -> bool:
    """Return whether a node does not know a field or a call, or the cluster's format level does not allow it yet."""
    if isinstance(refusal, BadRequest):
        return (refusal.field or "").partition(".")[0] in ("attempt", "body")
    return refusal.code == wire.Code.NOT_FOUND or (
        refusal.code == wire.Code.CONFLICT and "format level" in refusal.detail
    )
