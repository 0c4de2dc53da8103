"""Tests of the recipe for a unique task of examples/recipes/celery.md. Each control makes one plausible mistake, and must fail.

Most tests play a story, in which a list is the broker and each delivery is a thread that stops before every SQL statement.
"""

from __future__ import annotations

import itertools
import os
import re
import signal
import subprocess
import sys
import threading
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from queue import SimpleQueue
from tempfile import TemporaryDirectory
from types import ModuleType
from typing import TYPE_CHECKING, Any

import pytest
from celery import _state
from celery.app.trace import build_tracer
from hypothesis import HealthCheck, given, seed, settings
from hypothesis import strategies as st
from sqlalchemy import delete, event
from sqlalchemy.exc import IntegrityError

from holdfast.contrib.celery import ATTEMPTS_HEADER, ATTEMPTS_MAX
from kit.frameworks import Locks
from kit.waiting import WITHIN_SECONDS, block_until

if TYPE_CHECKING:
    from collections.abc import Iterator

pytestmark = pytest.mark.slow

PAGE = Path(__file__).parents[3] / "examples" / "recipes" / "celery.md"
(RECIPE,) = re.findall(
    r"^```python\n(# totals\.py\n.*?)^```$", PAGE.read_text(), flags=re.MULTILINE | re.DOTALL
)
STORE_NUMBERS = itertools.count()
DELIVERIES_MAX = 100
"""More than any story leaves in the queue, so only a message that returns for ever reaches this."""


def change(old: str, new: str = "") -> str:
    assert RECIPE.count(old) == 1
    return RECIPE.replace(old, new)


MISTAKES = {
    "never skips": change("shop.covered >= seen", "False"),
    "covers the latest request": change("covered=seen", "covered=Shop.requested"),
    "writes when overtaken": change(", Shop.covered < seen"),
    "drops a duplicate": change("lock_attempts_max=1_000_000", 'lock_when_held="ignore"'),
    "limits requeues": change("    lock_attempts_max=1_000_000,\n"),
    "acknowledges early": change("    acks_late=True,\n"),
    "acknowledges a killed task": change("    reject_on_worker_lost=True,\n"),
    "never retries": change("    autoretry_for=(Exception,),\n"),
    "sends before the commit": change("    update_total.delay", "        update_total.delay"),
}


class Delivery(threading.Thread):
    """A worker process with its own client, which handles one message in Celery's tracer."""

    def __init__(self, story: Story, message: dict[str, Any]) -> None:
        super().__init__(daemon=True)
        self.story, self.message = story, message
        self.client = story.locks.client()
        self.next_statement: str | None = None
        self.is_dead = False
        self._stops: SimpleQueue[str | None] = SimpleQueue()
        self._orders: SimpleQueue[Exception | None] = SimpleQueue()

    def run(self) -> None:
        task, message = self.story.program.update_total, self.message
        request = {**message, **message["headers"], "delivery_info": {}}
        try:
            with self.client:
                trace = build_tracer(task.name, task, app=task.app)
                trace(message["id"], message["args"], {}, request)
        finally:
            self._stops.put(None)

    def stop_before(self, statement: str) -> None:
        self._stops.put(statement)
        if error := self._orders.get(timeout=WITHIN_SECONDS):
            raise error

    def wait_for_stop(self) -> None:
        self.next_statement = self._stops.get(timeout=WITHIN_SECONDS)

    def step(self, error: Exception | None = None) -> None:
        """Run the next statement, or let it raise `error`."""
        self._orders.put(error)
        self.wait_for_stop()


