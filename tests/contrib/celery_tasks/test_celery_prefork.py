"""Tests of a Celery prefork worker in a separate process, with the locks in a database."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import kombu.pools
import pytest

if TYPE_CHECKING:
    from collections.abc import Iterator

    from celery.result import AsyncResult

pytestmark = pytest.mark.timeout(240)

RESULT_WITHIN_SECONDS = 60
CUSTOMERS = 2
MESSAGES = 6

PROGRAM = """
import os
import time
from pathlib import Path
from celery import Celery
from holdfast.contrib import celery as contrib
from holdfast.contrib.celery import LockedTask

contrib.RETRY_SECONDS_MAX = 1
HERE = Path(__file__).parent
app = Celery("payments", broker=os.environ["REDIS_URL"], backend=f"file://{HERE}/results")
app.conf.update(
    holdfast_address=f"sqlite:///{HERE}/locks.db",
    holdfast_options={"ttl": 60.0},
    worker_hijack_root_logger=False,
)

@app.task(base=LockedTask, bind=True, lock="customers/{customer}", max_retries=0, acks_late=True)
def collect(self, customer):
    # Whoever is in here alone can make the file, and nobody else can.
    inside = HERE / f"inside-{customer}"
    inside.touch(exist_ok=False)
    fence = self.grant.fence
    # Both customers at once, which takes two processes.
    (HERE / f"came-{customer}").touch()
    for _ in range(3000):
        if len(list(HERE.glob("came-*"))) == 2:
            break
        time.sleep(0.01)
    inside.unlink()
    return [fence, os.getpid()]
"""


@pytest.fixture
def sent(
    tmp_path: Path, redis_url: str, monkeypatch: pytest.MonkeyPatch
) -> Iterator[list[AsyncResult]]:
    """Enqueue many messages for a few customers, start a four-process worker, and yield the async results.

    The broker is Redis, because Celery's filesystem broker can deliver a half-written message, which stops the worker.
    """
    (tmp_path / "prefork_payments.py").write_text(PROGRAM)
    (tmp_path / "results").mkdir()
    monkeypatch.setenv("REDIS_URL", redis_url)
    monkeypatch.syspath_prepend(tmp_path)
    import prefork_payments

    collect = prefork_payments.app.tasks["prefork_payments.collect"]
    messages = [collect.delay(str(number % CUSTOMERS)) for number in range(CUSTOMERS * MESSAGES)]
    log = (tmp_path / "log").open("w")
    worker = subprocess.Popen(
        [sys.executable, "-m", "celery", "-A", "prefork_payments", "worker", "--pool", "prefork",
         "-c", "4", "-l", "INFO", "--without-mingle", "--without-gossip", "--without-heartbeat"],
        cwd=tmp_path, env={**os.environ, "C_FORCE_ROOT": "1"}, stdout=log, stderr=log,
    )  # fmt: skip
    try:
        yield messages
    finally:
        worker.send_signal(signal.SIGTERM)
        try:
            worker.wait(30)
        except subprocess.TimeoutExpired:
            worker.kill()
            worker.wait()
        log.close()
        kombu.pools.reset()  # the pools are global, so a closed one must not stay behind
        sys.modules.pop("prefork_payments", None)


@pytest.mark.slow
def test_prefork_workers_use_separate_sessions_and_never_overlap_on_key(
    sent: list[AsyncResult],
) -> None:
    results = [each.get(RESULT_WITHIN_SECONDS, interval=0.05) for each in sent]
    fences = [fence for fence, _ in results]
    assert len(set(fences)) == len(sent)
    assert len({pid for _, pid in results}) > 1
