"""Tests of the outcome of each delivery of a Celery task, using Celery's tracer instead of a worker."""

from __future__ import annotations

import functools
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any
from unittest.mock import Mock

import pytest
from celery import Celery, Task
from celery.app.trace import build_tracer
from celery.exceptions import Ignore, ImproperlyConfigured, Retry, SoftTimeLimitExceeded

import holdfast
from holdfast.contrib.celery import ATTEMPTS_HEADER, LockedTask, OnceTask, client_of
from kit.timings import Durations, durations

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from kit.frameworks import Locks

__all__ = ["durations"]
KEY = "payments/1"
both_classes = pytest.mark.parametrize("kind", [LockedTask, OnceTask])
both_orders = pytest.mark.parametrize("order", [1, -1], ids=["holdfast first", "holdfast last"])


class CardDeclined(Exception):
    """The payment provider declined the card."""


class Payments:
    """A harness that defines a task which calls the mock `body`, delivers messages to it, and records what it publishes."""

    def __init__(self, app: Celery) -> None:
        self.app = app
        self.body = Mock(return_value="charged")
        self.find = Mock(return_value="found")
        self.published: list[Any] = []
        self.task: Any = None

    def define(self, *bases: type, **options: Any) -> None:
        def collect(task: Any, payment: str, amount: int) -> object:
            return self.body(task)

        def recover(task: Any, amount: int, payment: str) -> object:
            return self.find(task, payment, amount)

        defaults: dict[str, Any] = {"lock": "payments/{payment}"}
        if OnceTask in bases:
            defaults = {
                "once": "payments/{payment}",
                "once_recover": recover,
                "once_verify": False,
                "once_no_effect": CardDeclined,
            }
        base = type("Base", bases, {})
        self.task = self.app.task(
            collect, base=base, bind=True, shared=False, lazy=False, **(defaults | options)
        )

    def deliver(self, amount: int = 500, **request: Any) -> Any:
        """Return the result of one delivery, or the type of its exception."""
        trace = build_tracer(self.task.name, self.task, app=self.app)
        traced = trace("id", ("1",), {"amount": amount}, {"id": "id", **request})
        return traced.retval if traced.info is None else type(traced.info.retval)


@pytest.fixture
def payments(locks: Locks, monkeypatch: pytest.MonkeyPatch) -> Iterator[Payments]:
    with Celery("tests", broker="memory://", set_as_current=False) as app:
        app.conf.holdfast_address = locks.address
        made = Payments(app)
        monkeypatch.setattr(
            "celery.canvas.Signature.apply_async",
            lambda signature: made.published.append(signature.options),
        )
        yield made
        client_of(app).close()


@both_classes
def test_automatic_retry_is_never_immediate_and_keeps_its_jitter(
    payments: Payments, kind: type, monkeypatch: pytest.MonkeyPatch
) -> None:
    payments.define(kind, autoretry_for=(CardDeclined,), retry_backoff=8)
    payments.body.side_effect = CardDeclined
    for jitter in (0, 5):
        monkeypatch.setattr("random.randrange", Mock(return_value=jitter))
        assert payments.deliver() is Retry
    assert [each["countdown"] for each in payments.published] == [1, 5]


def test_retry_at_a_given_time_gets_no_countdown_that_would_override_it(payments: Payments) -> None:
    later = datetime(2100, 1, 1, tzinfo=UTC)
    payments.define(LockedTask, retry_backoff=True)
    payments.body.side_effect = lambda task: task.retry(eta=later, countdown=0)
    assert payments.deliver() is Retry
    assert [(each["eta"], each["countdown"]) for each in payments.published] == [(later, 0)]


def test_task_without_a_backoff_may_ask_for_an_immediate_retry(payments: Payments) -> None:
    payments.define(LockedTask)
    payments.body.side_effect = lambda task: task.retry(countdown=0)
    assert payments.deliver() is Retry
    assert [each["countdown"] for each in payments.published] == [0]


def layer(around: Callable[[Callable[[], Any]], Any], *, uses_super: bool = False) -> type:
    """Return an additional task base class whose `__call__` runs `around(call)`, where `call` runs the task's body."""

    class Layer(Task):
        def __call__(self, *args: Any, **kwargs: Any) -> Any:
            inner = super().__call__ if uses_super else self.run
            return around(lambda: inner(*args, **kwargs))

    return Layer


def swallow(call: Callable[[], Any]) -> None:
    with suppress(TimeoutError):
        call()