class Story:
    """The page's program with a broker and workers that move only when they are told to. Every sale has the amount 1."""

    def __init__(self, program: ModuleType, locks: Locks) -> None:
        self.program, self.locks = program, locks
        self.queue: list[dict[str, Any]] = []
        self.deliveries: list[Delivery] = []
        self.requests = self.runs = 0
        self.is_broker_instant = False
        self._requests_before: dict[Delivery, int] = {}
        self._covered = 0

    @property
    def running(self) -> list[Delivery]:
        return [each for each in self.deliveries if each.next_statement and not each.is_dead]

    def send_task(self, _name: str, args: Any, _kwargs: Any, **options: Any) -> None:
        sender = threading.current_thread()
        if isinstance(sender, Delivery) and sender.is_dead:
            return
        self.queue.append(
            {
                "id": options.get("task_id") or f"request-{self.requests}",
                "args": args,
                "retries": options.get("retries", 0),
                "headers": options.get("headers") or {},
            }
        )
        if self.is_broker_instant:
            self.finish(self.deliver())

    def request(self) -> None:
        self.requests += 1
        self.program.add_sale(1, 1)

    def deliver(self) -> Delivery:
        delivery = Delivery(self, self.queue.pop(0))
        self.deliveries.append(delivery)
        delivery.start()
        delivery.wait_for_stop()
        return delivery

    def step(self, delivery: Delivery) -> None:
        """Run one statement. Check, without the program's counters, that a run follows only an uncovered request."""
        statement, is_first = delivery.next_statement, delivery not in self._requests_before
        requests = self._requests_before.setdefault(delivery, self.requests)
        delivery.step()
        if is_first and delivery.next_statement:
            assert requests > self._covered, "covered work runs again"
            self.runs += 1
        if statement.startswith("UPDATE"):
            self._covered = max(self._covered, requests)

    def start_run(self) -> Delivery:
        """Deliver a message, and return its run when that has read everything and written nothing."""
        delivery = self.deliver()
        while not delivery.next_statement.startswith("UPDATE"):
            self.step(delivery)
        return delivery

    def finish(self, delivery: Delivery) -> None:
        while delivery.next_statement:
            self.step(delivery)

    def kill(self, delivery: Delivery) -> None:
        """Stop a delivery for good. Its lock stays until the lease ends."""
        delivery.is_dead = True
        task = self.program.update_total
        if task.acks_late and task.reject_on_worker_lost:
            self.queue.append(delivery.message)

    def empty_queue(self) -> None:
        for _ in range(DELIVERIES_MAX):
            if not self.queue:
                return
            self.finish(self.deliver())
        pytest.fail("the queue does not become empty")

    def end(self) -> None:
        """Let all leases end and all workers finish, the stalled ones last, and check that the total has every sale."""
        self.locks.expire_all()
        self.empty_queue()
        for delivery in reversed(self.running):
            self.finish(delivery)
        self.empty_queue()
        with self.program.Session() as session:
            total = session.get_one(self.program.Shop, 1).total
        assert total == self.requests, "a request is lost"

    def close(self) -> None:
        for delivery in self.deliveries:
            delivery.is_dead = True
            if delivery.next_statement:
                delivery.step(ConnectionError("the story is over"))
            delivery.join(WITHIN_SECONDS)


def stop_delivery(_connection: Any, _cursor: Any, statement: str, *_: Any) -> None:
    thread = threading.current_thread()
    if isinstance(thread, Delivery):
        thread.stop_before(statement)


@contextmanager
def load_program(source: str) -> Iterator[ModuleType]:
    """Yield the program as a module. Celery's shared tasks are global, so they are unregistered afterwards."""
    program, finalizers = ModuleType("totals"), set(_state._on_app_finalizers)
    del program.__spec__  # Python 3.15 warns of an empty one when it formats a traceback
    with (
        TemporaryDirectory() as folder,
        pytest.MonkeyPatch.context() as patch,
        ExitStack() as stack,
    ):
        patch.setenv("BROKER_URL", "memory://")
        patch.setenv("HOLDFAST_ENDPOINTS", "memory://")
        patch.setenv("DATABASE_URL", f"sqlite:///{folder}/shop.db")
        patch.setitem(sys.modules, program.__name__, program)
        patch.setattr(
            "holdfast.contrib.celery.client_of", lambda _: threading.current_thread().client
        )
        exec(compile(source, PAGE.name, "exec", dont_inherit=True), vars(program))  # noqa: S102 - our own page
        stack.callback(_state._on_app_finalizers.intersection_update, finalizers)
        stack.callback(program.engine.dispose)
        event.listen(program.engine, "connect", lambda db, _: db.execute("PRAGMA synchronous=OFF"))
        event.listen(program.engine, "before_cursor_execute", stop_delivery)
        program.Base.metadata.create_all(program.engine)
        yield program


