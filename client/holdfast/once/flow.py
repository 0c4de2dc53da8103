"""The logic of one call of a `once` function, as generators (flows) that yield I/O steps to the blocking or asynchronous client.

Invariants:
* A key without a record may have expired or been lost. So a `recover` that can look the work up is asked before every run.
* The decorated function runs only after the store has durably recorded the attempt. An attempt that began as a lookup, as every
  grant from the queue does, must first be marked `body`. From then on, the store leaves the key in doubt unless the flow reports a
  result, or reports that the function had no effect. So no failure in this module can cause a second run.
"""

from __future__ import annotations

import copy
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, Literal, Protocol

from holdfast import wire
from holdfast.errors import (
    AlreadyDone,
    InDoubt,
    PayloadMismatch,
    Pending,
    ResultNotReadable,
    ResultNotStorable,
    name_error_class,
)
from holdfast.locks.acquiring.flows import Acquire, Call, Complete, Mark
from holdfast.locks.keys.templated_keys import select_first_key
from holdfast.once import answers, commits
from holdfast.once.answers import NOT_DONE, NOT_STORED_RESULT, NotDone
from holdfast.once.serialization.results import CONVERSION_ERRORS
from holdfast.runtime.logs import log

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.locks.acquiring.flows import Flow
    from holdfast.locks.options import AttemptOptions
    from holdfast.locks.sessions.hold import ClientHold
    from holdfast.locks.transactions.handlers import HandlerWatch, WrittenTransaction
    from holdfast.locks.transactions.sqlalchemy.selection import Selection
    from holdfast.locks.transactions.statements import CommitClient
    from holdfast.once.serialization.errors import FinalErrorCodec
    from holdfast.once.serialization.results import ResultCodec

type ResultSource = Literal["executed", "recovered", "already_done", "not_done"]
"""The source of a call's result: the body, `recover` or the store. `settle` may also find none."""

type ErrorKind = Literal["final", "no_effect"]

PENDING_NOT_FOUND_MESSAGE: Final = (
    "the work is pending, but recover returned NOT_DONE; "
    "if it has failed, let recover raise one of the final errors, or resolve the key"
)


class OnceDefinition(commits.FunctionState, Protocol):
    """The members of `OnceFunction` that `OnceCall` uses."""

    can_find: bool
    final_codec: FinalErrorCodec

    @property
    def codec(self) -> ResultCodec:
        """The codec of the function's results."""

    def classify_error(self, error: Exception) -> tuple[ErrorKind | None, Exception]:
        """Classify `error` as `final`, `no_effect` or neither (None). Return the classification and the exception to record."""

    def warn_of_unverified_attempt(self, key: str, period: int) -> None:
        """Warn that the function runs for `key` although the store may have lost an earlier result. Warn once per `period`."""

    def check_empty_finding(self, key: str, found: object) -> None:
        """Raise `TypeError` unless the annotations show that the empty value `found`, which `recover` has returned, is a result."""

    def build_recover_call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Call:
        """Build a `Call` that invokes `recover` with the decorated function's arguments."""


