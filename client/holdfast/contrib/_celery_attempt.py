"""Tracking of a `OnceTask` body through the layers that Celery and other base classes wrap around it.

The body's own outcome decides how the attempt ends. A layer that replaces or swallows its exception, or calls it again, can
neither mark the key as done nor repeat the effect.
"""

from __future__ import annotations

import functools
import inspect
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, Unpack

from celery.exceptions import Retry

from holdfast.errors import Pending
from holdfast.locks.acquiring.flows import Call
from holdfast.locks.grant import current_grant, hold_of, running_grant
from holdfast.once import NOT_DONE, OnceFunction
from holdfast.runtime.functions import function_name

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.contrib._celery_pydantic import TaskModels
    from holdfast.errors import LockLost
    from holdfast.once import OnceKeywords
    from holdfast.once.flow import ErrorKind

    _Args = tuple[Any, ...]
    _Kwargs = dict[str, Any]
    _Step = Callable[["TaskAttempt"], Any]

CAUSES_MAX: Final = 20
"""The depth to which wrapped exceptions are searched; their causes may form a cycle."""

_failed_attempt: Final[ContextVar[TaskAttempt | None]] = ContextVar("holdfast step", default=None)
"""The attempt whose step has just raised, until the flow asks what the error means."""


class TaskFunction(OnceFunction):
    """Applies `once` to a Celery task. It receives the raw arguments of the task message, before any pydantic conversion."""

    def __init__(
        self,
        run: Callable[..., Any],
        key: str,
        models: TaskModels,
        run_step: Callable[[_Step, _Args, _Kwargs], Any],
        /,
        **keywords: Unpack[OnceKeywords],
    ) -> None:
        """Wrap the task's `run` method. `run_step(step, args, kwargs)` must pass the call's `TaskAttempt` to `step`."""
        self._models = models
        self._run_step = run_step

        @functools.wraps(run)
        def body(*args: Any, **kwargs: Any) -> Any:
            return run_step(TaskAttempt.call_body, args, kwargs)

        models.declare_result(body)
        super().__init__(body, key, **keywords)

    def bind_arguments(self, args: _Args, kwargs: _Kwargs) -> dict[str, Any]:
        """Map parameter names to arguments. Attach a pydantic model where a key template or `payload` reads an attribute."""
        return super().bind_arguments(*self._models.prepare_arguments(args, kwargs))

    def _build_recover(self, args: _Args, kwargs: _Kwargs) -> Call:
        """Return a call that runs `recover` inside the wrappers of Celery and of the task's base classes."""
        inner = super()._build_recover(args, kwargs)
        recover = functools.partial(inner.function, *inner.args, **inner.kwargs)
        return Call(self._run_step, (lambda it: it.call_recover(recover), args, kwargs), {})

    def classify_error(self, error: Exception) -> tuple[ErrorKind | None, Exception]:
        """Classify a task failure by the original exception of its body or `recover`, even if a wrapper raised another one."""
        attempt = _failed_attempt.get()
        _failed_attempt.set(None)
        kind, own = (None, error) if attempt is None else attempt.classify_failure(error)
        if kind is None:
            self._warn_if_listed_but_undecided(own)
        return kind, own


