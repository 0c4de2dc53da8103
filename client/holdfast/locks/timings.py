"""The measurement of acquires, holds and calls of `once`, for histograms and spans alike.

    the call      queue in the client    requests           grant           release begins     it is answered
    |---------------------- acquire ------------------------|------ hold ------|. . . . . . . . . .|
                                         |-- wait, a span --|                    the hold's outcome is known

* A label is never made from a key, and the number of labels is bounded (`TemplateLabels`).
* An exception of an exporter is logged, and never reaches the caller of a lock. That of a signal handler, such as Celery's soft
  time limit, does, unless the telemetry library catches it.
* Everything here runs on the thread of the event that it measures, so that no call leaves its fast path for a histogram.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from contextvars import copy_context
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Literal

from holdfast import errors, wire
from holdfast.locks.keys.templated_keys import find_template
from holdfast.runtime.boot_clock import boot_seconds
from holdfast.runtime.forks import ProcessLocal
from holdfast.runtime.logs import log
from holdfast.runtime.signals import has_left_signal_handler

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping

    from holdfast.locks.keys.templated_keys import TemplateSource
    from holdfast.locks.sessions.hold import ClientHold
    from holdfast.locks.spans import OpenSpan, SpanSource

type Step = Literal["acquire", "hold", "once", "wait"]
type Histograms = Mapping[Step, Callable[[float, str, str], object]]
"""For each step of `DESCRIPTIONS`, the function that records its seconds, outcome and template."""

DESCRIPTIONS: Final[Mapping[Step, str]] = {
    "acquire": "Time from the call for a lock to its grant or refusal.",
    "hold": "Time from the grant of a lock to its release or loss.",
    "once": "Time of a whole call of a once or payment handler.",
}
BUCKETS_SECONDS: Final = (
    *(0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5),
    *(1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0),
)
"""From the round trip to a near store to a long job."""

TEMPLATES_MAX: Final = 100
"""The templates that get a label of their own. Each costs about 20 series for each histogram and outcome that occurs."""
TEMPLATES_PER_FUNCTION_MAX: Final = 10
"""The same for one function, so that one that is decorated anew for each id leaves labels for the others."""
QUEUED_SAMPLES_MAX: Final = 10_000
"""The samples that may wait for a histogram that hangs. Older ones are dropped."""
NO_TEMPLATE: Final = "(none)"
OTHER_TEMPLATES: Final = "(other)"

_CANCELLATIONS: Final = (asyncio.CancelledError, GeneratorExit, KeyboardInterrupt)
_OUTCOME_BY_ERROR: Final = (
    (_CANCELLATIONS, "cancelled"),
    (errors.AlreadyDone, "already_done"),
    (errors.Pending, "pending"),
    (errors.InDoubt, "in_doubt"),
    (errors.Deadlock, "deadlock"),
    (errors.NotAcquired, "busy"),
    (errors.LockLost, "lost"),
    (errors.Refused, "refused"),
    (errors.UnknownOutcome, "unknown"),
    ((errors.Unreachable, errors.SessionLost), "unreachable"),
)
"""The first row that matches decides. Any other exception is "failed"."""
_EXPECTED_OUTCOMES: Final = ("cancelled", "already_done", "pending")
"""The outcomes whose exception is no error of a span."""


class TemplateLabels:
    """Gives the first templates their own text as a label, and all later ones a common label.

    It has no mutex, because a signal handler may take a lock. Threads that race can exceed a limit by one label each.
    """

    def __init__(self) -> None:
        self._known: set[str] = set()
        self._count_by_function: Counter[str] = Counter()
        self._has_warned = False

    def choose(self, source: TemplateSource | None) -> str:
        """Return the label for `source`, which is None for keys without a template."""
        if source is None:
            return NO_TEMPLATE
        if source.text in self._known:
            return source.text
        is_full = self._count_by_function[source.function] >= TEMPLATES_PER_FUNCTION_MAX
        if is_full or len(self._known) >= TEMPLATES_MAX:
            self._warn_once(source.function)
            return OTHER_TEMPLATES
        self._known.add(source.text)
        self._count_by_function[source.function] += 1
        return source.text

    def _warn_once(self, function: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "there are too many key templates for metrics and spans, so one of %s is labelled %s; put ids into "
                'placeholders, as in "accounts/{account}", and not into the template. This is logged once',
                function,
                OTHER_TEMPLATES,
            )


class ExportQueue:
    """Runs the calls of histograms one at a time, without ever making a thread wait for another.

    A histogram has a mutex:

        time 0  a thread holds that mutex, and is interrupted by a signal handler that releases a lock
        time 1  the handler, or the event loop for which it waits, records the hold, and would wait for the mutex for ever

    So a caller that finds another one at work leaves its call to that one.
    """

    def __init__(self) -> None:
        self._calls: deque[Callable[[], object]] = deque(maxlen=QUEUED_SAMPLES_MAX)
        self._turn: dict[str, object] = {}
        """The caller that is at work. Unlike with a mutex, an interrupted caller can tell whether it has taken the turn."""

    def submit(self, call: Callable[[], object]) -> None:
        """Run `call` in the caller's context: now, or when the call that is running has ended."""
        self._calls.append(partial(copy_context().run, call))
        caller = object()
        for _ in range(QUEUED_SAMPLES_MAX):
            try:
                if self._turn.setdefault("caller", caller) is not caller:
                    return
                if self._calls:
                    self._calls.popleft()()
            finally:
                if self._turn.get("caller") is caller:
                    del self._turn["caller"]
            if not self._calls:  # read after giving up the turn, so that no call is left behind
                return


