"""Tests of a Celery prefork worker on real brokers: Redis, and RabbitMQ with quorum queues."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from celery import Celery
from kombu import Connection, Exchange, Queue

import holdfast
from holdfast_jepsen.servers.redis import RedisServer
from kit.rabbitmq import rabbitmq

if TYPE_CHECKING:
    from collections.abc import Iterator

pytestmark = pytest.mark.release


WITHIN_SECONDS = 90


@dataclass(frozen=True)
class Worker:
    """A handle that sends tasks to a Celery worker running broker_app.py, and reads the worker's reports."""

    app: Celery
    connection: Connection
    reports: Any
    log: Path

    @property
    def exchange_type(self) -> str:
        return "topic" if self.connection.transport_cls == "amqp" else "direct"

    def send(self, task: str, *args: str, queue: str = "celery", **options: Any) -> str:
        route = Queue(queue, Exchange(queue, self.exchange_type), queue, no_declare=True)
        return self.app.send_task(task, args, queue=route, connection=self.connection, **options).id

    def wait_for(self, report: str) -> str:
        for _ in range(WITHIN_SECONDS):
            if popped := self.reports.blpop([report], 1):
                return str(popped[1])
        pytest.fail(f"no report {report}:\n{self.log.read_text()[-3000:]}")

    def results(self, tasks: list[str]) -> list[str]:
        return [self.wait_for(f"results/{task}") for task in tasks]

    def charges(self, payments: list[str]) -> list[int]:
        return [int(self.reports.get(f"charges/{each}") or 0) for each in payments]


@pytest.fixture(
    scope="module",
    params=["redis", pytest.param("rabbitmq", marks=pytest.mark.needs("external_programs"))],
)
def worker(
    request: pytest.FixtureRequest,
    redis_server: RedisServer,
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[Worker]:
    folder = tmp_path_factory.mktemp("worker")
    redis_server.empty()
    with ExitStack() as stack:
        broker = redis_server.url if request.param == "redis" else stack.enter_context(rabbitmq())
        settings = {
            "broker_url": broker,
            "broker_transport_options": {"confirm_publish": True},
            "holdfast_address": f"sqlite:///{folder}/locks.db",
            "holdfast_options": {"ttl": 60},
        }
        log = stack.enter_context((folder / "log").open("w"))
        process = stack.enter_context(subprocess.Popen(
            [sys.executable, "-m", "celery", "-A", "broker_app", "worker", "-c", "3", "-l", "INFO",
             "--without-mingle", "--without-gossip", "--without-heartbeat"],
            env={**os.environ, "REPORTS_URL": redis_server.url, "APP_SETTINGS": json.dumps(settings)},
            cwd=Path(__file__).parent, stdout=log, stderr=log, start_new_session=True,
        ))  # fmt: skip
        stack.callback(os.killpg, process.pid, signal.SIGKILL)
        app = stack.enter_context(Celery("tests", set_as_current=False))
        app.conf.update(settings)
        connection = stack.enter_context(app.connection_for_write())
        made = Worker(app, connection, stack.enter_context(redis_server.client()), folder / "log")
        made.wait_for("ready")
        yield made


def test_requeued_tasks_are_not_lost(worker: Worker) -> None:
    payments = [f"held-{number}" for number in range(20)]
    queues = ["celery", "urgent"] * 10
    with (
        holdfast.connect_sync(worker.app.conf.holdfast_address, ttl=60) as client,
        client.lock(payments),
    ):
        tasks = [
            worker.send("locked", each, queue=queue)
            for each, queue in zip(payments, queues, strict=True)
        ]
        retries = [worker.wait_for(f"retries/{task}") for task in tasks * 3]
    assert ("delayed" in retries) == (worker.connection.transport_cls == "amqp")
    assert worker.results(tasks) == queues
    assert worker.results([worker.send("locked", each) for each in payments]) == queues
    assert worker.charges(payments) == [1] * 20


def test_task_interrupted_after_the_charge_is_recovered_without_charging_twice(
    worker: Worker,
) -> None:
    """A Celery task that is interrupted after it has charged a customer must find that charge instead of charging again.

    After a killed worker, a timeout error or Celery's soft time limit, the task runs again by itself. After Celery's hard
    time limit, the caller has to send it again.
    """
    hard = worker.send("once", "hard", "hang", time_limit=4)
    tasks = [
        worker.send("once", "killed", "kill"),
        worker.send("once", "soft", "hang", soft_time_limit=4),
        *(worker.send("once", "duplicated", "timeout") for _ in range(3)),
    ]
    assert worker.results([hard]) == ["TimeLimitExceeded"]
    tasks.append(worker.send("once", "hard", "hang", soft_time_limit=4))
    assert worker.results(tasks) == ["found"] * 6
    assert worker.results([worker.send("once", "killed", "other")]) == ["PayloadMismatch"]
    assert worker.charges(["hard", "killed", "soft", "duplicated"]) == [1] * 4