def open_story(program: ModuleType) -> closing[Story]:
    """Return a story that begins with an empty lock store and a shop without sales."""
    story = Story(program, Locks(f"memory://unique-{next(STORE_NUMBERS)}"))
    program.app.send_task = story.send_task
    with program.Session.begin() as session:
        session.execute(delete(program.Sale))
        session.merge(program.Shop(id=1, total=0, requested=0, covered=0))
    return closing(story)


def burst_causes_one_run(story: Story) -> None:
    for _ in range(8):
        story.request()
    story.end()
    assert story.runs == 1


def requests_during_a_run_cause_one_more(story: Story) -> None:
    story.request()
    run = story.start_run()
    for _ in range(3):
        story.request()
        story.finish(story.deliver())
    story.finish(run)
    story.end()
    assert story.runs == 2


def duplicate_outlasts_a_long_run_and_keeps_its_retries(story: Story) -> None:
    story.request()
    run = story.start_run()
    story.request()
    story.queue[0]["headers"][ATTEMPTS_HEADER] = ATTEMPTS_MAX  # as after an hour of requeues
    story.finish(story.deliver())
    assert [message["retries"] for message in story.queue] == [0], "a request is lost"
    story.finish(run)
    story.end()


def killed_run_is_repeated(story: Story) -> None:
    story.request()
    story.kill(story.start_run())
    story.end()


def failed_run_is_repeated(story: Story) -> None:
    story.request()
    story.start_run().step(ConnectionError("the database is restarting"))
    story.end()


def stalled_run_leaves_the_newer_total(story: Story) -> None:
    story.request()
    story.start_run()
    story.request()
    story.end()
    assert story.runs == 2


def instant_message_finds_its_request(story: Story) -> None:
    story.is_broker_instant = True
    story.request()
    story.end()


def rolled_back_request_causes_no_run(story: Story) -> None:
    story.request()
    story.finish(first := story.deliver())
    with pytest.raises(IntegrityError):
        story.program.add_sale(1, None)
    story.queue.append(first.message)  # a redelivery
    story.end()
    assert story.runs == 1


CONTROLS = [
    (burst_causes_one_run, "never skips"),
    (requests_during_a_run_cause_one_more, "covers the latest request"),
    (requests_during_a_run_cause_one_more, "drops a duplicate"),
    (duplicate_outlasts_a_long_run_and_keeps_its_retries, "limits requeues"),
    (killed_run_is_repeated, "acknowledges early"),
    (killed_run_is_repeated, "acknowledges a killed task"),
    (failed_run_is_repeated, "never retries"),
    (stalled_run_leaves_the_newer_total, "writes when overtaken"),
    (instant_message_finds_its_request, "sends before the commit"),
    (rolled_back_request_causes_no_run, "never skips"),
]


@pytest.mark.parametrize("play", dict(CONTROLS))
def test_recipe_covers_every_request_and_skips_covered_work(play) -> None:
    with load_program(RECIPE) as program, open_story(program) as story:
        play(story)


@pytest.mark.release  # it tests the stories, not the recipe
@pytest.mark.parametrize(("play", "mistake"), CONTROLS)
def test_control_with_a_mistake_loses_a_request_or_repeats_work(play, mistake: str) -> None:
    fault = "covered work runs again" if mistake == "never skips" else "a request is lost"
    with (
        load_program(MISTAKES[mistake]) as program,
        open_story(program) as story,
        pytest.raises(AssertionError, match=fault),
    ):
        play(story)


EVENTS = ["request", "deliver", "step", "read", "finish", "kill", "expire", "redeliver"]


@pytest.fixture
def recipe() -> Iterator[ModuleType]:
    with load_program(RECIPE) as program:
        yield program