class Recorder:
    """Begins the timings of a process, and passes their results on. Thread-safe."""

    def __init__(self) -> None:
        self.spans: SpanSource | None = None
        self._histograms: dict[str, Histograms] = {}
        self._labels = TemplateLabels()
        self._queue = ProcessLocal(ExportQueue)
        self._has_warned = False

    def export_to(self, library: str, histograms: Histograms) -> None:
        """Record durations in `histograms`, instead of the earlier ones of the same `library`."""
        self._histograms = {**self._histograms, library: histograms}

    def begin_acquire(
        self, keys: tuple[str, ...], queued_seconds: float = 0.0, *, may_skip: bool
    ) -> AcquireTiming:
        """Begin to time an acquire that has already queued in the client. With `may_skip`, a busy lock is no error."""
        template = self._labels.choose(find_template(keys))
        return AcquireTiming(self, keys, template, queued_seconds, may_skip=may_skip)

    def time_once[T](
        self,
        begin: Callable[[Callable[[str], object]], T],
        keys: tuple[str, ...],
        queued_seconds: float,
    ) -> OnceBlock[T]:
        """Time a block as a `once` call. The block gets what `begin` returns for a function that takes the source of the result."""
        template = self._labels.choose(find_template(keys))
        return OnceBlock(partial(OnceTiming, self, "once", keys, template, queued_seconds), begin)

    async def time_queue(
        self, queueing: Awaitable[None], source: TemplateSource | None, *, is_once: bool
    ) -> float:
        """Return the seconds for which a call queues before its acquire begins. Record the call if it ends there."""
        started_at = boot_seconds()
        try:
            await queueing
        except BaseException as error:
            seconds, template = boot_seconds() - started_at, self._labels.choose(source)
            once = Timing(self, "once", (), template, seconds) if is_once else None
            Timing(self, "acquire", (), template, seconds).end_with_error(error)
            if once is not None:
                once.end_with_error(error)
            raise
        return boot_seconds() - started_at

    async def trace_wait[T](
        self, request: Awaitable[T], keys: tuple[str, ...], name_outcome: Callable[[T], str]
    ) -> T:
        """Await a request that may queue for its keys, in a wait span."""
        timing = Timing(self, "wait", keys, None)
        try:
            answer = await request
        except BaseException as error:
            timing.end_with_error(error)
            raise
        timing.end(name_outcome(answer))
        return answer

    def record(self, step: Step, seconds: float, outcome: str, template: str) -> None:
        """Add a sample to the histograms."""
        for histograms in self._histograms.values():
            add = partial(self.call_exporter, histograms[step], seconds, outcome, template)
            self._queue.get().submit(add)

    def call_exporter[T](self, function: Callable[..., T], *arguments: object) -> T | None:
        """Call code of a telemetry library. Return None if it fails, which is a warning the first time."""
        try:
            return function(*arguments)
        except Exception as error:  # it is logged, because a lock must work without telemetry
            if has_left_signal_handler(error):  # such as Celery's soft time limit
                raise
            report, self._has_warned = log.debug if self._has_warned else log.warning, True
            report("a span or a sample is lost, because its exporter failed", exc_info=True)
            return None


