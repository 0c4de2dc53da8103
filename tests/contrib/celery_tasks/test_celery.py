"""Tests of `LockedTask` in a real Celery worker with an in-memory broker."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import pytest
from celery import Celery
from celery.contrib.testing.worker import start_worker
from celery.exceptions import ImproperlyConfigured, Reject, Retry, TaskRevokedError

import holdfast
from holdfast.contrib import celery as contrib
from holdfast.contrib.celery import ATTEMPTS_HEADER, LockedTask, client_of
from holdfast.locks.settings import process_owner
from kit.waiting import block_until

if TYPE_CHECKING:
    from collections.abc import Iterator

    from kit.frameworks import Locks, Signals

RESULT_WITHIN_SECONDS = 30
Body = Callable[[Any], object]


@dataclass(frozen=True)
class Running:
    """A running Celery worker and its tasks, whose bodies each test supplies.

    The worker uses threads, because the broker and the locks exist only in this process.
    """

    app: Celery
    locks: Locks
    bodies: dict[str, Body]
    collect: Any
    once: Any
    ignoring: Any

    def send(self, task: Any, key: str, body: Body) -> Any:
        """Enqueue `task` so that it runs `body` under the lock `key`, and return its async result."""
        name = str(len(self.bodies))
        self.bodies[name] = body
        return task.delay(key, body=name)


def never(_task: Any) -> object:
    raise AssertionError("the body ran without the lock")


@pytest.fixture(scope="module")
def celery(module_locks: Locks) -> Iterator[Running]:
    app = new_app(module_locks, broker_transport_options={"polling_interval": 0.02})
    app.conf.holdfast_options = {"ttl": 3.0}
    bodies: dict[str, Body] = {}

    def run(self: Any, customer: str, body: str) -> object:
        return bodies[body](self)

    options = {"shared": False, "base": LockedTask, "bind": True, "lock": "{customer}"}
    running = Running(
        app,
        module_locks,
        bodies,
        collect=app.task(name="collect", max_retries=0, **options)(run),
        once=app.task(name="once", lock_attempts_max=0, **options)(run),
        ignoring=app.task(name="ignoring", lock_when_held="ignore", **options)(run),
    )
    with (
        pytest.MonkeyPatch.context() as patch,
        start_worker(app, pool="threads", concurrency=3, perform_ping_check=False),
    ):
        patch.setattr(contrib, "RETRY_SECONDS_MAX", 1)  # the pauses are the worker's own timers
        yield running
    client_of(app).close()
    app.close()


@pytest.fixture
def app(locks: Locks) -> Iterator[Celery]:
    """Yield a Celery app that has no worker."""
    app = new_app(locks)
    yield app
    client_of(app).close()
    app.close()


def new_app(locks: Locks, **settings: Any) -> Celery:
    app = Celery("tests", broker="memory://", backend="cache+memory://", set_as_current=False)
    app.conf.update(holdfast_address=locks.address, **settings)
    return app


@pytest.mark.slow
def test_tasks_with_same_key_run_sequentially(celery: Running, signals: Signals) -> None:
    """A Celery task whose lock is held must be requeued, while a task with another lock key runs without waiting.

    time 0: the first task runs
    time 1: a second task with the same key finds the lock held and is requeued
    time 2: the first task ends
    time 3: the second task runs, with a higher fencing token
    """
    let_go = threading.Event()

    def first_body(task: Any) -> int:
        signals.say("first begins")
        assert let_go.wait(RESULT_WITHIN_SECONDS)
        signals.say("first ends")
        return int(task.grant.fence)

    def second_body(task: Any) -> int:
        signals.say("second")
        return int(task.grant.fence)

    first = celery.send(celery.collect, "1234", first_body)
    signals.wait_for("first begins")
    second = celery.send(celery.collect, "1234", second_body)
    other = celery.send(celery.collect, "77", lambda task: task.grant.fence)
    assert other.get(RESULT_WITHIN_SECONDS) > 0
    with celery.locks.client() as client:
        (holder,) = client.read_lock("1234").holders
    assert holder.owner == process_owner()
    let_go.set()
    assert first.get(RESULT_WITHIN_SECONDS) < second.get(RESULT_WITHIN_SECONDS)
    assert signals.said == ["first begins", "first ends", "second"]


@pytest.mark.slow
def test_requeue_on_held_key_does_not_consume_task_retries(celery: Running) -> None:
    """Requeueing a Celery task because its lock is held must not count against the task's `max_retries`.

    The requeued task must also keep its id, so that its result still reaches the caller.
    """
    seen: list[tuple[int, int]] = []
    gone_back = threading.Event()
    original = LockedTask._requeue

    def go_back(self: Any, error: holdfast.HoldfastError) -> None:
        gone_back.set()
        original(self, error)

    def body(task: Any) -> str:
        seen.append((task.request.retries, task.request.get(ATTEMPTS_HEADER)))
        return "done"

    with celery.locks.client() as client, pytest.MonkeyPatch.context() as patch:
        patch.setattr(LockedTask, "_requeue", go_back)
        assert client.acquire_lock("k")
        result = celery.send(celery.collect, "k", body)
        assert gone_back.wait(RESULT_WITHIN_SECONDS)
        assert client.release_lock("k")
        assert result.get(RESULT_WITHIN_SECONDS) == "done"
    ((retries, attempts),) = seen
    assert retries == 0
    assert attempts >= 1


@pytest.mark.slow
def test_task_fails_with_not_acquired_after_last_requeue(celery: Running) -> None:
    with celery.locks.client() as client:
        assert client.acquire_lock("k")
        with pytest.raises(holdfast.NotAcquired):
            celery.send(celery.once, "k", never).get(RESULT_WITHIN_SECONDS)


@pytest.mark.slow
def test_task_in_ignore_mode_is_marked_revoked_when_its_lock_is_already_held(
    celery: Running,
) -> None:
    """A Celery task with `lock_when_held="ignore"` is dropped if its lock is held, and must be marked as revoked.

    Otherwise its caller would wait forever for a result.
    """
    with celery.locks.client() as client:
        assert client.acquire_lock("a")
        with pytest.raises(TaskRevokedError, match="its lock is held"):
            celery.send(celery.ignoring, "a", never).get(RESULT_WITHIN_SECONDS)
        assert celery.send(celery.ignoring, "b", lambda _: "b").get(RESULT_WITHIN_SECONDS) == "b"


@pytest.mark.slow
def test_task_is_not_requeued_when_its_own_code_raises_not_acquired_for_another_lock(
    celery: Running,
) -> None:
    def wants_another(_task: Any) -> None:
        raise holdfast.KeyHeld("of another lock", keys=("other",))

    for _ in range(2):
        with pytest.raises(holdfast.NotAcquired, match="of another lock"):
            celery.send(celery.collect, "k", wants_another).get(RESULT_WITHIN_SECONDS)


@pytest.mark.slow
def test_lost_lock_fails_task(celery: Running) -> None:
    """A Celery task that lost its lock must fail even if its code finished, since another may have run at the same time."""

    def loses(task: Any) -> None:
        grant = task.grant
        celery.locks.expire_all()
        block_until(lambda: grant.is_lost)  # the client learns of it at its next renewal

    with pytest.raises(holdfast.LockLost):
        celery.send(celery.collect, "k", loses).get(RESULT_WITHIN_SECONDS)


def test_unreachable_cluster_requeues_task(app: Celery, unreachable: str) -> None:
    """If the cluster is unreachable, a Celery task must be requeued, even one that is set to be dropped on a held lock.

    Dropping a task is safe only if another worker is known to be doing the work.
    """
    app.conf.update(holdfast_address=unreachable, holdfast_options={"timeout": 0.1})

    @app.task(shared=False, base=LockedTask, lock="k", lock_when_held="ignore")
    def collect() -> None:
        raise AssertionError("without the lock")

    sent: list[dict[str, Any]] = []
    with as_a_worker(collect), pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            "celery.canvas.Signature.apply_async", lambda again: sent.append(dict(again.options))
        )
        with pytest.raises(Retry) as caught:
            collect()
    assert isinstance(caught.value.exc, holdfast.Unreachable)
    assert [(each["task_id"], each["headers"]) for each in sent] == [("1", {ATTEMPTS_HEADER: 1})]


@contextmanager
def as_a_worker(task: Any) -> Iterator[None]:
    """Give `task` a request context, as if a Celery worker had delivered a message to it."""
    task.push_request(called_directly=False, id="1", args=(), kwargs={}, is_eager=False)
    yield
    task.pop_request()


@pytest.mark.slow
def test_task_called_outside_a_worker_takes_the_lock_and_raises_if_it_is_already_held(
    app: Celery, locks: Locks
) -> None:
    @app.task(shared=False, base=LockedTask, bind=True, lock="k", lock_when_held="ignore")
    def collect(self: Any) -> bool:
        assert holdfast.current_grant() is self.grant
        return bool(self.grant.remaining() > 0)

    assert collect()
    assert collect.apply().get()
    with locks.client() as client:
        assert client.acquire_lock("k")
        with pytest.raises(holdfast.NotAcquired):
            collect()
        with pytest.raises(holdfast.NotAcquired):
            collect.apply().get()
    with pytest.raises(LookupError):
        _ = collect.grant


@pytest.mark.parametrize("acks_late", [True, False])
def test_failed_requeue_returns_message_to_broker_if_acks_late_and_otherwise_fails_the_task(
    app: Celery, locks: Locks, acks_late: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    @app.task(shared=False, base=LockedTask, lock="k", acks_late=acks_late)
    def collect() -> None:
        raise AssertionError("without the lock")

    def gone(*_args: object, **_kwargs: object) -> None:
        raise OSError("no broker")

    monkeypatch.setattr("celery.canvas.Signature.apply_async", gone)
    with locks.client() as client, as_a_worker(collect):
        assert client.acquire_lock("k")
        with pytest.raises(Reject if acks_late else holdfast.NotAcquired) as caught:
            collect()
    assert isinstance(caught.value.__cause__, OSError)
    if isinstance(caught.value, Reject):
        assert caught.value.requeue


def test_task_definition_fails_if_the_lock_key_is_missing_or_names_an_unknown_argument(
    app: Celery,
) -> None:
    def unlocked(payment: str) -> None:
        raise AssertionError(payment)

    with pytest.raises(ImproperlyConfigured, match="has no `lock`"):
        _ = app.task(shared=False, base=LockedTask)(unlocked).name
    with pytest.raises(ValueError, match="no argument 'customer'"):
        _ = app.task(shared=False, base=LockedTask, name="odd", lock="c/{customer}")(unlocked).name


def test_missing_holdfast_address_raises_improperly_configured(app: Celery) -> None:
    bare = Celery("bare", set_as_current=False)
    with pytest.raises(ImproperlyConfigured, match="holdfast_address"):
        client_of(bare)
    assert client_of(app) is client_of(app)


@pytest.mark.parametrize("requeues", [0, 1, 100])
def test_requeue_is_never_immediate_even_at_the_lowest_jitter(requeues, monkeypatch):
    monkeypatch.setattr("random.randrange", lambda _stop: 0)
    assert contrib._choose_backoff(requeues) == 1
