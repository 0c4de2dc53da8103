"""Tests that Celery prefork and uWSGI workers that inherit a used client and ledger charge and book each payment once."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from celery import Celery

from holdfast_ledger import Ledger
from kit.web_servers import build_uwsgi_command

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence


WITHIN_SECONDS = 100
HERE = Path(__file__).parent
WORKERS = 3
PAYMENTS = [f"p-{number:02}" for number in range(15)]
DELIVERIES = PAYMENTS * 2


@contextlib.contextmanager
def run_server(
    command: Sequence[str], folder: Path, *, pass_fds: Sequence[int] = (), **variables: str
) -> Iterator[None]:
    """Run a server for `forked_payments.py` during the block, and end its process group afterwards."""
    server = subprocess.Popen(  # noqa: S603 - our command
        command,
        cwd=folder,
        env={**os.environ, "PYTHONPATH": f"{HERE}:{HERE.parent}", **variables},
        stdin=subprocess.DEVNULL,
        pass_fds=pass_fds,
        start_new_session=True,
    )
    try:
        yield
    finally:
        os.killpg(server.pid, signal.SIGKILL)
        server.wait()


def assert_charged_and_booked_once(folder: Path, ledger_url: str) -> None:
    charges = [line.split() for line in (folder / "charges").read_text().splitlines()]
    with Ledger(ledger_url) as ledger:
        assert sorted(payment for payment, _ in ledger.orders()) == PAYMENTS
        ledger.check_balanced()
    assert sorted(payment for payment, _ in charges) == PAYMENTS
    assert len({pid for _, pid in charges}) > 1


def test_celery_prefork_workers_sharing_a_module_level_ledger_record_each_charge_once(
    tmp_path: Path, postgres_url: str, redis_url: str
) -> None:
    command = [
        sys.executable, "-m", "celery", "-A", "forked_payments:application", "worker", "--pool=prefork",
        f"--concurrency={WORKERS}", "--without-mingle", "--without-gossip", "--without-heartbeat",
    ]  # fmt: skip
    urls = {"LEDGER_URL": postgres_url, "LOCKS_URL": postgres_url, "BROKER_URL": redis_url}
    with (
        Celery(broker=redis_url, backend=redis_url, set_as_current=False) as app,
        run_server(command, tmp_path, C_FORCE_ROOT="1", **urls),
    ):
        sent = [app.send_task("collect", (payment,)) for payment in DELIVERIES]
        assert [each.get(WITHIN_SECONDS) for each in sent] == DELIVERIES
    assert_charged_and_booked_once(tmp_path, postgres_url)


@pytest.mark.release
@pytest.mark.usefixtures("external_programs")
def test_uwsgi_workers_without_fork_hooks_record_each_charge_once_in_the_ledger(
    tmp_path: Path, postgres_url: str
) -> None:
    """uWSGI forks its workers without running Python's fork hooks, and each payment must still be charged only once.

    Each worker has two threads here, which may both notice the fork at the same time.
    """
    urls = {"LEDGER_URL": postgres_url, "LOCKS_URL": f"sqlite:///{tmp_path}/locks.db"}
    with socket.create_server(("127.0.0.1", 0)) as listener:
        host, port = listener.getsockname()

        def deliver(payment: str) -> str:
            connection = HTTPConnection(host, port, timeout=WITHIN_SECONDS)
            with contextlib.closing(connection):
                connection.request("POST", f"/?{payment}")
                return connection.getresponse().read().decode()

        command = [
            *build_uwsgi_command(), f"--http-socket=fd://{listener.fileno()}", "--module=forked_payments",
            "--master", "--need-app", f"--processes={WORKERS}", "--threads=2", "--disable-logging",
        ]  # fmt: skip
        with (
            run_server(command, tmp_path, pass_fds=[listener.fileno()], **urls),
            ThreadPoolExecutor(2 * WORKERS) as senders,
        ):
            listener.close()  # so that a server that has ended refuses connections
            assert list(senders.map(deliver, DELIVERIES)) == DELIVERIES
    assert_charged_and_booked_once(tmp_path, postgres_url)
