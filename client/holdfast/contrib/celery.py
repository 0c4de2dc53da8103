"""Base classes for Celery tasks (extra: `celery`).

`LockedTask` runs one task at a time for each key. `OnceTask` runs a task once for each key, and stores its result:

    app.conf.holdfast_address = "http://n1:7601,http://n2:7601,http://n3:7601"

    @app.task(base=OnceTask, once="orders/{order}/label", once_recover=find_label, once_verify=True)
    def create_label(order: str) -> dict: ...

A `payment` handler needs no base class: call it from any task, or register it as a task itself.

A task never runs without its lock, and no message disappears silently. It returns to the queue if a later delivery may get the
lock: its key is held or delayed, a limit is reached, the store gives no definite answer, or an operator must first end `Sealed`,
`RecordsLost` or `ClusterReplaced`. It keeps its id, and runs again after a random delay of up to a minute. A task that is called
directly or with `apply` raises instead. With RabbitMQ's quorum queues, use `task_routes`, because Celery's retries ignore a
`queue=` given when the task was sent.

A task whose key is done or in doubt is not requeued: waiting settles nothing, and the work would repeat once its result expires.

An option that resembles one of Holdfast's but would have no effect, such as `lock_timeout`, raises `ImproperlyConfigured`.

A running task cannot be cancelled. If its lock is lost, only a fencing token check at the resource can stop its writes.
Each app has one client in each process, including Celery's forked workers.
"""

from __future__ import annotations

import functools
import hashlib
import inspect
import math
import re
import sys
import weakref
from contextvars import ContextVar
from dataclasses import replace
from types import MappingProxyType, MethodType
from typing import TYPE_CHECKING, Any, Final, Literal, NoReturn, cast

from celery import Task, bootsteps, signals
from celery.app.task import Context
from celery.exceptions import Ignore, ImproperlyConfigured, Reject, Retry, SoftTimeLimitExceeded
from celery.utils.time import get_exponential_backoff_interval

import holdfast
from holdfast.api.blocking.flows import LockScope, run_flow
from holdfast.contrib._celery_attempt import (
    TaskAttempt,
    TaskFunction,
    complete_error_args,
    refuse_unfinished_coroutines,
)
from holdfast.contrib._celery_client import create_app_client, find_client_of_test
from holdfast.contrib._celery_options import refuse_key_without_base, refuse_misnamed_options
from holdfast.contrib._celery_pydantic import TaskModels
from holdfast.contrib._intercept import intercept_method
from holdfast.locks import tracing
from holdfast.locks.grant import current_grant, hold_of, running_grant
from holdfast.locks.keys.key_templates import KeyTemplates
from holdfast.locks.keys.templated_keys import attach_template
from holdfast.locks.options import LockOptions, SkippableOptions
from holdfast.locks.transactions import keeping
from holdfast.once import RETAIN_SECONDS, OnceFunction, check_store_and_key
from holdfast.once.collisions import register_template, share_templates
from holdfast.payments.function import register_outcomes
from holdfast.protocol.key_twins import is_one_key
from holdfast.runtime.boot_clock import boot_seconds
from holdfast.runtime.context import call_with_value
from holdfast.runtime.contexts import CONTEXT_LABEL_BYTES_MAX
from holdfast.runtime.durations import Duration, to_seconds
from holdfast.runtime.exits import is_work_failure
from holdfast.runtime.functions import is_coroutine_or_generator
from holdfast.runtime.logs import log
from holdfast.runtime.warning_summary import WarningSummary
from holdfast.wire import Code

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from celery import Celery

    from holdfast.api.blocking import BlockingGrant

    _Task = Task[..., Any]  # generic only in the celery-types stubs
    _Args = tuple[Any, ...]
    _Kwargs = dict[str, Any]
else:
    _Task = Task

__all__ = ["PENDING_STATE", "LockedTask", "OnceTask", "client_of"]


ATTEMPTS_MAX: Final = 100
"""Default limit on requeues of a task whose key is held: at most about 90 minutes of backoff."""
RETRY_SECONDS_MIN: Final = 1
"""The shortest delay of a requeue. Delays are random, so that tasks do not collide again, and their range doubles each time."""
RETRY_SECONDS_MAX: Final = 60
"""Maximum requeue backoff, and thus the longest that a task waits after its key becomes free."""

DOUBLINGS_MAX: Final = 6
"""Maximum backoff exponent; 2^6 seconds already exceeds the maximum backoff."""

ATTEMPTS_HEADER: Final = "holdfast_attempts"
"""The message header that counts how often a task was requeued."""

WAITS_HEADER: Final = "holdfast_waits"
"""The message header that counts how often a copy of a `OnceTask` has found its original running."""
WAITS_MAX: Final = 100_000
"""Limit on the requeues of a copy whose original is running: about a month."""

