"""The Celery application for the workers of test_celery_brokers.py. It reports charges and task states to Redis."""

from __future__ import annotations

import json
import os
import signal
import threading
from typing import Any

from celery import Celery, signals
from kombu import Exchange, Queue
from redis import Redis

import holdfast
from holdfast.contrib import celery as contrib

# A delay of 3 s is dead-lettered from the queue for 2 s into the queue for 1 s. RabbitMQ sees a cycle only if an earlier delay has
# left the latter in `x-death`, so the delays are fixed.
DELAYS = {0: 1, 1: 0, 2: 3}
contrib._choose_backoff = lambda requeues: DELAYS.get(requeues, 1)
reports = Redis.from_url(os.environ["REPORTS_URL"])
settings = json.loads(os.environ["APP_SETTINGS"])
exchange_type = "topic" if settings["broker_url"].startswith("amqp") else "direct"
queues = [
    Queue(name, Exchange(name, exchange_type), name, queue_arguments={"x-queue-type": "quorum"})
    for name in ("celery", "urgent")
]
app = Celery("payments")
app.conf.update(settings, task_queues=queues)


@signals.worker_ready.connect
def report_ready(**_: Any) -> None:
    reports.rpush("ready", "yes")


@signals.task_retry.connect
def report_retry(request: Any, **_: Any) -> None:
    reports.rpush(f"retries/{request.id}", "delayed" if request.get("x-death") else "plain")


@signals.task_success.connect
def report_success(sender: Any, result: str, **_: Any) -> None:
    reports.rpush(f"results/{sender.request.id}", result)


@signals.task_failure.connect
def report_failure(task_id: str, exception: Exception, **_: Any) -> None:
    reports.rpush(f"results/{task_id}", type(exception).__name__)


@app.task(name="locked", base=contrib.LockedTask, bind=True, lock="{payment}", acks_late=True)
def locked(self: Any, payment: str) -> str:
    reports.incr(f"charges/{payment}")
    queue = self.request.delivery_info["routing_key"].rpartition(".")[2]
    self.grant.complete(queue, retain=3600)
    return str(queue)


def find_charge(payment: str, fault: str) -> str | holdfast.NotDone:
    return "found" if reports.exists(f"charges/{payment}") else holdfast.NOT_DONE


@app.task(
    name="once",
    base=contrib.OnceTask,
    once="{payment}",
    once_recover=find_charge,
    once_verify=False,
    lock_ttl=3,
    autoretry_for=(Exception,),
    default_retry_delay=1,
)
def once(payment: str, fault: str) -> str:
    """Charge at a provider without idempotency keys, then fail."""
    reports.incr(f"charges/{payment}")
    if fault == "kill":
        signal.raise_signal(signal.SIGKILL)
    if fault == "hang":
        threading.Event().wait(300)  # ended by a time limit
    raise TimeoutError