@pytest.mark.parametrize("when_held", ["retry", "ignore"])
def test_task_for_an_already_completed_key_returns_the_stored_result_without_running(
    payments: Payments, locks: Locks, when_held: str
) -> None:
    payments.define(LockedTask, lock_when_held=when_held)
    locks.complete(KEY, "receipt")
    assert payments.deliver() == "receipt"
    with pytest.raises(holdfast.AlreadyDone):
        payments.task("1", 500)
    assert (payments.body.call_count, payments.published) == (0, [])


@both_classes
def test_task_fails_instead_of_returning_another_payments_result_from_a_shared_key(
    payments: Payments, locks: Locks, kind: type
) -> None:
    payments.define(kind, lock=["customer", "payments/{payment}"])
    locks.complete("customer", "another receipt")
    assert payments.deliver() is holdfast.AlreadyDone
    assert (payments.body.call_count, payments.published) == (0, [])


@pytest.mark.parametrize(
    ("kind", "options"),
    [(LockedTask, {}), (LockedTask, {"lock_when_held": "ignore"}), (OnceTask, {})],
)
def test_task_fails_without_retry_when_an_earlier_run_left_its_outcome_unknown(
    payments: Payments, locks: Locks, kind: type, options: dict[str, str]
) -> None:
    payments.define(kind, autoretry_for=(Exception,), **options)
    locks.fail_uncleanly(KEY)
    assert payments.deliver() is holdfast.InDoubt
    assert (payments.body.call_count, payments.published) == (0, [])


def test_task_in_ignore_mode_is_requeued_during_the_lock_delay_after_a_holders_failure(
    payments: Payments, locks: Locks
) -> None:
    """After a holder fails, its lock can be set to stay unavailable for a while, with nobody holding it.

    No worker is doing the work in that time, so a Celery task must be requeued, even one that is set to be dropped when
    its lock is held.
    """
    payments.define(LockedTask, lock_when_held="ignore")
    locks.fail_uncleanly(KEY, "delay", delay=60)
    assert payments.deliver() is Retry


@both_classes
@both_orders
def test_task_requeued_for_a_held_key_keeps_user_headers_and_drops_broker_headers(
    payments: Payments, locks: Locks, kind: type, order: int
) -> None:
    payments.define(*(kind, layer(lambda call: call()))[::order], autoretry_for=(Exception,))
    names = [
        "x-death",
        "x-first-death-queue",
        "x-last-death-reason",
        "x-delivery-count",
        "x-tenant",
    ]
    with locks.client() as client, client.lock(KEY):
        assert payments.deliver(headers=dict.fromkeys(names, "a"), retries=2) is Retry
    (message,) = payments.published
    assert (message["headers"], message["retries"]) == ({"x-tenant": "a", ATTEMPTS_HEADER: 1}, 2)
    payments.body.assert_not_called()


@both_classes
@both_orders
@pytest.mark.parametrize("uses_super", [True, False])
def test_lock_is_held_until_the_tasks_other_base_class_has_finished(
    payments: Payments, locks: Locks, kind: type, order: int, uses_super: bool
) -> None:
    other = layer(lambda call: [call(), locks.is_held(KEY)], uses_super=uses_super)
    payments.define(*(kind, other)[::order])
    payments.body.side_effect = lambda task: task.grant.key
    assert payments.deliver() == [KEY, True]
    assert not locks.is_held(KEY)


def test_lock_key_uses_arguments_modified_by_base_class(payments: Payments) -> None:
    class Padding(LockedTask):
        def __call__(self, payment: str, **kwargs: Any) -> Any:
            return super().__call__(payment.zfill(3), **kwargs)

    payments.define(Padding)
    payments.body.side_effect = lambda task: task.grant.key
    assert payments.deliver() == "payments/001"


def test_task_body_holds_the_lock_even_when_a_base_class_runs_it_in_another_thread(
    payments: Payments,
) -> None:
    with ThreadPoolExecutor(1) as pool:
        payments.define(layer(lambda call: pool.submit(call).result()), LockedTask)
        payments.body.side_effect = lambda task: task.grant.key
        assert payments.deliver() == KEY


@both_orders
@pytest.mark.parametrize("around", [swallow, lambda call: call()])
def test_task_exception_is_recorded_as_a_lock_holder_failure_and_keeps_saved_progress(
    payments: Payments, locks: Locks, order: int, around: Any
) -> None:
    def body(task: Any) -> None:
        task.grant.checkpoint("half")
        raise TimeoutError

    payments.define(*(LockedTask, layer(around))[::order])
    payments.body.side_effect = body
    payments.deliver()
    assert locks.decode_last_hold(KEY) == (True, "half")


@both_classes
def test_eagerly_executed_task_can_read_its_own_request_id(payments: Payments, kind: type) -> None:
    payments.define(kind)
    payments.body.side_effect = lambda task: task.request.id
    assert payments.task.apply(("1", 500), task_id="eager").get() == "eager"


