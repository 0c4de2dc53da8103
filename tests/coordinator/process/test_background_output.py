"""Tests that a process with a node's logging never waits for its standard error, and loses nothing while that is read."""

from __future__ import annotations

import contextlib
import errno
import json
import os
import subprocess
import sys
import textwrap
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from holdfast_coordinator.process import background_output
from holdfast_coordinator.process.background_output import BackgroundWriter
from holdfast_jepsen.live.log_collector import FILLER, fill_pipe
from kit.waiting import WITHIN_SECONDS

PRELUDE = """
import asyncio, logging, sys, threading, warnings
from holdfast_coordinator.process import logs
logs.configure_logging(logs.LogSettings(), "n1")
log = logging.getLogger("holdfast.node")
class Broken:
    def __del__(self):
        raise ValueError("from a finalizer")
"""
EVERY_WRITE = """
log.info("from a logger")
log.info("%d", "from a bad format")
warnings.warn("from a warning")
asyncio.new_event_loop().call_exception_handler({"message": "from asyncio"})
thread = threading.Thread(target=int, args=("from a thread",))
thread.start()
thread.join()
Broken()
print("from print \\udc80", file=sys.stderr, flush=True)
finalized_at_shutdown = Broken()
raise RuntimeError("from the end")
"""


@pytest.fixture
def pipe():
    reader, writer = os.pipe()
    with os.fdopen(reader, "rb") as reading, os.fdopen(writer, "wb") as writing:
        yield SimpleNamespace(reader=reading, writer=writing)


@contextlib.contextmanager
def run_program(program, stderr):
    command = [sys.executable, "-c", PRELUDE + textwrap.dedent(program)]
    with subprocess.Popen(  # noqa: S603 - the test's own program
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=stderr
    ) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.slow
def test_every_kind_of_output_reaches_a_healthy_reader_in_order():
    with run_program(EVERY_WRITE, subprocess.PIPE) as process:
        _, output = process.communicate(timeout=WITHIN_SECONDS)
    sources = (
        "a logger",
        "a bad format",
        "a warning",
        "asyncio",
        "a thread",
        "a finalizer",
        "print",
        "the end",
    )
    places = [output.decode().index(f"from {source}") for source in sources]
    assert places == sorted(places)
    assert output.count(b"ValueError: from a finalizer") == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "status"),
    [(EVERY_WRITE, 1), ("late = Broken()", 0)],
    ids=["exception", "empty backlog"],
)
def test_process_exits_with_its_own_status_although_the_pipe_is_full(pipe, program, status):
    fill_pipe(pipe.writer.fileno())
    with run_program(program, pipe.writer) as process:
        assert process.wait(WITHIN_SECONDS) == status
    assert os.get_blocking(pipe.writer.fileno())


@pytest.mark.slow
@pytest.mark.parametrize("is_blocking", [True, False])
def test_overflow_spares_audit_lines_and_errors_and_is_counted_and_reported(pipe, is_blocking):
    program = """
        for number in range(1000):
            log.warning("routine", extra={"text": "x" * 5000})
            if number == 10:
                logging.getLogger("holdfast.audit").warning("audit")
                log.error("failure")
        log.info("last")
        print(logs.count_dropped_lines()["routine"], flush=True)
        input()
    """
    os.set_blocking(pipe.writer.fileno(), is_blocking)
    fill_pipe(pipe.writer.fileno())
    lines = []
    with run_program(program, pipe.writer) as process:
        dropped = int(process.stdout.readline())
        while not lines or lines[-1]["event"] != "last":
            lines.append(json.loads(pipe.reader.readline().lstrip(FILLER)))
    events = [line["event"] for line in lines]
    reports = [line for line in lines if line["event"] == "log_lines_dropped"]
    assert events.index("audit") < events.index("failure")
    assert events.count("routine") + dropped == 1000
    assert sum(line["lines"] for line in reports) == dropped
    assert {(line["level"], line["node"], line["important_lines"]) for line in reports} == {
        ("error", "n1", 0)
    }


def test_bursts_of_writers_that_share_a_pipe_arrive_whole_and_in_order(pipe):
    writers = {name: BackgroundWriter(os.dup(pipe.writer.fileno())) for name in (b"a", b"b")}
    pipe.writer.close()
    sent = {name: [b"%s %d\n" % (name * 200, number) for number in range(3000)] for name in writers}
    for name, writer in writers.items():
        writer.writelines(sent[name])
    with ThreadPoolExecutor() as pool:
        received = pool.submit(pipe.reader.readlines)
        for writer in writers.values():
            writer.finish(WITHIN_SECONDS)
            os.close(writer.fileno())
    for name in writers:
        assert [line for line in received.result() if line.startswith(name)] == sent[name]


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EPIPE])
def test_line_that_a_failed_write_has_cut_is_completed_later(pipe, monkeypatch, number):
    calls = []

    def write(descriptor, data):
        calls.append(data)
        if len(calls) == 2:
            raise OSError(number, os.strerror(number))
        return os.write(descriptor, data[:3])

    monkeypatch.setattr(background_output, "os", SimpleNamespace(write=write))
    writer = BackgroundWriter(pipe.writer.fileno())
    writer.writelines([b"first\n", b"second\n"])
    assert [pipe.reader.readline(), pipe.reader.readline()] == [b"first\n", b"second\n"]
    writer.finish(WITHIN_SECONDS)


def test_exit_does_not_retry_a_write_to_a_closed_pipe(pipe, monkeypatch):
    monkeypatch.setattr(background_output, "RETRY_SECONDS", 10 * WITHIN_SECONDS)
    pipe.reader.close()
    writer = BackgroundWriter(pipe.writer.fileno())
    writer.write(b"unread\n")
    writer.finish(WITHIN_SECONDS)
    assert not writer._thread.is_alive()
    assert writer.write(b"late\n") == 5


@pytest.mark.slow
def test_both_standard_streams_share_one_second_at_exit():
    program = """
        import os
        from holdfast_coordinator.process import background_output
        background_output.BackgroundWriter.finish = lambda self, seconds: os.write(1, b"%f " % seconds)
        background_output.unblock_standard_output()
    """
    with run_program(program, subprocess.PIPE) as process:
        output, _ = process.communicate(timeout=WITHIN_SECONDS)
    assert [float(seconds) for seconds in output.split()] == [0.5, 0.5]
