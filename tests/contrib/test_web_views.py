"""Tests of the "Streaming" programs of examples/recipes/README.md, on uvicorn with clients that really disconnect."""

from __future__ import annotations

import asyncio
import gc
import re
import socket
import threading
from contextlib import ExitStack, closing
from http.client import HTTPConnection, IncompleteRead
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest import mock

import pytest
import uvicorn
from fastapi import BackgroundTasks, Depends

from kit.waiting import WITHIN_SECONDS, block_until

if TYPE_CHECKING:
    from collections.abc import Iterator

    from kit.frameworks import Locks, Signals

pytestmark = pytest.mark.slow

PAGE = Path(__file__).parents[2] / "examples" / "recipes" / "README.md"
KEY, PATH = "reports/a", "/reports/a"


class Reports:
    """A fake of the guide's `reports` object that waits for the test before each step and records if its lock is held."""

    def __init__(self, locks: Locks, signals: Signals) -> None:
        self.locks, self.signals = locks, signals
        self.was_held: list[bool] = []
        self.rows_max = 2
        self.is_broken = False

    def read_rows(self, tenant: str) -> Iterator[str]:
        for number in range(self.rows_max):
            self._take_step(f"row {min(number, 1)}")
            yield f"{tenant}{number}\n"

    def write(self, tenant: str, fence: int) -> None:
        self._take_step("write")

    def _take_step(self, name: str) -> None:
        self.signals.say(f"before {name}")
        self.signals.wait_for(name)
        self.was_held.append(self.locks.is_held(KEY))
        if self.is_broken:
            raise OSError("the report cannot be read")


class Site:
    """The guide's web application, running on a real server."""

    def __init__(self, address: str, reports: Reports, stack: ExitStack, wait: int = 30) -> None:
        section = PAGE.read_text().partition("\n## Streaming:")[2].partition("\n## ")[0]
        source = "".join(re.findall(r"^```python\n(.*?)^```$", section, re.MULTILINE | re.DOTALL))
        source = source.replace("wait=30", f"wait={wait}")
        self.page: dict[str, Any] = {"__name__": "page", "ADDRESS": address, "reports": reports}
        exec(compile(source, PAGE.name, "exec", dont_inherit=True), self.page)  # noqa: S102 - our own page
        stack.callback(lambda: asyncio.run(self.page["hf"].aclose()))
        stack.enter_context(self.page["blocking"])
        stack.enter_context(self.page["workers"])
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self._port, self._stack = listener.getsockname()[1], stack
        config = uvicorn.Config(self.page["app"], log_config=None, loop="asyncio", ws="none")
        server = uvicorn.Server(config)
        thread = threading.Thread(target=server.run, args=([listener],), daemon=True)
        thread.start()
        stack.callback(thread.join, WITHIN_SECONDS)
        stack.callback(setattr, server, "should_exit", True)

    def send(self, method: str = "GET") -> HTTPConnection:
        connection = HTTPConnection("127.0.0.1", self._port, timeout=WITHIN_SECONDS)
        self._stack.enter_context(closing(connection)).request(method, PATH)
        return connection


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    """Yield an `ExitStack` with the garbage collector off, because collecting a generator would hide a missing release."""
    with ExitStack() as stack:
        gc.disable()
        stack.callback(gc.enable)
        yield stack


@pytest.fixture
def reports(locks: Locks, signals: Signals) -> Reports:
    return Reports(locks, signals)


@pytest.fixture
def site(locks: Locks, reports: Reports, stack: ExitStack) -> Site:
    return Site(locks.address, reports, stack)


@pytest.mark.parametrize("rows_read", [0, 1], ids=["before_the_first_row", "in_the_middle"])
def test_stream_releases_when_the_caller_disconnects(
    site: Site, reports: Reports, locks: Locks, signals: Signals, rows_read: int
) -> None:
    reports.rows_max = 10**9  # only the disconnection ends the stream
    connection = site.send()
    if rows_read:
        signals.say("row 0")
        assert connection.getresponse().readline() == b"a0\n"
    signals.wait_for(f"before row {rows_read}")
    connection.close()
    signals.say("row 0")
    signals.say("row 1")
    block_until(lambda: not locks.is_held(KEY))
    assert set(reports.was_held) == {True}


def test_stream_holds_the_lock_to_its_end_while_a_second_request_waits(
    site: Site, reports: Reports, locks: Locks, signals: Signals
) -> None:
    first = site.send()
    signals.wait_for("before row 0")
    second = site.send()
    block_until(lambda: site.page["blocking"].read_lock(KEY).queue_length)
    signals.say("row 0")
    signals.say("row 1")
    assert first.getresponse().read() == second.getresponse().read() == b"a0\na1\n"
    block_until(lambda: not locks.is_held(KEY))
    assert reports.was_held == [True] * 4


def test_stream_releases_when_the_generator_raises(
    site: Site, reports: Reports, locks: Locks, signals: Signals
) -> None:
    signals.say("row 0")
    response = site.send().getresponse()
    signals.wait_for("before row 1")
    reports.is_broken = True
    signals.say("row 1")
    with pytest.raises(IncompleteRead):
        response.read()
    block_until(lambda: not locks.is_held(KEY))
    assert reports.was_held == [True, True]


def test_request_whose_wait_ends_gets_409(locks: Locks, reports: Reports, stack: ExitStack) -> None:
    with locks.client() as other, other.lock(KEY):
        assert Site(locks.address, reports, stack, wait=0).send().getresponse().status == 409


def test_dependency_holds_the_lock_during_a_background_task(
    site: Site, reports: Reports, locks: Locks, signals: Signals
) -> None:
    @site.page["app"].put("/reports/{tenant}", dependencies=[Depends(site.page["lock_report"])])
    def write_later(tenant: str, tasks: BackgroundTasks) -> None:
        tasks.add_task(reports.write, tenant, 1)

    assert site.send("PUT").getresponse().status == 200
    signals.say("write")
    block_until(lambda: reports.was_held and not locks.is_held(KEY))
    assert reports.was_held == [True]


@pytest.mark.parametrize("is_broken", [False, True], ids=["work_succeeds", "work_raises"])
def test_worker_thread_releases_through_the_grant_after_a_duplicate_was_refused(
    site: Site, reports: Reports, locks: Locks, signals: Signals, is_broken: bool
) -> None:
    reports.is_broken = is_broken
    assert [site.send("POST").getresponse().status for _ in range(2)] == [202, 409]
    signals.say("write")
    block_until(lambda: not locks.is_held(KEY))
    assert reports.was_held == [True]


def test_lock_that_is_lost_before_the_view_has_its_grant_does_not_block_the_next_request(
    site: Site, signals: Signals
) -> None:
    client = site.page["blocking"]

    def acquire_and_lose(key: str) -> bool:
        assert client.acquire_lock(key, max_hold=0.1)
        block_until(lambda: client.grant_of(key) is None)
        return True

    site.page["blocking"] = mock.Mock(wraps=client, acquire_lock=acquire_and_lose)
    assert site.send("POST").getresponse().status == 503
    site.page["blocking"] = client
    (holder,) = client.read_lock(KEY).holders  # the store would keep it until its lease ends
    client.force_release(KEY, token=holder.token, reason="lost", operator="test")
    signals.say("write")
    assert site.send("POST").getresponse().status == 202