@both_classes
def test_nested_task_call_on_a_held_lock_raises_without_requeueing_the_outer_task(
    payments: Payments, locks: Locks, kind: type
) -> None:
    payments.define(kind)
    payments.body.side_effect = lambda task: task("2", 500)
    with locks.client() as client, client.lock("payments/2"):
        assert payments.deliver() is holdfast.KeyHeld
    assert payments.published == []


@pytest.mark.parametrize("result", [None, 0, {"id": "ch-1"}])
def test_duplicate_deliveries_and_calls_get_the_stored_result_without_rerunning_the_task(
    payments: Payments, result: object
) -> None:
    payments.define(OnceTask, autoretry_for=(Exception,))
    payments.body.return_value = result
    task = payments.task
    assert [task.run("1", 500), payments.deliver(), task("1", 500)] == [result] * 3
    assert payments.deliver(amount=501) is holdfast.PayloadMismatch
    assert (payments.body.call_count, payments.published) == (1, [])


def test_once_task_options_select_the_compared_arguments_and_limit_the_results_lifetime(
    payments: Payments, locks: Locks
) -> None:
    payments.define(OnceTask, once_payload="payment", once_retain=600)
    assert payments.deliver() == payments.deliver(amount=501) == "charged"
    with locks.client() as client, pytest.raises(holdfast.AlreadyDone) as done:
        client.lock(KEY).acquire()
    assert done.value.remaining <= 600


@pytest.mark.parametrize(
    ("effect", "first", "second"),
    [
        (CardDeclined, CardDeclined, "charged"),
        (lambda task: task.retry(exc=CardDeclined()), Retry, "charged"),
        (TimeoutError, TimeoutError, "found"),
        (lambda task: task.retry(), Retry, "found"),
        (lambda task: str(task.retry(throw=False)), Retry, "found"),
        (Ignore, Ignore, "found"),
        (SoftTimeLimitExceeded, SoftTimeLimitExceeded, "found"),
        (holdfast.KeyHeld("a nested lock"), holdfast.KeyHeld, "found"),
        (holdfast.LockLost("a nested lock"), holdfast.LockLost, "found"),
        (lambda _: iter([]), holdfast.ResultNotStorable, "found"),
    ],
)
def test_task_body_reruns_only_after_an_exception_declared_as_no_effect(
    payments: Payments, effect: Any, first: type, second: str
) -> None:
    payments.define(OnceTask)
    payments.body.side_effect = effect
    assert payments.deliver() is first
    assert len(payments.published) == (first is Retry)
    payments.body.side_effect = None
    assert payments.deliver() == second


def test_autoretry_retries_exceptions_from_both_the_task_body_and_the_recover_callback(
    payments: Payments,
) -> None:
    payments.define(OnceTask, autoretry_for=(Exception,))
    payments.body.side_effect = [CardDeclined, TimeoutError, "charged"]
    payments.find.side_effect = [CardDeclined, holdfast.NOT_DONE]
    assert [payments.deliver() for _ in range(4)] == [Retry, Retry, Retry, "charged"]
    assert [call.args for call in payments.find.mock_calls] == [(payments.task, "1", 500)] * 2


def test_failed_task_without_recover_callback_raises_in_doubt_until_an_operator_resolves_it(
    payments: Payments, locks: Locks
) -> None:
    payments.define(OnceTask, once_recover=None)
    payments.body.side_effect = TimeoutError
    assert [payments.deliver(), payments.deliver()] == [TimeoutError, holdfast.InDoubt]
    with locks.client() as client:
        assert client.resolve(KEY, token=1, reason="checked", operator="test", result="receipt")
    assert payments.deliver() == "receipt"


def test_task_that_loses_its_lock_is_requeued_and_then_recovers_its_result(
    payments: Payments, locks: Locks
) -> None:
    payments.define(OnceTask)
    payments.body.side_effect = lambda _: locks.expire_all()
    assert [payments.deliver(), payments.deliver()] == [Retry, "found"]


@both_classes
def test_task_that_loses_its_lock_in_a_base_class_is_requeued_without_running_its_body(
    payments: Payments, kind: type
) -> None:
    """If a Celery task loses its lock before its own code has started, it must be requeued without running that code.

    This can happen if a base class of the task opens a database transaction, and that takes longer than the lease.
    """

    def stall(call: Callable[[], Any]) -> Any:
        holdfast.current_grant()._hold.lease.deadline = 0.0
        return call()

    payments.define(kind, layer(stall))
    assert (payments.deliver(), payments.body.call_count) == (Retry, 0)