class OnceCall:
    """One call of a `once` function, with its keys and arguments. Its generator methods yield I/O steps for the client to run."""

    __slots__ = (
        "_body",
        "arguments",
        "began_at",
        "client",
        "digest",
        "function",
        "has_run_body",
        "hold",
        "inherited",
        "is_declined",
        "keeps_user_error",
        "kept",
        "keys",
        "options",
        "selection",
        "user_error",
        "watch",
        "write_checks",
    )

    hold: ClientHold
    """The hold on the call's keys, which `take_key` sets."""

    def __init__(
        self,
        function: OnceDefinition,
        keys: tuple[str, ...],
        options: AttemptOptions,
        body: Call,
        arguments: dict[str, Any],
    ) -> None:
        self.function: OnceDefinition = function
        self._body = body
        self.arguments: dict[str, Any] = arguments
        self.digest: str = options.digest  # `take_key` may change the options to an earlier one
        self.has_run_body: bool = False
        self.began_at: int = 0
        """The position among the watched statements at which the user's first function began."""
        self.write_checks: list[Callable[[], object]] = []
        """Functions that tell whether the body or `recover` has written in a transaction of the caller."""
        self.watch: HandlerWatch | None = None
        """The watch of the writes through SQLAlchemy, from the user's first function on."""
        self.inherited: list[tuple[WrittenTransaction, Callable[[], bool]]] = []
        """The transactions that have uncommitted rows of an earlier call with this key, which `recover` may find.
        Each has a poll for its end."""
        self.kept: commits.KeptAttempt | None = None
        """The attempt, if its keys stay locked after the call until the caller's database transactions end."""
        self.client: CommitClient | None = None
        """The client that stores the result after the application's transactions. Without one, nothing waits for them."""
        self.selection: Selection | None = None
        """The SQLAlchemy session that the option `transaction` selects."""
        self.keys: tuple[str, ...] = keys
        self.options: AttemptOptions = options
        self.user_error: Exception | None = None
        """The exception that the body or `recover` has raised, if `keeps_user_error` is set."""
        self.keeps_user_error: bool = False
        self.is_declined: bool = False
        """Whether the user's code has raised a `final` error, which is stored as the key's result now or after the commit."""

    def copy_for_own_key(self, options: AttemptOptions) -> OnceCall:
        """Return a copy of this call that locks only its `once` key, without the `lock=` keys, and waits for no transaction."""
        keys = select_first_key(self.keys)
        return OnceCall(self.function, keys, options, self._body, self.arguments)

    def attempt(self, report: Callable[[ResultSource], object]) -> Flow:
        """Return the key's stored result. If there is none, get a result from `recover` or the decorated function, and store it."""
        if (text := commits.find_uncommitted_result(self)) is not None:
            report("already_done")
            return self._read_uncommitted_result(text)
        try:
            yield from self.take_key()
        except AlreadyDone as error:
            done = error
        else:
            return (
                yield from commits.keep_keys_after_writes(self, self._recover_or_run_body(report))
            )
        report("already_done")
        return self._read_stored_result(done)

    def settle(self, report: Callable[[ResultSource], object]) -> Flow:
        """Return the key's stored result, or else ask `recover`. The decorated function never runs; `NOT_DONE` changes nothing."""
        if (text := commits.find_uncommitted_result(self)) is not None:
            report("already_done")
            return self._read_uncommitted_result(text)
        self.options = replace(self.options, lookup=True)
        try:
            yield from self.take_key()
        except AlreadyDone as error:
            done = error
        else:
            return (yield from commits.keep_keys_after_writes(self, self._look_up(report)))
        report("already_done")
        return self._read_stored_result(done)

    def _look_up(self, report: Callable[[ResultSource], object]) -> Flow:
        result = yield from self.run_recover()
        if result is not NOT_DONE:
            report("recovered")
            return (yield from self.store_result(result))
        report("not_done")
        self.hold.outcome = "unused"
        return NOT_DONE

    def _recover_or_run_body(self, report: Callable[[ResultSource], object]) -> Flow:
        attempt = self.hold.response.attempt
        is_lookup = self.options.lookup or attempt.unconfirmed
        if self.options.lookup or attempt.recovering is not None:
            if not is_lookup:
                # A worker that dies in `recover` then leaves the doubt, and its token, as they were.
                yield Mark("lookup")
                is_lookup = True
            result = yield from self.run_recover()
            if result is not NOT_DONE:
                report("recovered")
                return (yield from self.store_result(result))
            self._raise_if_pending()
        else:
            self._warn_if_unverified()
        if is_lookup:
            yield from self.announce_body()
        report("executed")
        return (yield from self.run_body())

    # -- steps

    def take_key(self) -> Flow:
        """Acquire the call's keys. Retry a pending key only to run `recover`. Retry an argument mismatch with older hashes."""
        yield from commits.prepare_acquire(self)
        alternatives, was_pending = None, False
        while True:
            options = self.options
            try:
                self.hold = yield Acquire(self.keys, options)
            except InDoubt as error:
                closed = error.closed
                is_pending = closed and (closed.key, closed.by) == (self.keys[0], "pending")
                if options.lookup or not (options.recover and is_pending):
                    raise
                self.options, was_pending = replace(options, lookup=True), True
            except PayloadMismatch:
                if alternatives is None:
                    alternatives = self.function.iterate_alternatives(options, self.arguments)
                if (other := next(alternatives, None)) is None:
                    raise
                self.options = other
            else:
                if not was_pending or self.hold.response.attempt.recovering is not None:
                    return
                # The key was reopened in between, and this `recover` must not answer for a key that is not in doubt.
                self.hold.outcome = "unused"
                self.options, was_pending = replace(options, lookup=False), False

    def run_recover(self) -> Flow:
        """Call the user's `recover`, and return the result that it has found, or `NOT_DONE`."""
        function = self.function
        try:
            step = function.build_recover_call(self._body.args, self._body.kwargs)
            found = yield from commits.call_and_note_writes(self, step)
        except Exception as error:
            yield from self._record_error(error)
            raise
        # A slow `recover` may have outlived the lease, and another worker may have run the body since.
        self.hold.raise_if_lost()
        if found is not NOT_DONE and not found:
            function.check_empty_finding(self.keys[0], found)
        return found

    def _warn_if_unverified(self) -> None:
        """Warn of an attempt without a lookup during a verification period, unless that period is only a precaution."""
        period = self.hold.response.attempt.verification
        if period and period != wire.PRECAUTION_PERIOD:
            self.function.warn_of_unverified_attempt(self.keys[0], period)

    def _raise_if_pending(self) -> None:
        """Raise `Pending` if an earlier attempt recorded that the provider accepted the work. Used if `recover` finds nothing."""
        check_after_ms = self.hold.response.attempt.doubt_check_after_ms
        if check_after_ms is not None:
            self.hold.outcome, self.hold.error_name = "no_effect", NotDone.__name__
            pending = Pending(
                f"{self.keys[0]!r}: {PENDING_NOT_FOUND_MESSAGE}",
                check_after=check_after_ms / wire.MS_PER_SECOND,
            )
            pending.key = self.keys[0]
            raise pending

    def announce_body(self) -> Flow:
        """Turn a lookup into a run of the decorated function. A call that is interrupted in this step leaves its key as it was."""
        self.hold.outcome = "unused"
        yield Mark("body")
        self.hold.outcome = None

    def run_body(self) -> Flow:
        """Run the decorated function, store its result, and return the result."""
        hold, self.has_run_body = self.hold, True
        try:
            result = yield from commits.call_and_note_writes(self, self._body)
        except Exception as error:
            kind = yield from self._record_error(error)
            if kind == "no_effect" and hold.outcome != "unused":
                hold.outcome = "no_effect"
            raise
        return (yield from self.store_result(result))

    def store_result(self, result: object) -> Flow:
        """Store and return `result`, which ends the attempt. Inside a database transaction, storing waits for the commit."""
        self.hold.raise_if_lost()
        yield from commits.complete_now_or_after_commit(self, self._encode_result(result))
        return result

    def _encode_result(self, result: object) -> str:
        """Return the text that makes the key done. Raise `ResultNotStorable` if `result` is no evidence of finished work."""
        name, codec, key = self.function.name, self.function.codec, self.keys[0]
        try:
            return answers.encode_result(codec, result)
        except CONVERSION_ERRORS as error:
            if (
                work := answers.find_unfinished_work(result, answers.POSSIBLY_LAZY_WORK)
            ) is not None:
                raise ResultNotStorable(
                    f"the result of {name} has a {type(work).__name__}, whose work may not have run, "
                    f"so {key!r} is not settled; finish the work before returning"
                ) from error
            if not (self.has_run_body or answers.is_only_too_large(codec, result)):
                raise ResultNotStorable(  # it may be the provider's response "not found"
                    f"recover returned what {name} cannot store, so {key!r} is not settled: {error}; "
                    "return the result as plain data or an annotated dataclass, or holdfast.NOT_DONE"
                ) from error
            log.error(  # noqa: TRY400 - the message has the cause, and the traceback is Holdfast's own
                "%r is done, but the result of %s is not stored, so duplicates raise ResultNotReadable: %s; "
                "return a small value of plain data or of an annotated dataclass",
                key,
                name,
                str(error),
            )
            return NOT_STORED_RESULT

    def _note_user_error(self, raised: Exception, reported_as: type[BaseException]) -> None:
        self.hold.error_name = name_error_class(reported_as)
        # Its traceback refers to this call, and that cycle keeps the grant in memory until a garbage collection.
        if self.keeps_user_error:
            self.user_error = raised

    def _record_error(self, raised: Exception) -> Flow:
        """Store `raised` if `final=` lists it, or mark the key as pending if it is `Pending`. Return the error's `ErrorKind`."""
        function, key = self.function, self.keys[0]
        kind, error = function.classify_error(raised)
        self._note_user_error(raised, type(error))
        if isinstance(error, Pending):
            if error.key not in (None, key):  # from a `once` function that this one has called
                return None
            yield Mark("pending", round(error.check_after * wire.MS_PER_SECOND))
            if error is not raised:  # a framework's wrapper, which stays
                return None
            marked = copy.copy(error)  # the original may be raised for other keys
            self._note_user_error(marked, type(error))
            marked.key = key
            raise marked.with_traceback(error.__traceback__) from error.__cause__
        if kind == "final":
            self.hold.raise_if_lost()
            text = function.final_codec.encode(error)
            if commits.has_written(self):
                yield from commits.complete_now_or_after_commit(self, text)
            else:  # the exception usually rolls the transaction back
                yield Complete(text, function.retain_ms)
            self.is_declined = True
        return kind

    def _read_uncommitted_result(self, text: str) -> Any:
        """Decode and return `text`, a result that awaits the caller's commit. If `text` encodes an exception, raise it."""
        if wire.stored_error_name(text) is not None:
            raise self.function.final_codec.decode(text)
        if text == NOT_STORED_RESULT:
            raise ResultNotReadable(self._describe_missing_result())
        return self.function.codec.decode(text)

    def _describe_missing_result(self) -> str:
        return (
            f"{self.keys[0]!r} is done, but the result of {self.function.name} could not be stored; "
            "do not repeat the work, and ask the provider if you need its result"
        )

    def _read_stored_result(self, done: AlreadyDone) -> Any:
        """Decode and return the stored result in `done`. If the stored result is an exception, raise it."""
        function, closed = self.function, done.closed
        if closed.key != self.keys[0]:
            raise done
        if done.result == NOT_STORED_RESULT:
            raise ResultNotReadable(self._describe_missing_result(), closed=closed)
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