class Timing:
    """One step that is being timed, with its span. Except for a hold, that is the current span until the step ends."""

    def __init__(
        self,
        recorder: Recorder,
        step: Step,
        keys: tuple[str, ...],
        template: str | None,
        seconds_ago: float = 0.0,
    ) -> None:
        """Begin the step, or date its beginning back. A step without a `template` has only a span."""
        self._recorder = recorder
        self._step: Step = step
        self._template = template
        self._started_at = boot_seconds() - seconds_ago
        self._stopped_at: float | None = None
        self._ends: list[None] = [None]
        """Of the threads that end the step, only the one that takes this item records it."""
        self._span: OpenSpan | None = None
        if recorder.spans is not None:
            start = recorder.spans.start
            self._span = recorder.call_exporter(start, step, keys, template, seconds_ago)
        if self._span is not None and step != "hold":
            recorder.call_exporter(self._span.make_current)

    @property
    def is_traced(self) -> bool:
        """Whether the span is recorded. It is not without a tracer provider, or if the sampler has dropped it."""
        return self._span is not None and self._span.is_recording

    def stop(self) -> None:
        """Let the step last until now, although its outcome is not known yet."""
        self._stopped_at = boot_seconds()

    def resume(self) -> None:
        """Take `stop` back."""
        self._stopped_at = None

    def end(
        self, outcome: str, attributes: Mapping[str, Any] | None = None, *, is_error: bool = False
    ) -> None:
        """Record the step. `attributes` are for the span alone. Only the first call counts."""
        try:
            self._ends.pop()
        except IndexError:
            return
        now = boot_seconds()
        stopped_at = now if self._stopped_at is None else self._stopped_at
        if self._span is not None:
            attributes = {"holdfast.outcome": outcome, **(attributes or {})}
            self._recorder.call_exporter(self._span.end, attributes, is_error, now - stopped_at)
        if self._template is not None:
            seconds = stopped_at - self._started_at
            self._recorder.record(self._step, seconds, outcome, self._template)

    def end_with_error(self, error: BaseException) -> None:
        """Record a step that has raised `error`."""
        outcome = _name_outcome(error)
        if outcome in _EXPECTED_OUTCOMES:
            self.end(outcome)
        else:
            self.end(outcome, {"error.type": errors.name_error_class(type(error))}, is_error=True)


class AcquireTiming(Timing):
    """The timing of one call for a lock, which begins that of its hold."""

    def __init__(
        self,
        recorder: Recorder,
        keys: tuple[str, ...],
        template: str,
        seconds_ago: float,
        *,
        may_skip: bool,
    ) -> None:
        self._keys = keys
        self._may_skip = may_skip
        super().__init__(recorder, "acquire", keys, template, seconds_ago)

    def end_with_grant(self, hold: ClientHold) -> None:
        """Record the grant, and begin to time `hold`. A lock that is entered again goes on with its first timing."""
        attributes = {"holdfast.token": hold.token, "holdfast.mode": hold.response.mode}
        if hold.is_reentered:
            self.end("reentered", attributes)
            return
        granted_at = boot_seconds() if self._stopped_at is None else self._stopped_at
        self.end("granted", attributes)
        timing = hold.timing = HoldTiming(
            self._recorder, self._keys, self._template, boot_seconds() - granted_at, attributes
        )
        if not hold.is_active:  # another thread has ended it meanwhile
            timing.report(hold)

    def end_with_error(self, error: BaseException) -> None:
        """Record a refusal, a failure or a cancellation."""
        outcome = _name_outcome(error)
        if self._may_skip and outcome in ("busy", "deadlock", "timeout"):
            self.end("timeout" if outcome == "timeout" else "skipped")
        else:
            super().end_with_error(error)


