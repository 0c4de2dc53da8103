"""Tests of the semaphore recipe of examples/recipes/celery.md, in a prefork worker with only Redis."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

import holdfast
from holdfast_coordinator.local_cluster import find_free_ports
from kit.waiting import block_until

if TYPE_CHECKING:
    from collections.abc import Iterator

PAGE = Path(__file__).parents[3] / "examples" / "recipes" / "celery.md"
(RECIPE,) = re.findall(
    r"^```python\n(# partner\.py\n.*?)^```$", PAGE.read_text(), flags=re.MULTILINE | re.DOTALL
)
KEY = "partner/calls/3"
PROCESSES = 5
ORDERS = [f"/orders/{number}" for number in range(8)]
WITHIN_SECONDS = 50

SEND_AT_START = f"""
from celery.signals import worker_ready

@worker_ready.connect
def send_orders(**_):
    for number in range({len(ORDERS)}):
        send_order.delay(number)
"""


class Partner(ThreadingHTTPServer):
    """A partner's API that counts its concurrent calls, and answers none until `may_answer` is set."""

    def __init__(self, port: int) -> None:
        super().__init__(("127.0.0.1", port), PartnerCall)
        self.url = f"http://127.0.0.1:{port}"
        self.may_answer = threading.Event()
        self.received: list[str] = []
        self.calls = self.calls_max = 0
        self._mutex = threading.Lock()

    def take_order(self, path: str) -> None:
        with self._mutex:
            self.received.append(path)
            self.calls += 1
            self.calls_max = max(self.calls_max, self.calls)
        assert self.may_answer.wait(WITHIN_SECONDS)
        with self._mutex:
            self.calls -= 1


class PartnerCall(BaseHTTPRequestHandler):
    server: Partner

    def do_POST(self) -> None:
        self.server.take_order(self.path)
        self.send_response(204)
        self.end_headers()


@pytest.fixture
def partner() -> Iterator[Partner]:
    with Partner(*find_free_ports(1)) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        yield server
        server.shutdown()
        thread.join(WITHIN_SECONDS)


@contextmanager
def run_worker(source: str, directory: Path, redis_url: str, partner: Partner) -> Iterator[Path]:
    """Run `source` in a worker that sends itself the orders, and yield the path of its log."""
    (directory / "partner.py").write_text(source + SEND_AT_START)
    log = directory / "log"
    variables = {"REDIS_URL": redis_url, "PARTNER_URL": partner.url, "no_proxy": "127.0.0.1"}
    with log.open("w") as output:
        worker = subprocess.Popen(  # noqa: S603 - our own worker
            [sys.executable, "-m", "celery", "-A", "partner", "worker", "--concurrency", str(PROCESSES),
             "--loglevel", "INFO", "--without-mingle", "--without-gossip", "--without-heartbeat"],
            cwd=directory, env={**os.environ, **variables, "C_FORCE_ROOT": "1"},
            stdout=output, stderr=output, start_new_session=True,
        )  # fmt: skip
    try:
        yield log
    finally:
        partner.may_answer.set()
        os.killpg(worker.pid, signal.SIGKILL)
        worker.wait(WITHIN_SECONDS)


def finish_orders(partner: Partner, log: Path) -> None:
    partner.may_answer.set()
    block_until(log.read_text, lambda text: text.count(" succeeded in ") == len(ORDERS))
    assert sorted(partner.received) == ORDERS


def test_five_processes_make_three_calls_at_once_and_send_every_order(
    partner: Partner, redis_url: str, tmp_path: Path
) -> None:
    with (
        run_worker(RECIPE, tmp_path, redis_url, partner) as log,
        holdfast.connect_sync(redis_url) as hf,
    ):
        block_until(lambda: partner.calls + hf.read_lock(KEY).queue_length == PROCESSES)
        assert (partner.calls, len(hf.read_lock(KEY).holders)) == (3, 3)
        finish_orders(partner, log)
        assert not hf.is_locked(KEY)
    assert partner.calls_max == 3


def test_task_without_a_permit_returns_to_the_queue_and_calls_once(
    partner: Partner, redis_url: str, tmp_path: Path
) -> None:
    with run_worker(RECIPE.replace("wait=10", "wait=0.05"), tmp_path, redis_url, partner) as log:
        block_until(lambda: partner.calls == 3 and "KeyHeld" in log.read_text())
        finish_orders(partner, log)
    assert partner.calls_max == 3


@pytest.mark.release
def test_control_with_five_permits_makes_five_calls_at_once(
    partner: Partner, redis_url: str, tmp_path: Path
) -> None:
    with run_worker(RECIPE.replace(", 3, wait", ", 5, wait"), tmp_path, redis_url, partner) as log:
        block_until(lambda: partner.calls == PROCESSES)
        finish_orders(partner, log)