@seed(1)
@settings(
    max_examples=30,
    deadline=None,
    database=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture],
)
@given(st.lists(st.tuples(st.sampled_from(EVENTS), st.integers(0, 2)), min_size=12, max_size=24))
def test_any_interleaving_covers_every_request_and_skips_covered_work(recipe, events) -> None:
    with open_story(recipe) as story:
        story.request()
        story.start_run()
        for name, choice in events:
            running = story.running
            delivery = running[choice % len(running)] if running else None
            if name == "request":
                story.request()
            elif name == "expire":  # every running delivery has stalled past its lease
                story.locks.expire_all()
            elif name == "redeliver":
                story.queue.append(story.deliveries[choice % len(story.deliveries)].message)
            elif name == "deliver" or delivery is None:
                if story.queue:
                    story.deliver()
            elif name == "read":
                while (delivery.next_statement or "").startswith("SELECT"):
                    story.step(delivery)
            else:
                getattr(story, name)(delivery)
        story.end()


HANG_IN_FIRST_RUN = """
import os, pathlib, signal
from celery.concurrency.asynpool import AsynPool
from sqlalchemy import event
from totals import app, engine

app.conf.holdfast_options = {"ttl": 1}
app.conf.worker_lost_wait = 0.01
AsynPool.timers = property(lambda pool: {pool.maintain_pool: 0.05})  # notices a death sooner than in 5 s

@event.listens_for(engine, "before_cursor_execute")
def hang_before_first_write(_connection, _cursor, statement, *_):
    if "SET total" in statement and not pathlib.Path("pid").exists():
        pathlib.Path("pid").write_text(str(os.getpid()))
        signal.pause()
"""
SEND_ONE_REQUEST = """
from celery.signals import worker_ready
from totals import Base, Session, Shop, add_sale

@worker_ready.connect
def send_request(**_):
    Base.metadata.create_all(engine)
    with Session.begin() as session:
        session.add(Shop(id=1))
    add_sale(1, 5)
    engine.dispose()
"""


def build_environment(redis_url: str) -> dict[str, str]:
    addresses = {"BROKER_URL": redis_url, "HOLDFAST_ENDPOINTS": redis_url}
    return {**os.environ, **addresses, "DATABASE_URL": "sqlite:///shop.db", "C_FORCE_ROOT": "1"}


@contextmanager
def run_worker(module: str, directory: Path, redis_url: str) -> Iterator[Path]:
    """Run a prefork worker with two processes, and yield the path of its log."""
    log = directory / "log"
    with log.open("w") as output:
        worker = subprocess.Popen(  # noqa: S603 - our own worker
            [sys.executable, "-m", "celery", "-A", module, "worker", "--concurrency", "2",
             "--loglevel", "INFO", "--without-mingle", "--without-gossip", "--without-heartbeat"],
            cwd=directory, env=build_environment(redis_url),
            stdout=output, stderr=output, start_new_session=True,
        )  # fmt: skip
    try:
        yield log
    finally:
        os.killpg(worker.pid, signal.SIGKILL)
        worker.wait(WITHIN_SECONDS)


def test_only_message_of_a_killed_process_runs_again(redis_url: str, tmp_path: Path) -> None:
    (tmp_path / "totals.py").write_text(RECIPE)
    (tmp_path / "hanging.py").write_text(HANG_IN_FIRST_RUN + SEND_ONE_REQUEST)
    with run_worker("hanging", tmp_path, redis_url) as log:
        pid = block_until((tmp_path / "pid").read_text, ignoring=(FileNotFoundError,))
        os.kill(int(pid), signal.SIGKILL)
        block_until(log.read_text, lambda text: " succeeded in " in text)
    assert re.findall(r"shop 1 has sold \d+", log.read_text()) == ["shop 1 has sold 5"]


@pytest.mark.release
def test_documented_commands_send_100_messages_and_cause_one_run(
    redis_url: str, tmp_path: Path
) -> None:
    (tmp_path / "totals.py").write_text(RECIPE)
    subprocess.run(
        [sys.executable, "totals.py"],
        cwd=tmp_path,
        env=build_environment(redis_url),
        timeout=WITHIN_SECONDS,
        check=True,
    )
    with run_worker("totals", tmp_path, redis_url) as log:
        block_until(log.read_text, lambda text: text.count(" succeeded in ") == 100)
    assert re.findall(r"shop 1 has sold \d+", log.read_text()) == ["shop 1 has sold 500"]