class HoldTiming(Timing):
    """The timing of one hold. Its release stops the clock, but the answer to that release may still show a loss."""

    def __init__(
        self,
        recorder: Recorder,
        keys: tuple[str, ...],
        template: str | None,
        seconds_ago: float,
        attributes: Mapping[str, Any],
    ) -> None:
        self._attributes = attributes
        self._outcome: str | None = None
        super().__init__(recorder, "hold", keys, template, seconds_ago)

    def note_end(self, hold: ClientHold) -> None:
        """Stop the clock, because `hold` is lost, or its release begins."""
        self.stop()
        self._outcome = _name_end_of_work(hold)
        if hold.state == "lost":
            self.report(hold)

    def report(self, hold: ClientHold) -> None:
        """Record the ended `hold`, about which its caller learns nothing further. Safe to repeat."""
        if (code := hold.find_loss_code()) is not None:
            self.end("lost", {**self._attributes, "error.type": code.value}, is_error=True)
        else:
            outcome = self._outcome or _name_end_of_work(hold)
            self.end(outcome, self._attributes, is_error=outcome == "failed")


class OnceTiming(Timing):
    """The timing of one call of a handler."""

    source: str | None = None
    """Where the call takes its result from, once it has come so far: a `ResultSource`."""

    def note_source(self, source: str) -> None:
        """Record where the call takes its result from."""
        self.source = source

    def end_with_error(self, error: BaseException) -> None:
        """Record a call that has raised `error`."""
        outcome = _name_outcome(error)
        if self.source is None or outcome in ("cancelled", "pending"):
            super().end_with_error(error)
            return
        if self.source == "already_done":  # a stored refusal is raised again
            outcome = self.source
        elif self.source == "executed" and outcome != "lost":  # a nested lock may have raised it
            outcome = "failed"
        # A span shows the failure by its status, so its outcome can still say whether the handler has run.
        name = errors.name_error_class(type(error))
        attributes = {"holdfast.outcome": self.source, "error.type": name}
        self.end(outcome, attributes, is_error=True)


class OnceBlock[T]:
    """The context manager of `Recorder.time_once`.

    `contextlib.contextmanager` would assign to the handler's exception, and so replace that of a frozen dataclass by its own.
    """

    def __init__(
        self, start: Callable[[], OnceTiming], begin: Callable[[Callable[[str], object]], T]
    ) -> None:
        self._start = start
        self._begin = begin

    def __enter__(self) -> T:
        self._timing = self._start()
        try:
            return self._begin(self._timing.note_source)
        except BaseException as error:
            self._timing.end_with_error(error)
            raise

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        if error is None:
            self._timing.end(self._timing.source or "not_done")
        else:
            self._timing.end_with_error(error)


def _name_outcome(error: BaseException) -> str:
    if isinstance(error, errors.NotAcquired) and error.code == wire.Code.WAIT_TIMEOUT:
        return "timeout"
    return next((name for kind, name in _OUTCOME_BY_ERROR if isinstance(error, kind)), "failed")


def _name_end_of_work(hold: ClientHold) -> str:
    """Return the outcome of a hold that was not lost."""
    error = hold.error_type
    if error is not None and issubclass(error, _CANCELLATIONS):
        return "cancelled"
    # A payment that returns `Processing` raises nothing.
    is_pending = hold.error_name == errors.Pending.__name__
    if hold.is_attempt and (is_pending or (error and issubclass(error, errors.Pending))):
        return "pending"
    has_result = hold.kept is not None and hold.kept.completion is not None
    return "failed" if hold.outcome in ("failed", "unclean") and not has_result else "released"