@both_orders
@pytest.mark.parametrize(
    ("around", "effect", "first", "second"),
    [
        pytest.param(swallow, TimeoutError, TimeoutError, "found", id="swallows"),
        pytest.param(
            lambda call: swallow(call) or call(), TimeoutError, RuntimeError, "found", id="repeats"
        ),
        pytest.param(lambda call: int(call()), None, ValueError, "found", id="fails afterwards"),
        pytest.param(lambda call: int("x"), None, ValueError, "charged", id="fails before"),
        pytest.param(lambda call: None, None, RuntimeError, "found", id="skips"),
    ],
)
def test_another_base_class_can_neither_hide_a_failure_nor_run_the_task_body_twice(
    payments: Payments, order: int, around: Any, effect: Any, first: type, second: str
) -> None:
    behaviour = Mock(side_effect=around)
    payments.define(*(OnceTask, layer(behaviour))[::order])
    payments.body.side_effect = effect
    assert payments.deliver() is first
    behaviour.side_effect = lambda call: [call()]
    assert payments.deliver() == [second]
    assert payments.body.call_count <= 1


def test_recover_callback_still_runs_when_tracing_wraps_the_task_methods(
    payments: Payments,
) -> None:
    def traced(method: Any) -> Any:
        @functools.wraps(method)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            return method(*args, **kwargs)

        return wrapper

    payments.app.conf.task_annotations = {"*": {"@__call__": traced}}
    payments.define(OnceTask)
    type(payments.task).run = traced(type(payments.task).run)
    payments.body.side_effect = TimeoutError
    assert [payments.deliver(), payments.deliver()] == [TimeoutError, "found"]


def test_class_based_task_calls_its_once_recover_method_on_retry_after_a_timeout(
    payments: Payments,
) -> None:
    class Charge(OnceTask):
        once_verify = False

        def run(self, payment: str, amount: int) -> str:
            raise TimeoutError

        def once_recover(self, payment: str, amount: int) -> str:
            return self.grant.key

    class Collect(Charge):
        once = "payments/{payment}"
        autoretry_for = (TimeoutError,)

        def run(self, payment: str, amount: int) -> str:
            return super().run(payment, amount)

    payments.task = payments.app.register_task(Collect())
    assert [payments.deliver(), payments.deliver()] == [Retry, KEY]


@pytest.mark.parametrize(
    ("kind", "options", "error", "message"),
    [
        (OnceTask, {"once": None}, ImproperlyConfigured, "key template"),
        (OnceTask, {"once": "{order}"}, ValueError, "no argument 'order'"),
        (OnceTask, {"once_recover": lambda task: None}, TypeError, "recover must accept"),
        (OnceTask, {"once_no_effect": ["declined"]}, TypeError, "no_effect"),
        (OnceTask, {"once_verify": None}, TypeError, "once_verify=True.*once_verify=False"),
        (OnceTask, {"once_retain": 0}, ValueError, "retain"),
        (LockedTask, {"once": "{payment}"}, ImproperlyConfigured, "base=OnceTask"),
        (LockedTask, {"run": lambda task, payment: (yield)}, TypeError, "generator"),
    ],
)
def test_invalid_options_raise_when_the_task_is_defined(
    payments: Payments, kind: type, options: dict[str, Any], error: type[Exception], message: str
) -> None:
    with pytest.raises(error, match=message):
        payments.define(kind, **options)


def test_once_task_fails_without_running_because_the_redis_store_does_not_support_it(
    redis_url: str, payments: Payments
) -> None:
    payments.app.conf.holdfast_address = redis_url
    payments.define(OnceTask)
    assert payments.deliver() is holdfast.Unsuitable
    payments.body.assert_not_called()


@both_classes
def test_wait_and_hold_of_a_task_are_labelled_by_its_template(
    payments: Payments, durations: Durations, kind: type
) -> None:
    payments.define(kind)
    payments.body.side_effect = lambda _: durations.elapse(2)
    payments.deliver()
    assert durations.read("acquire") == {("payments/{payment}", "granted"): (1, 0)}
    assert durations.read("hold") == {("payments/{payment}", "released"): (1, 2)}


@pytest.mark.parametrize("kind", [holdfast.KeyClosed, holdfast.AlreadyDone])
def test_refusal_keeps_its_class_in_a_json_result_and_invents_no_details(kind: type) -> None:
    closed = holdfast.Closure(KEY, "done", 1, "completed", 5.0, "receipt")
    with Celery(backend="cache+memory://", set_as_current=False) as app:
        app.backend.mark_as_failure(kind.__name__, kind("refused", keys=(KEY,), closed=closed))
        with pytest.raises(kind, match=r"^refused$") as caught:
            app.AsyncResult(kind.__name__).get(disable_sync_subtasks=False)
    assert not {"closed", "result", "remaining"} & vars(caught.value).keys()
