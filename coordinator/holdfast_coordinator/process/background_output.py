"""Standard streams that never make their caller wait, because a thread writes for them.

    time 0   the reader stops, or a write fails; the thread keeps its lines and tries again, and later lines join the backlog
    time 1   the backlog is full, so it drops and counts lines (line_backlog.py)
    time 2   the write succeeds; the thread writes a line with those counts, and then the backlog

The stream itself is replaced, and not only a handler of `logging`, because warnings, tracebacks and a command's last message
would block too. The thread holds no lock while it writes, so neither a fork nor the interpreter's shutdown waits for it. The
descriptor keeps its blocking mode, which other processes share. C code that reports a crash still writes to it directly.
"""

from __future__ import annotations

import atexit
import io
import json
import os
import select
import sys
import threading
from collections import Counter
from typing import TYPE_CHECKING, Final, TextIO

from holdfast.runtime.system_journal import is_journal, mark_plain_lines_as_errors
from holdfast_coordinator.process.line_backlog import LineBacklog, LineKind

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from _typeshed import ReadableBuffer

BACKLOG_BYTES_MAX: Final = 4 << 20
"""The bound of the unwritten output: about 20,000 log lines."""

EXIT_SECONDS_MAX: Final = 1.0
"""How long an exiting process waits in total for its backlogs to be written."""

RETRY_SECONDS: Final = 0.1
"""The pause after a failed write."""

_standard_writers: Final[list[BackgroundWriter]] = []


def unblock_standard_error() -> None:
    """Give `sys.stderr` a `BackgroundWriter` for the rest of the process, unless the stream is closed or already replaced."""
    if sys.stderr is sys.__stderr__ and sys.stderr is not None:
        sys.stderr = _open_in_background(sys.stderr, marks_errors=is_journal(sys.stderr))


def unblock_standard_output() -> None:
    """Give `sys.stdout` a `BackgroundWriter` for the rest of the process, unless the stream is closed or already replaced."""
    if sys.stdout is sys.__stdout__ and sys.stdout is not None:
        sys.stdout = _open_in_background(sys.stdout, marks_errors=False)


def find_background_writer(stream: TextIO) -> BackgroundWriter | None:
    """Return the writer behind a text stream, or None for an ordinary stream."""
    buffer = getattr(stream, "buffer", None)
    return buffer if isinstance(buffer, BackgroundWriter) else None


def _open_in_background(stream: TextIO, *, marks_errors: bool) -> TextIO:
    writer = BackgroundWriter(stream.fileno(), marks_errors=marks_errors)
    _standard_writers.append(writer)
    atexit.register(_finish_at_exit, writer)  # runs after the traceback of an uncaught exception
    return io.TextIOWrapper(writer, stream.encoding, stream.errors, line_buffering=True)


def _finish_at_exit(writer: BackgroundWriter) -> None:
    writer.finish(EXIT_SECONDS_MAX / len(_standard_writers))


class BackgroundWriter(io.RawIOBase):
    """A binary stream whose lines a thread writes to `descriptor`. Any thread may use it, and only `finish` waits.

    With `marks_errors`, lines without a priority, such as a thread's traceback, are marked as errors for systemd's journal.
    """

    def __init__(
        self,
        descriptor: int,
        backlog_bytes_max: int = BACKLOG_BYTES_MAX,
        *,
        marks_errors: bool = False,
    ) -> None:
        self.name = descriptor
        self._descriptor = descriptor
        self._marks_errors = marks_errors
        self._backlog = LineBacklog(backlog_bytes_max)
        self._encode_loss: Callable[[Counter[LineKind]], bytes] = _encode_loss_as_json
        # Its lock is reentrant, because the garbage collector can run a finalizer that writes.
        self._changed = threading.Condition()
        self._finishing = threading.Event()
        self._is_drained = False
        self._is_finished = False
        self._thread = threading.Thread(target=self._run, name="output writer", daemon=True)
        self._thread.start()

    @property
    def dropped(self) -> Mapping[LineKind, int]:
        """The running counts of dropped lines."""
        return self._backlog.dropped

    def set_loss_encoder(self, encode: Callable[[Counter[LineKind]], bytes]) -> None:
        """Set the function that builds the line which reports dropped lines."""
        self._encode_loss = encode

    def fileno(self) -> int:
        """Return the descriptor, which a child process may inherit."""
        return self._descriptor

    def isatty(self) -> bool:
        """Return whether the descriptor is a terminal."""
        return os.isatty(self._descriptor)

    def writable(self) -> bool:
        """Return True, because the stream accepts writes."""
        return True

    def write(self, data: ReadableBuffer, /) -> int:
        """Queue output as an important line, because it may be a traceback, and return its length."""
        line = bytes(data)
        if line:
            self.write_line(self._mark(line), LineKind.IMPORTANT)
        return len(line)

    def write_line(self, line: bytes, kind: LineKind) -> None:
        """Queue a line, which includes its line break."""
        if self._is_finished:
            # The interpreter is shutting down, and may have stopped a thread that holds the lock.
            os.write(self._descriptor, line)
            return
        with self._changed:
            self._backlog.add_line(line, kind)
            self._changed.notify()

    def finish(self, seconds_max: float) -> None:
        """Wait until the backlog is written or a write fails. Important lines get the second half of `seconds_max` to themselves.

        The interpreter writes its last messages to the descriptor itself, so a blocked or failing one is redirected to /dev/null.
        """
        try:
            with self._changed:
                self._finishing.set()
                self._changed.notify()
            self._thread.join(seconds_max / 2)
            with self._changed:
                self._backlog.expedite_important_lines()
            self._thread.join(seconds_max / 2)
        finally:  # also after Ctrl-C
            if not self._is_drained or not self._wait_until_writable(0):
                devnull = os.open(os.devnull, os.O_WRONLY)
                os.dup2(devnull, self._descriptor)
                os.close(devnull)
            self._is_finished = True

    def _mark(self, data: bytes) -> bytes:
        return mark_plain_lines_as_errors(data) if self._marks_errors else data

    def _run(self) -> None:
        reported = Counter[LineKind]()
        while True:
            with self._changed:
                lost = self._backlog.dropped - reported
                # A pipe takes this much whole or not at all, so processes that share one do not tear each other's lines.
                batch = self._backlog.take_lines(select.PIPE_BUF)
                if not batch and not lost:
                    if self._finishing.is_set():
                        self._is_drained = True
                        return
                    self._changed.wait()
            if lost:
                if not self._write_fully(self._mark(self._encode_loss(lost))):
                    return
                reported += lost
            if not self._write_fully(batch):
                return

    def _write_fully(self, data: bytes) -> bool:
        """Write all of `data`, or return False if a write fails while the process exits."""
        while data:
            try:
                written = os.write(self._descriptor, data)
            except BlockingIOError:
                self._wait_until_writable(RETRY_SECONDS)
            except OSError:  # a full disk can get room again, and a named pipe another reader
                if self._finishing.is_set():
                    return False
                self._finishing.wait(RETRY_SECONDS)
            else:
                data = data[written:]
        return True

    def _wait_until_writable(self, seconds_max: float) -> bool:
        _, writable, _ = select.select([], [self._descriptor], [], seconds_max)
        return bool(writable)


def _encode_loss_as_json(lost: Counter[LineKind]) -> bytes:
    return json.dumps({"event": "lines_dropped", "lines": lost.total()}).encode() + b"\n"