COPY_HEADER: Final = "holdfast_copy"
"""The message header that marks a `LockedTask` which may have met a run of its own, so that `"ignore"` never drops it."""

_LABEL_PREFIX: Final = "celery task "

PENDING_STATE: Final = "PROVIDER_PENDING"
"""The state of a task that has left its pending key to `settle` and `reconcile`. Celery's own `PENDING` means unknown."""

CHECKS_HEADER: Final = "holdfast_checks"
"""The message header that counts how often a task has found its key pending."""
CHECK_SECONDS_MAX: Final = 900
"""Maximum delay of a task whose key is pending. By default, RabbitMQ lets a worker hold a message for half an hour."""
CHECKS_MAX: Final = 3000
"""Limit on the requeues of a task whose key is pending: about a month."""

_BROKER_HEADERS: Final = ("x-death", "x-first-death-", "x-last-death-", "x-delivery-count")
"""Prefixes of RabbitMQ's own headers. RabbitMQ 3 drops a delayed message with a copied `x-death` as a dead-letter cycle."""

_DELAY_PREFIX: Final = re.compile(r"^(?:(?:[01]\.){28})+")
"""The bits of the delay, which Celery puts before the routing key of a delayed message for a quorum queue."""

_TRANSIENT_ERRORS: Final = (holdfast.TryAgain, holdfast.LockLost, SoftTimeLimitExceeded)
"""Errors outside the body after which a task is requeued.

The last two are safe only here: a `LockedTask` has not begun, and the next delivery of a `OnceTask` finds its key done or in doubt.
"""

_calls: Final[ContextVar[tuple[tuple[object, Any], ...]]] = ContextVar("holdfast tasks", default=())
"""The running tasks of this thread or greenlet, each with the state of its call; the innermost is last."""

_seal_warnings: Final = WarningSummary(boot_seconds)

_clients: weakref.WeakKeyDictionary[Celery, holdfast.Client] = weakref.WeakKeyDictionary()

register_outcomes()


def client_of(app: Celery) -> holdfast.Client:
    """Return the Holdfast client of a Celery app in this process, creating it on first use.

    Args:
        app: The app. `app.conf.holdfast_address` and the optional `app.conf.holdfast_options` configure the client.

    Returns:
        The blocking client that all tasks of the app share. While a Django test overrides `HOLDFAST_ADDRESS`, it is the
        client of that store, unless the app's own store is in memory.

    Raises:
        ImproperlyConfigured: `holdfast_address` is not set.
    """
    client = find_client_of_test(app.conf) or _clients.get(app)
    if client is None:
        address = app.conf.get("holdfast_address")
        if not address:
            raise ImproperlyConfigured(
                "app.conf.holdfast_address is not set; set it to the URLs of the cluster's nodes or of another "
                "lock store"
            )
        options = app.conf.get("holdfast_options") or {}
        # No mutex, which a fork could inherit locked: a client that loses the race has opened nothing.
        client = _clients.setdefault(app, create_app_client(address, options))
        share_templates(app, client)
    return client


def _choose_backoff(requeues: int) -> int:
    """Return the seconds for which a task that was requeued `requeues` times waits next.

    Celery's jitter alone can give 0, which may leave a finished task in the state RETRY for ever:

        time 0  worker A publishes the task again
        time 1  worker B runs it, and stores SUCCESS
        time 2  worker A stores RETRY
    """
    jittered = get_exponential_backoff_interval(
        factor=RETRY_SECONDS_MIN,
        retries=min(requeues, DOUBLINGS_MAX),
        maximum=RETRY_SECONDS_MAX,
        full_jitter=True,
    )
    return max(RETRY_SECONDS_MIN, jittered)


def _is_loss_after_commit(error: object) -> bool:
    return isinstance(error, holdfast.LockLost) and error.is_committed


