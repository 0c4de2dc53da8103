"""Tracking of a `OnceTask` body through the layers that Celery and other base classes wrap around it.

The body's own outcome decides how the attempt ends. A layer that replaces or swallows its exception, or calls it again, can
neither mark the key as done nor repeat the effect.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from celery.exceptions import Retry

from holdfast.grant import hold_of, running_grant
from holdfast.once import NOT_DONE

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.errors import LockLost


class NoEffect(Exception):
    """Carries an error out of an attempt whose body certainly had no effect."""

    def __init__(self, error: Exception) -> None:
        super().__init__(str(error))
        self.error = error


class TaskAttempt:
    """One call of a `OnceTask`. `call_task` calls the layers, which reach `run` in place of the task's function."""

    def __init__(
        self, call_task: Callable[[], Any], no_effect: tuple[type[Exception], ...]
    ) -> None:
        self._call_task = call_task
        self._no_effect_errors = no_effect
        self._recover: Callable[[], Any] | None = None
        self._has_started = self._is_not_done = False
        self._refusal: LockLost | None = None
        self.is_running = False
        self.body_error: BaseException | None = None
        """The exception of the body or of `recover`, before any layer saw it."""
        self.task_error: BaseException | None = None
        """The exception that left the outermost layer."""

    def call_body(self) -> Any:
        """Run the body inside the layers. Raise `NoEffect` for a failure that leaves no doubt."""
        try:
            return self._call_task_through_wrappers(None)
        except Exception as error:
            if error is self._refusal or self._may_have_had_effect():
                raise
            raise NoEffect(error) from error

    def call_recover(self, recover: Callable[[], Any]) -> Any:
        """Run `recover` inside the same layers, so that it has the body's application context, commit and retry policy."""
        result = self._call_task_through_wrappers(recover)
        return NOT_DONE if self._is_not_done else result

    def run_body_or_recover(self, body: Callable[[], Any]) -> Any:
        """Call `body`, or `recover` during a recovery, and record how it ended."""
        if self._recover is None and self._may_have_had_effect():
            raise RuntimeError(
                "a base class called the body of a OnceTask twice in one attempt; use autoretry_for or self.retry instead"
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
        self._is_not_done = result is NOT_DONE
        return result

    def _call_task_through_wrappers(self, recover: Callable[[], Any] | None) -> Any:
        self._recover = recover
        self._has_started = self._is_not_done = False
        try:
            result = self._call_task()
            self._raise_if_body_failed_or_skipped()
        except BaseException as error:
            self.task_error = None if error is self._refusal else error
            raise
        return result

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
        error = self.body_error
        cause = error.exc if isinstance(error, Retry) else error
        return self._has_started and not isinstance(cause, self._no_effect_errors)
