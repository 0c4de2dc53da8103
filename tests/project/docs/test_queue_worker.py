"""Tests that follow docs/guide/queue-worker.md as its reader does, and check the outcome of each kind of message.

test_queue_worker_faults.py runs the same worker under random faults.
"""

from __future__ import annotations

import contextlib
import re
import runpy
import shlex
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest import mock

import pytest
from queue_worker_page import BLOCKS, NODES, save_programs
from sqlalchemy.exc import OperationalError

import holdfast
from holdfast.fencing import Stale
from holdfast_ledger import CommitUnknown
from kit.cluster import run_in_background
from kit.terminal import Terminal

if TYPE_CHECKING:
    from collections.abc import Iterator

NOTICE = re.compile(r"\[1\]\+ +Stopped|FREEZE=1 python|lost the lock|$")
"""The start of a line that the page only mentions: the shell's about its job, and the client's warning."""


def enter_commands(terminal: Terminal, commands: str, number: int) -> list[str]:
    """Type `commands`, and return the lines that they print."""
    before = len(terminal.read_output())
    terminal.type(f"{commands}echo end of block $(({number}))\n")
    terminal.wait_for_output(end := f"end of block {number}\r\n")
    lines = terminal.read_output()[before:].removesuffix(end).splitlines()
    return [line for line in lines if not NOTICE.match(line)]


@pytest.mark.release
@pytest.mark.usefixtures("external_programs")
def test_reader_who_freezes_a_worker_sees_the_output_of_the_page(
    new_cluster, tmp_path: Path
) -> None:
    cluster, folder = new_cluster(), tmp_path / "reader"
    save_programs(folder, {NODES: cluster.endpoints})
    with contextlib.ExitStack() as stack:
        terminal = Terminal("/bin/bash", "--norc", "--noediting", "+o", "history")
        stack.callback(terminal.end_session)
        place, programs = shlex.quote(str(folder)), shlex.quote(str(Path(sys.executable).parent))
        enter_commands(terminal, f"stty -echo; PS1= PS2= PATH={programs}:$PATH; cd {place}\n", -1)
        printed: list[str] = []
        for number, (language, text) in enumerate(BLOCKS):
            if text == "holdfast up\n":  # test_readme.py runs the command itself
                stack.enter_context(run_in_background(cluster))
            elif language == "sh":
                assert printed == [], "what a block prints stands below it"
                printed = enter_commands(terminal, text, number)
            elif language == "text":
                assert printed == text.splitlines()
                printed = []
        assert BLOCKS[-1][0] == "text"


CAPTURE = {"payment": "p-1", "customer": "1234", "amount": 5000, "currency": "EUR"}
REFUND = CAPTURE | {"amount": 2000, "refund_id": "r-1"}
KEY = "1234collectPayment"


class Worker:
    """The page's worker in this process, with its locks in memory."""

    def __init__(self, names: dict[str, Any]) -> None:
        self.handle, self.hf = names["handle"], names["hf"]
        self.ledger, self.provider = names["ledger"], names["provider"]

    def read_amounts(self) -> tuple[int, int]:
        """Return what the provider and the ledger have for the payment."""
        return self.provider.net_amount("p-1"), self.ledger.net_amount("p-1")


@contextlib.contextmanager
def run_worker() -> Iterator[Worker]:
    """Run the worker of the current folder, with a client of its own."""
    worker = Worker(runpy.run_path("worker.py"))
    del sys.modules["stand_ins"]
    with worker.hf, worker.ledger:
        yield worker


@pytest.fixture
def worker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Worker]:
    edits = {NODES: f"memory://{tmp_path.name}", "with hf, ledger:\n    consume(handle)\n": ""}
    save_programs(tmp_path, edits)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    with run_worker() as worker:
        yield worker


def test_worker_gives_each_kind_of_message_its_outcome(worker: Worker) -> None:
    deliveries = [
        (REFUND, "retry"),
        (CAPTURE, "done"),
        (CAPTURE | {"amount": 4000}, "review"),
        (CAPTURE | {"payment": "p-2", "amount": 1013}, "declined"),
        (REFUND, "done"),
        (REFUND | {"amount": 1000}, "review"),
        (REFUND | {"refund_id": "r-2", "amount": 3001}, "review"),
        (REFUND | {"refund_id": "r-3", "amount": 1013}, "declined"),
    ]
    assert [(each, worker.handle(each)) for each, _ in deliveries] == deliveries
    assert worker.read_amounts() == (3000, 3000)