class _LockingTask(_Task):
    """The lock options and the requeueing that `LockedTask` and `OnceTask` share."""

    lock: str | Sequence[str] | None = None
    """The template of the key, with arguments of the task in braces; or several, which are locked all or none."""
    lock_wait: Duration | None = 0.0
    """Seconds for which the worker waits for the lock, doing nothing else, before the task goes back to the queue."""
    lock_ttl: Duration | None = None
    """Seconds for which the lock is kept if the process is killed; None: the TTL of the client."""
    lock_max_hold: Duration | None = None
    """Seconds after which a task that hangs loses the lock; None: never."""
    lock_attempts_max: int = ATTEMPTS_MAX
    """Maximum number of requeues before the task fails. Requeues do not count against `max_retries`."""

    abstract = True
    _around_call: Callable[..., Any]
    _around_run: Callable[..., Any]

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        cls._install_hooks()

    @classmethod
    def on_bound(cls, app: Celery) -> None:
        """Reject a function whose code would run after the release, and misnamed options."""
        super().on_bound(app)
        cls._install_hooks()  # `task_annotations` may have replaced the methods
        cls._check_option_names()
        if is_coroutine_or_generator(cls.run):
            raise TypeError(
                f"the task {cls.name} is a coroutine or a generator, so its body would run outside the lock; use a plain function"
            )

    @classmethod
    def _check_option_names(cls) -> None:
        refuse_misnamed_options(cls, OnceTask if issubclass(cls, OnceTask) else LockedTask)

    @classmethod
    def _install_hooks(cls) -> None:
        intercept_method(cls, "__call__", cls._around_call)
        intercept_method(cls, "run", cls._around_run)

    @property
    def grant(self) -> BlockingGrant:
        """The grant of the running task. Raises `LookupError` outside of a task."""
        return cast("BlockingGrant", current_grant())

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call the next base class, or the body. Skip `Task.__call__`, which would hide the request of an eager task."""
        following = super().__call__
        is_last = getattr(following, "__func__", None) is Task.__call__
        return self.run(*args, **kwargs) if is_last else following(*args, **kwargs)

    def retry(
        self, args: Any = None, kwargs: Any = None, exc: Any = None, *more: Any, **options: Any
    ) -> Any:
        """Retry like `Task.retry`. If the cause is a `LockLost` whose rows were committed, raise it instead of repeating them.

        If the task has the attribute `retry_backoff`, a delay of 0 becomes a second. The state RETRY could otherwise be stored
        after the next run's outcome.
        """
        cause: Any = sys.exception() if exc is None else exc
        if _is_loss_after_commit(cause):
            raise cause
        is_immediate = options.get("countdown") == 0 and not options.get("eta")
        if is_immediate and getattr(self, "retry_backoff", False):
            options["countdown"] = RETRY_SECONDS_MIN
        return super().retry(args, kwargs, exc, *more, **options)

    @functools.cached_property
    def _models(self) -> TaskModels:
        templates = (self.lock, getattr(self, "once", None))
        return TaskModels(self.run, templates, getattr(self, "once_payload", None))

    def _call_with_state(self, state: object, call: Callable[[], Any]) -> Any:
        return call_with_value(_calls, (*_calls.get(), (self, state)), call)

    def _call_states(self) -> list[Any]:
        """Return the states of this task's calls in this thread. A task that calls itself has several."""
        return [state for task, state in _calls.get() if task is self]

    def _is_direct_call(self) -> bool:
        return self.request.called_directly or len(self._call_states()) > 1

    def _has_message(self) -> bool:
        return not (self._is_direct_call() or self.request.is_eager)

    def _stores_result(self) -> bool:
        return not (self.ignore_result or self.request.ignore_result)

    def _can_requeue(self, error: Exception) -> bool:
        return (
            self._has_message()
            and isinstance(error, _TRANSIENT_ERRORS)
            and not _is_loss_after_commit(error)
        )

    def _queue_for_topic_routing_key(self) -> str | None:
        """Return the queue of a message from a topic exchange, if its routing key identifies one.

        With quorum queues Celery otherwise sends a delayed message to the task's default queue, which may have no worker.
        """
        delivery = self.request.delivery_info or {}
        routing_key, was_delayed = _DELAY_PREFIX.subn("", delivery.get("routing_key") or "")
        names: list[str] = [
            name
            for name, queue in self.app.amqp.queues.consume_from.items()
            if queue.routing_key == routing_key
            and getattr(queue.exchange, "type", None) == "topic"  # a queue with bindings has none
            and (was_delayed or queue.exchange.name == delivery.get("exchange"))
        ]
        return names[0] if len(names) == 1 else None

    def _build_label(self) -> str | None:
        """Return the `context` of this delivery's lock, by which a copy of the message recognizes its original."""
        if not (self._has_message() and self.request.id):
            return None
        label = f"{_LABEL_PREFIX}{self.request.id}"
        if label.isprintable() and len(label.encode()) <= CONTEXT_LABEL_BYTES_MAX:
            return label
        return f"{_LABEL_PREFIX}{hashlib.sha256(ascii(label).encode()).hexdigest()}"

    def _requeue(self, error: Exception, **headers: int) -> NoReturn:
        """Requeue the task after a backoff, or raise `error` if the task was already requeued `lock_attempts_max` times."""
        attempts = int(self.request.get(ATTEMPTS_HEADER) or 0)
        if attempts >= self.lock_attempts_max:
            raise error
        if isinstance(error, holdfast.Sealed):  # a worker that was forgotten in a move must show
            _seal_warnings.warn("task %s cannot run: %s", self.request.id, error)
        counts = {ATTEMPTS_HEADER: attempts + 1, **headers}
        self._publish_again(error, _choose_backoff(attempts), counts)

    def _publish_again(
        self, error: Exception, seconds: int, counts: dict[str, int], **options: Any
    ) -> NoReturn:
        """Requeue the task under the same id. `Task.retry` would count this as one of the task's own retries."""
        request = self.request
        headers = {
            name: value
            for name, value in (request.headers or {}).items()
            if not name.startswith(_BROKER_HEADERS)
        }
        signature = self.signature_from_request(
            request,
            queue=self._queue_for_topic_routing_key(),
            countdown=seconds,
            retries=request.retries,
            headers=headers | counts,
            **options,
        )
        log.info("task %s goes back to the queue for %d s: %s", request.id, seconds, error)
        try:
            signature.apply_async()
        except Exception as failure:
            log.exception("task %s cannot go back to the queue", request.id)
            if self.acks_late:  # the broker still has the message
                raise Reject(failure, requeue=True) from failure
            raise error from failure  # it was acknowledged already, and a failure is visible, unlike a dropped message
        raise Retry(exc=error, when=seconds, sig=signature) from error  # type: ignore[arg-type]  # int is a Real