class TaskAttempt:
    """The state of one `OnceTask` call. It records the body's own outcome, which Celery's and base classes' wrappers may hide.

    `call_task` calls those wrappers (layers), and they call `run_body_or_recover` instead of the task's function.
    """

    def __init__(self, call_task: Callable[[], Any], function: TaskFunction) -> None:
        self._call_task = call_task
        self._function = function
        self._recover: Callable[[], Any] | None = None
        self._has_started = False
        self._own_result: object = None
        """What the body or `recover` has returned, before any layer saw it."""
        self._refusal: LockLost | None = None
        self.is_in_layers = False
        self.is_running = False
        self.body_error: BaseException | None = None
        """The exception of the body or of `recover`, before any layer saw it."""
        self.task_error: BaseException | None = None
        """The exception that left the outermost layer."""

    def call_body(self) -> Any:
        """Run the task's body inside the wrappers of Celery and of the task's base classes."""
        return self._call_task_through_wrappers(None)

    def call_recover(self, recover: Callable[[], Any]) -> Any:
        """Run `recover` inside the task's wrappers, so that it has the body's application context, commit and retry policy."""
        result = self._call_task_through_wrappers(recover)
        if self._own_result is NOT_DONE:
            return NOT_DONE
        if not self._own_result:  # a layer may have wrapped it in a value that is not empty
            self._function.check_empty_finding(current_grant().key, self._own_result)
        return result

    def run_body_or_recover(self, body: Callable[[], Any]) -> Any:
        """Call `body`, or `recover` during a recovery, and record how it ended."""
        if self._recover is None and self._may_have_had_effect():
            raise RuntimeError(
                "a base class called the handler of a OnceTask twice in one attempt; use autoretry_for or self.retry instead"
            ) from self.body_error
        if (grant := running_grant.get()) is not None and (loss := hold_of(grant).find_loss()):
            # The layers have outlasted the lease.
            self.body_error = self._refusal = hold_of(grant).build_loss_error(loss)
            raise self._refusal
        self._has_started = self.is_running = True
        self.body_error = None
        try:
            result = (self._recover or body)()
        except BaseException as error:
            self.body_error = error
            raise
        finally:
            self.is_running = False
        self._own_result = result
        return None if result is NOT_DONE else result  # a layer may test the result's truth

    def find_answer(self, error: BaseException | None) -> Exception | None:
        """Return the `final` or `Pending` exception that the body or `recover` raised, if `error` is or wraps that exception.

        Return None for a separate error, such as a failed commit, that occurred while that exception was being handled.
        """
        own = _unwrap_retry(error if self.is_running else self.body_error)
        if not isinstance(own, Exception):
            return None
        is_pending = isinstance(own, Pending) and own.key is None  # else from a nested `once`
        is_answer = is_pending or self._function.find_error_kind(own) == "final"
        return own if is_answer and _is_wrapped_in(own, error) else None

    def classify_failure(self, raised: Exception) -> tuple[ErrorKind | None, Exception]:
        """Classify `raised` by the `once` options `final` and `no_effect`. Return (the kind or None, the exception to record)."""
        if raised is self._refusal:
            return None, raised
        if self.find_answer(raised) is raised:
            return self._function.find_error_kind(raised), raised
        own = _unwrap_retry(self.body_error)
        if own is None or self._function.find_error_kind(own) == "final":
            own = _unwrap_retry(raised)  # a layer has failed
        if isinstance(own, Retry):  # without `exc`
            own = own.__context__ or own
        kind: ErrorKind | None = None if self._may_have_had_effect() else "no_effect"
        return kind, own if isinstance(own, Exception) else raised

    def _call_task_through_wrappers(self, recover: Callable[[], Any] | None) -> Any:
        self._recover = recover
        self._has_started, self._own_result = False, None
        self.is_in_layers = True
        try:
            result = self._call_task()
            self._raise_if_body_failed_or_skipped()
            refuse_unfinished_coroutines(recover or self._function.body, self._own_result, result)
        except Exception as error:  # noqa: BLE001 - raised below, where it gets no new context
            # Duplicates skip the layers, and must fail with the same class.
            failure = self.find_answer(error) or error
        else:
            return result
        finally:
            self.is_in_layers = False
        self.task_error = None if failure is self._refusal else failure
        _failed_attempt.set(self)
        raise failure

    def _raise_if_body_failed_or_skipped(self) -> None:
        if self.body_error is not None:
            raise self.body_error
        if not self._has_started:
            # A layer may have called the function by another route, so its effect is unknown.
            self._has_started = True
            raise RuntimeError(
                "a base class of a OnceTask returned without calling self.run; raise Ignore to skip a task"
            )

    def _may_have_had_effect(self) -> bool:
        kind = self._function.find_error_kind(_unwrap_retry(self.body_error))
        return self._has_started and kind != "no_effect"


def refuse_unfinished_coroutines(function: Callable[..., object], *results: object) -> None:
    """Raise `TypeError` if a task's `function`, or a layer around it, has returned a coroutine that no layer has run to its end."""
    unfinished = [
        each
        for each in results
        if inspect.iscoroutine(each) and inspect.getcoroutinestate(each) != inspect.CORO_CLOSED
    ]
    for each in unfinished:
        if inspect.getcoroutinestate(each) == inspect.CORO_CREATED:
            each.close()
    if unfinished:
        raise TypeError(
            f"{function_name(function)} returned a coroutine, whose work would not run under the lock; "
            "run it to its end inside the task, as with asyncio.run"
        )


def _unwrap_retry(error: BaseException | None) -> BaseException | None:
    cause = error.exc if isinstance(error, Retry) else None
    return cause if isinstance(cause, BaseException) else error


def _is_wrapped_in(inner: BaseException, outer: BaseException | None) -> bool:
    """Return whether the exception `outer` is `inner`, or wraps `inner` through its `args` or a `raise ... from` chain."""
    for _ in range(CAUSES_MAX):
        if (outer := _unwrap_retry(outer)) is None:
            break
        if outer is inner or any(each is inner for each in outer.args):
            return True
        outer = outer.__cause__ or (outer.__context__ if outer.__suppress_context__ else None)
    return False


def complete_error_args(error: Exception) -> None:
    """Fill `error.args` with the required constructor arguments, read from the error's attributes of the same names.

    Celery rebuilds a task's error as `cls(*args)`, and reports another class if that fails, as for Stripe's `CardError`.
    """
    constructor = type(error).__init__
    if not inspect.isfunction(constructor):
        return
    required = [
        each.name
        for each in list(inspect.signature(constructor).parameters.values())[1:]
        if each.default is each.empty and each.kind <= each.POSITIONAL_OR_KEYWORD
    ]
    if len(error.args) >= len(required):
        return
    given = dict(zip(required, error.args, strict=False))
    values = [getattr(error, name, given.get(name, ...)) for name in required]
    if all(isinstance(each, str | int | float | None) for each in values):
        BaseException.__init__(error, *values)