@pytest.mark.parametrize(
    "fault",
    [
        {"currency": "eur"},
        {"currency": "EURO"},
        {"amount": 7.5},
        {"amount": True},
        {"amount": -1},
        {"amount": 10**12 + 1},
        {"payment": 4},
        {"payment": "p" * 257},
        {"customer": "12\n34"},
        {"customer": None},
    ],
)
def test_message_that_the_ledger_would_refuse_goes_to_review_without_a_charge(
    worker: Worker, tmp_path: Path, fault: dict[str, Any]
) -> None:
    assert worker.handle(CAPTURE | fault) == "review"
    assert list(tmp_path.glob("*.transfer")) == []


def test_message_whose_refund_id_is_null_is_a_capture(worker: Worker) -> None:
    assert worker.handle(CAPTURE | {"refund_id": None}) == "done"
    assert worker.read_amounts() == (5000, 5000)


def test_duplicates_send_nothing_to_a_provider_that_has_forgotten_their_keys(
    worker: Worker, tmp_path: Path
) -> None:
    messages = [CAPTURE, REFUND, REFUND | {"refund_id": "r-2", "amount": 1013}]
    outcomes = [worker.handle(each) for each in messages]
    for record in tmp_path.glob("*.transfer"):
        record.unlink()
    assert [worker.handle(each) for each in messages] == outcomes == ["done", "done", "declined"]
    assert list(tmp_path.glob("*.transfer")) == []


def test_refund_is_retried_while_a_further_capture_may_follow(worker: Worker) -> None:
    worker.ledger.capture("setup", **CAPTURE | {"amount": 100}, capture_id="part", fence=1)
    assert worker.handle(REFUND) == "retry"


@pytest.mark.parametrize(
    ("owner", "method", "answer"),
    [
        ("hf", "acquire_lock", False),
        ("hf", "acquire_lock", holdfast.Unreachable("no node")),
        ("hf", "acquire_lock", holdfast.UnknownOutcome("no response")),
        ("hf", "grant_of", None),
        ("ledger", "capture", Stale(KEY, 1, 2)),
        ("ledger", "capture", OperationalError("INSERT", None, TimeoutError())),
    ],
)
def test_failed_call_means_retry_and_the_next_delivery_books_the_payment(
    worker: Worker, owner: str, method: str, answer: object
) -> None:
    with mock.patch.object(getattr(worker, owner), method, side_effect=[answer]):
        assert worker.handle(CAPTURE) == "retry"
    assert not worker.hf.is_locked(KEY)
    assert (worker.handle(CAPTURE), worker.read_amounts()) == ("done", (5000, 5000))


@pytest.mark.parametrize(
    ("owner", "method", "message", "error"),
    [
        ("provider", "charge", CAPTURE, TimeoutError()),
        ("provider", "refund", REFUND, TimeoutError()),
        ("ledger", "capture", CAPTURE, CommitUnknown("no response")),
        ("ledger", "refund", REFUND, CommitUnknown("no response")),
    ],
)
def test_error_after_a_call_took_effect_means_retry_and_moves_no_money_twice(
    worker: Worker, owner: str, method: str, message: dict[str, Any], error: Exception
) -> None:
    call = getattr(getattr(worker, owner), method)

    def call_and_fail(*arguments: object, **keywords: object) -> None:
        call(*arguments, **keywords)
        raise error

    if message is REFUND:
        assert worker.handle(CAPTURE) == "done"
    with mock.patch.object(getattr(worker, owner), method, call_and_fail):
        assert worker.handle(message) == "retry"
    net = 3000 if message is REFUND else 5000
    assert (worker.handle(message), worker.read_amounts()) == ("done", (net, net))


@pytest.mark.parametrize(
    ("method", "message", "outcome", "net"),
    [
        ("charge", CAPTURE, "done", 5000),
        ("refund", REFUND, "done", 3000),
        ("refund", REFUND | {"amount": 1013}, "declined", 5000),
    ],
)
def test_request_that_is_sent_after_a_later_holder_has_finished_moves_no_money(
    worker: Worker, method: str, message: dict[str, Any], outcome: str, net: int
) -> None:
    outcomes = []

    def deliver_to_later_holder() -> None:
        (hold,) = worker.hf.list_locks().locks[0].holders
        worker.hf.force_release(KEY, token=hold.token, reason="frozen", operator="test")
        with run_worker() as later:
            outcomes.append(later.handle(message))

    def freeze_and_send(*arguments: object) -> object:
        delattr(worker.provider, method)
        with ThreadPoolExecutor(1) as pool:
            pool.submit(deliver_to_later_holder).result()
        return getattr(worker.provider, method)(*arguments)

    if method == "refund":
        assert worker.handle(CAPTURE) == "done"
    setattr(worker.provider, method, freeze_and_send)
    outcomes.append(worker.handle(message))
    outcomes.append(worker.handle(message))
    assert (outcomes, worker.read_amounts()) == ([outcome, "retry", outcome], (net, net))