class _TaskCheck(bootsteps.Step):
    """The step of a worker's start that refuses tasks which would run without their lock."""

    def __init__(self, parent: Any, **options: Any) -> None:
        super().__init__(parent, **options)
        for task in map(type, parent.app.tasks.values()):
            if issubclass(task, _LockingTask):
                # Celery keeps a task whose binding has failed, and a signal may have swallowed that error.
                task._check_option_names()  # noqa: SLF001 - a class of this module
            else:
                refuse_key_without_base(task)


@signals.worker_init.connect
def _prepare_worker(sender: Any, **_: object) -> None:
    """Add `_TaskCheck` to a worker that starts. Celery would only log an exception of this receiver."""
    app = sender.app
    app.steps["worker"].add(_TaskCheck)
    address = app.conf.get("holdfast_address")
    if isinstance(address, str) and address.strip().lower().startswith("memory:"):
        client_of(app)  # the pool's processes inherit it, so that only one of them can lock


class _LockedCall(LockScope):
    """The state of one call of a `LockedTask`."""

    keys: tuple[str, ...] = ()
    is_locked = False
    body_result: object = None
    _keeping_client: holdfast.Client | None = None

    def lock(self, client: holdfast.Client, options: LockOptions) -> None:
        """Acquire `keys`, and let the transaction in `options`, if any, keep them."""
        if not options.has_transaction:
            self.acquire(client, self.keys, options)
            return
        block = keeping.KeepingBlock(client, options, is_async=False)
        hold = self.acquire(client, self.keys, run_flow(block.prepare(self.keys), client))
        block.begin(hold, self)
        self._keeping_client = client

    def lock_or_name_holders(self, client: holdfast.Client, options: LockOptions) -> None:
        """Lock, and ask once more after a wait in vain, because only a refusal without a wait lists the holders of all keys."""
        try:
            self.lock(client, options)
        except holdfast.NotAcquired as error:
            if error.code != Code.WAIT_TIMEOUT:
                raise
            self.lock(client, replace(options, wait=0.0))

    def release_borrowed_keys(self) -> None:
        """Give up the keys that the call has borrowed from earlier locks of its transaction."""
        if self._keeping_client is not None:
            run_flow(keeping.release_lenders(hold_of(self.grant), self), self._keeping_client)


class LockedTask(_LockingTask):
    """The base of a task that runs under a lock. Its attributes are options of `@app.task(base=LockedTask, ...)`.

    Other base classes may come before or after it. The lock is acquired before the task's function starts, and is released after
    the `__call__` of every base class has returned. If the task has written in a transaction that is still open, as one that
    commits in `on_success`, `after_return` or `task_postrun`, the lock lasts until that transaction ends.

    `lock_when_held="ignore"` drops a message with `TaskRevokedError`, although the holder may still fail. It drops a message only
    for another holder, never for a run of its own: the lease of a killed task outlasts its redelivery, and a retry may arrive
    before the release. So the message is requeued, within `lock_attempts_max`, if its key is delayed, the store gives no definite
    answer, or one of these is true:

    * A holder's note has the message's task id.
    * The broker has marked the message as redelivered, as RabbitMQ and Redis do.
    * The message is a retry, whoever holds the key.
    * Its keys have waiters, but no holder.
    * It has been requeued for one of these reasons before.

    On a cluster, a note lacks the task's id if the task's thread already held another lock. If the broker does not mark its
    redeliveries either, a redelivery that meets such a note is dropped.

    A task whose only key is done succeeds with the stored text. It fails with `AlreadyDone` if it has several keys or its key is
    declined, and with `InDoubt` if its key is in doubt or pending.

    If the task raises or retries, its hold is failed. The lock has the note `celery task <id>`. A task that returns a coroutine
    fails with `TypeError`, unless a base class runs that coroutine to its end; the same holds for a `OnceTask`.
    """

    lock_when_held: Literal["retry", "ignore"] = "retry"
    """Whether a task whose key is held is requeued or dropped. Drop it only if any later run does the same work.

    A message whose holder may be an earlier run of that message is always requeued.
    """
    lock_transaction: object = None
    """The lock's `transaction`: False to end it with the task; or a scoped session, its getter, or True for Django."""

    @classmethod
    def on_bound(cls, app: Celery) -> None:
        """Check the options when Celery binds the task to `app`.

        Raises:
            ImproperlyConfigured: The task has no `lock`, or has a `once` key.
            TypeError: The task is a coroutine or a generator, or `lock_transaction` is unusable.
            ValueError: A template is invalid.
        """
        super().on_bound(app)
        if isinstance(getattr(cls, "once", None), str):
            raise ImproperlyConfigured(f"the task {cls.name} has a `once` key; use base=OnceTask")
        if cls.lock is None:
            raise ImproperlyConfigured(f"the task {cls.name} has no `lock`; set a key template")
        KeyTemplates(cls.run, cls.lock)
        transaction = cls.lock_transaction
        if not (transaction is None or isinstance(transaction, bool) or callable(transaction)):
            keeping.watch_session(transaction, is_async=False)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Run the task under its lock. Outside a worker, raise where a worker would requeue the task."""
        return self._run_locked(super().__call__, args, kwargs)

    def _around_call(self, call: Callable[..., Any], args: _Args, kwargs: _Kwargs) -> Any:
        state = _LockedCall()

        def call_through_base_classes() -> Any:
            result = call(*args, **kwargs)
            refuse_unfinished_coroutines(self.run, state.body_result, result)
            state.release_borrowed_keys()
            return result

        return state.run(self._call_with_state, state, call_through_base_classes)

    def _around_run(self, run: Callable[..., Any], args: _Args, kwargs: _Kwargs) -> Any:
        """Acquire the lock if an override of `__call__` has called `run` without `super()`."""
        states = self._call_states()
        if not states and type(self).__call__ is LockedTask.__call__:
            return run(*args, **kwargs)  # `task.run()`, as in a unit test
        if not (states and states[-1].is_locked):
            return self._run_locked(
                lambda *_, **__: self._around_run(run, args, kwargs), args, kwargs
            )
        try:
            states[-1].begin_work()
        except holdfast.LockLost as error:
            return self._handle_refusal(error, states[-1].keys)
        try:
            states[-1].body_result = run(*args, **kwargs)
        except BaseException as error:
            if is_work_failure(error):  # a base class may catch it before it reaches the lock
                self.grant.mark_failed()
            raise
        return states[-1].body_result

    @functools.cached_property
    def _key_templates(self) -> KeyTemplates:
        return KeyTemplates(self.run, self.lock or ())

    def _run_locked(self, body: Callable[..., Any], args: _Args, kwargs: _Kwargs) -> Any:
        states = self._call_states()
        if not states or states[-1].is_locked:  # reached without the hook, as from another thread
            return self._around_call(self._run_locked, (body, args, kwargs), {})
        state: _LockedCall = states[-1]
        state.leave(None)  # a base class may run the body repeatedly
        arguments = self._key_templates.bind_arguments(
            *self._models.prepare_arguments(args, kwargs)
        )
        state.keys = self._key_templates.render_with_twins(arguments)
        if tracing.recorder is not None:
            state.keys = attach_template(state.keys, self._key_templates.source)
        is_skippable = self.lock_when_held == "ignore" and not self._is_direct_call()
        options = (SkippableOptions if is_skippable else LockOptions)(
            wait=to_seconds(self.lock_wait),
            ttl=to_seconds(self.lock_ttl),
            max_hold=to_seconds(self.lock_max_hold),
            context=self._build_label(),
            # Read from the class, because through `self` a getter would become a method.
            transaction=type(self).lock_transaction,
        )
        lock = state.lock_or_name_holders if is_skippable else state.lock
        try:
            lock(client_of(self.app), options)
        except (holdfast.AlreadyDone, *_TRANSIENT_ERRORS) as error:
            return self._handle_refusal(error, state.keys)
        state.is_locked = True
        try:
            return call_with_value(running_grant, state.grant, body, *args, **kwargs)
        finally:
            state.is_locked = False

    def _handle_refusal(self, error: Exception, keys: tuple[str, ...]) -> str:
        """Return the stored result of a done key; otherwise requeue, drop or fail the task."""
        # Among several keys the done one may be shared, such as a customer's, and hold the result of other work.
        if (
            isinstance(error, holdfast.AlreadyDone)
            and error.closed.error is None
            and is_one_key(keys)
            and not self._is_direct_call()
        ):
            return error.result
        if not self._can_requeue(error):
            raise error
        # After any other error, no other worker is known to do the work.
        if isinstance(error, holdfast.KeyHeld) and self.lock_when_held == "ignore":
            if self._may_be_own_holder(error):
                self._requeue(error, **{COPY_HEADER: 1})
            self._drop_message(error)
        self._requeue(error)

    def _may_be_own_holder(self, refusal: holdfast.NotAcquired) -> bool:
        """Return whether an earlier run of this message may be what keeps it from its keys. Dropping it would then lose the work.

            time 0  the task's process is killed, or the task has sent its retry and not yet released its lock
            time 1  the message arrives, and meets that lock; it is the only message left

        A holder's label cannot rule that out: on a cluster, a thread that already holds a lock shows the note of that one, which
        may name another task. So a message that may have run before is never dropped.
        """
        request = self.request
        is_redelivered = (request.delivery_info or {}).get("redelivered")
        if request.retries or is_redelivered or request.get(COPY_HEADER):
            return True
        notes = [_read_note(each) for each in refusal.holders]
        if not notes:  # only waiters are in the way, and a killed run may be one
            return True
        return self._build_label() in notes

    def _drop_message(self, error: holdfast.NotAcquired) -> NoReturn:
        """Drop the message. A caller that waits for its result gets `TaskRevokedError`."""
        log.info("task %s is ignored: its lock is held", self.request.id)
        self.backend.mark_as_revoked(
            self.request.id or "",
            "its lock is held",
            request=self.request,
            store_result=self._stores_result(),
        )
        raise Ignore(str(error)) from error


class OnceTask(_LockingTask):
    """The base of a task that runs once for each key. Its attributes are options of `@app.task(base=OnceTask, ...)`.

    The rules are those of `Client.once`, without its options `progress_within`, `context`, `on_at_risk` and `on_lost`; `lock` names
    further keys. Other base classes may come before or after this one. Their `__call__` runs inside the attempt, so the result is
    stored only after they have returned. `Client.settle` and `Client.reconcile` accept the task itself, and run `once_recover`
    inside those `__call__` methods too. `acks_late` and `reject_on_worker_lost` are on by default.

    A task that starts and does not return leaves its key in doubt, unless its exception is listed in `once_final` or
    `once_no_effect`. That includes `self.retry()` without a listed `exc`, `self.replace()`, both time limits, and an error of
    another lock that the task takes.

    * After the hard `time_limit`, the task fails. Send it again, or set a shorter `soft_time_limit` so that it retries.
    * A task that returns after it has lost its lock is requeued. The next delivery finds the key done or in doubt.
    * A task whose result cannot be stored succeeds, and its duplicates fail with `ResultNotReadable`.
    * `PayloadMismatch` and `InDoubt` fail the task despite `autoretry_for`. After `holdfast resolve`, send it again.

    If the broker delivers a running task again, the copy returns to the queue, in the state `RETRY`, until the original has ended.
    These requeues drop the message's `expires`, and last for up to a month, whatever `lock_attempts_max` is. Let `expires` exceed
    the task's duration, or Celery revokes the copy. The copy recognizes its original by the holder's note, which with `lock_wait`
    needs the right `read`. Without that note, as after a direct call, it is requeued like any other task.

    `Pending` does not count as a retry, and a direct or eager call raises it. In a worker, its effect depends on the options:

    * With `once_recover` and `once_keep`, and outside a chain, group or callback, the message is acknowledged and left to
      `reconcile` and `settle`. The state stays `PROVIDER_PENDING`, so `result.get()` does not return.
    * Any other task with `once_recover` returns after `check_after` or a backoff, within 15 minutes, and fails after 3,000 checks.
    * A task without `once_recover` fails, and an operator resolves the key.

    The `__call__` of another base class must call the task's function once, in the same thread. It is skipped for a duplicate, and
    gets None as the result where `once_recover` finds nothing.

    With `pydantic=True`, Holdfast uses an argument as the message carries it, which is a dict. Only a dotted name, such as
    `{order.id}`, reads the validated model.

    * With a dotted placeholder in a key, an invalid message fails before any lock is taken.
    * Duplicates are compared by the dict, apart from dotted paths in `once_payload`. So pass that dict to `settle`.
    * `once_recover` gets the model if its parameter is annotated with the model's class, or has no annotation and is read by a
      dotted name.
    * The stored result is the model as Celery serializes it, including any secret that the model's serializer reveals.
    """

    once: str | None = None
    """The template of the key that identifies the work."""
    once_retain: Duration = RETAIN_SECONDS
    """Seconds for which duplicates get the stored result."""
    once_recover: Callable[..., Any] | None = None
    """Returns the result if the work has happened, or `NOT_DONE`. It has the parameters of the task, including a bound `self`."""
    once_verify: bool | Literal["always"] | None = None
    """Required with `once_recover`. True runs it before every first attempt too; False only for a key in doubt."""
    once_transaction: object = True
    """A scoped SQLAlchemy session, or its getter, whose commit the result awaits even without a write. False awaits no commit."""
    once_no_effect: type[Exception] | Sequence[type[Exception]] = ()
    """Exceptions after which the task certainly had no effect, also as `self.retry(exc=...)`."""
    once_final: type[Exception] | Sequence[type[Exception]] | Mapping[str, type[Exception]] = ()
    """Exceptions of the task or `once_recover` that are results, such as a decline. They are stored, and never retried.

    A mapping gives each class the name under which it is stored.
    """
    once_keep: bool | str | Sequence[str] = False
    """True, or names of arguments, to store while the key is in doubt or pending, for `reconcile`."""
    once_renamed: Mapping[str, str] = MappingProxyType({})
    """The earlier names of parameters, each mapped to its present name."""
    once_payload: str | Sequence[str] | None = None
    """The arguments that must be equal in duplicates; None: all."""

    # Redelivery is safe, and it starts the recovery after a worker was killed.
    acks_late: bool = True
    reject_on_worker_lost: bool | None = True

    @classmethod
    def on_bound(cls, app: Celery) -> None:
        """Check the options when Celery binds the task to `app`.

        Raises:
            ImproperlyConfigured: The task has no `once` key.
            TypeError: The function, `once_recover`, `once_final` or `once_no_effect` is unusable, or `once_verify` is missing.
            ValueError: A template or another option is invalid, or another function of the app has the same template.
        """
        super().on_bound(app)
        _ = cls.__new__(cls)._once_function  # noqa: SLF001 - Celery passes no instance, and `run` must be bound

    def retry(
        self, args: Any = None, kwargs: Any = None, exc: Any = None, *more: Any, **options: Any
    ) -> Any:
        """Retry like `Task.retry`. If the cause is a `once_final` error or `Pending`, raise it instead, since a retry cannot help.

        With `throw=False`, the task's return value is not stored as the result.
        """
        attempts = self._call_states()[-1:]
        for attempt in attempts:
            handled = None if attempt.is_running else sys.exception() or attempt.body_error
            if (answer := attempt.find_answer(handled if exc is None else exc)) is not None:
                raise answer
        retry = super().retry(args, kwargs, exc, *more, **options)
        for attempt in attempts:
            attempt.body_error = retry
        return retry

    @property
    def __holdfast_once__(self) -> OnceFunction:
        """The task's `OnceFunction`, under the attribute name that `settle` and `reconcile` read."""
        return self._once_function

    @property
    def __holdfast_client__(self) -> holdfast.Client:
        """The task's Holdfast client, under the attribute name that `holdfast reconcile` reads."""
        return client_of(self.app)

    @functools.cached_property
    def _once_function(self) -> TaskFunction:
        if not isinstance(self.once, str):
            raise ImproperlyConfigured(
                f'the task {self.name} has once={self.once!r}; set one key template, such as once="payments/{{payment}}"'
            )
        recover = type(self).once_recover
        if recover is not None and self.once_verify is None:
            raise TypeError(
                f"the task {self.name} has once_recover, which needs once_verify. Set once_verify=True if it looks the work up "
                "and returns NOT_DONE where it finds nothing: it then runs before every first attempt too, so that a lost or "
                "expired record repeats nothing. Set once_verify=False if it may only be called after a failed attempt"
            )
        if recover is not None and inspect.ismethod(
            inspect.unwrap(self.run, stop=inspect.ismethod)
        ):
            recover = MethodType(recover, self)
        # Check the user's own values; the wrappers below would hide their faults.
        OnceFunction(self.run, self.once, recover=recover, verify=False, transaction=False)
        function = TaskFunction(
            self.run,
            self.once,
            self._models,
            self._run_step,
            retain=self.once_retain,
            lock=self.lock,
            recover=None if recover is None else self._models.adapt_recover(recover),
            verify=self.once_verify,
            transaction=type(self).once_transaction,
            no_effect=self.once_no_effect,
            final=self.once_final,
            keep=self.once_keep,
            payload=self.once_payload,
            renamed=self.once_renamed,
            wait=self.lock_wait,
            ttl=self.lock_ttl,
            max_hold=self.lock_max_hold,
        )
        # Not in `on_bound`: Celery keeps a task whose binding has failed, and its calls must be refused too.
        register_template(self.app, function.body, function.templates)
        return function

    def _run_step(self, step: Callable[[TaskAttempt], Any], args: _Args, kwargs: _Kwargs) -> Any:
        """Call `step` with the running task's `TaskAttempt`, or with a new one if the caller is `settle` or `reconcile`."""
        attempts = self._call_states()
        if attempts and not attempts[-1].is_in_layers:
            return step(attempts[-1])
        self._install_hooks()
        call = functools.partial(type(self).__call__, self, *args, **kwargs)  # without the hook
        attempt = TaskAttempt(call, self._once_function)
        # `push_request` would inherit the request of a calling task, whose message a retry would then send.
        self.request_stack.push(Context(args=args, kwargs=kwargs))
        try:
            return self._call_with_state(attempt, lambda: step(attempt))
        finally:
            self.pop_request()

    def _around_call(self, call: Callable[..., Any], args: _Args, kwargs: _Kwargs) -> Any:
        self._install_hooks()  # instrumentation may have replaced `run`, and a recovery must not reach the body
        client = client_of(self.app)
        check_store_and_key(client._settings, self.once)  # noqa: SLF001 - as `Client.once` does
        attempt = TaskAttempt(lambda: call(*args, **kwargs), self._once_function)
        return self._call_with_state(attempt, lambda: self._attempt(client, attempt, args, kwargs))

    def _attempt(
        self, client: holdfast.Client, attempt: TaskAttempt, args: _Args, kwargs: _Kwargs
    ) -> Any:
        label = self._build_label()
        try:
            with self._once_function.begin_call(args, kwargs, client, context=label) as flow:
                result = run_flow(flow, client)
            return self._models.dump_result(result, args, kwargs)
        except Exception as error:
            if self._once_function.find_listing_option(error) == "final":
                if not self._is_direct_call():
                    complete_error_args(error)
            elif error is not attempt.task_error and self._has_message():
                if isinstance(error, holdfast.Pending):
                    self._follow_pending_key(error)
                if label is not None and _is_held_under_label(error, label, client):
                    self._wait_for_original(error)
                if self._can_requeue(error):
                    # This is safe after the body too: the next delivery finds the key done or in doubt.
                    self._requeue(error)
            raise

    def _wait_for_original(self, error: Exception) -> NoReturn:
        """Requeue a copy that the broker has delivered while the original runs, as after a visibility timeout.

        The copy has the original's id, so its failure or expiry would be reported as that of the running task. It cannot be dropped
        either, because it is the only message left if the original dies.
        """
        waits = int(self.request.get(WAITS_HEADER) or 0)
        if waits >= WAITS_MAX:
            raise error
        counts = {WAITS_HEADER: waits + 1, ATTEMPTS_HEADER: 0}
        self._publish_again(error, _choose_backoff(waits), counts, expires=None)

    def _follow_pending_key(self, pending: holdfast.Pending) -> NoReturn:
        """Leave a pending key to `reconcile`. Requeue the task instead if its arguments or Celery workflow would be lost."""
        request, function = self.request, self._once_function
        checks = int(request.get(CHECKS_HEADER) or 0)
        if not function.has_recover or checks >= CHECKS_MAX:
            raise pending
        workflow = (
            request.chain,
            request.chord,
            request.group,
            request.callbacks,
            request.errbacks,
        )
        if any(workflow) or not function.is_keeping:
            seconds = min(CHECK_SECONDS_MAX, max(math.ceil(pending.check_after), 2**checks))
            self._publish_again(pending, seconds, {CHECKS_HEADER: checks + 1, ATTEMPTS_HEADER: 0})
        log.info("task %s leaves the pending key %r to reconcile", request.id, pending.key)
        if self._stores_result():
            meta = {"key": pending.key, "check_after": pending.check_after}
            self.update_state(state=PENDING_STATE, meta=meta)
        raise Ignore(str(pending)) from pending

    def _around_run(self, run: Callable[..., Any], args: _Args, kwargs: _Kwargs) -> Any:
        attempts = self._call_states()
        if not attempts or attempts[-1].is_running:  # `task.run()`, called by the user
            return self._around_call(
                lambda *_, **__: self._around_run(run, args, kwargs), args, kwargs
            )
        return attempts[-1].run_body_or_recover(lambda: run(*args, **kwargs))


def _is_held_under_label(error: Exception, label: str, client: holdfast.Client) -> bool:
    """Return whether `error` refuses a `once` call because a lock whose `context` is `label` has its key."""
    if not isinstance(error, holdfast.NotAcquired):
        return False
    holders = error.holders
    if error.code == Code.WAIT_TIMEOUT:  # this refusal lists no holders
        try:
            holders = client.read_lock(error.keys[0]).holders
        except holdfast.HoldfastError as failure:
            log.info("the holder of %r is unknown: %s", error.keys[0], failure)
    return label in map(_read_note, holders)


def _read_note(holder: holdfast.Holder) -> str:
    """Return the `context` option of a holder's lock, without the name of the thread that the client appends."""
    return (holder.context or "").rpartition(" (")[0]
