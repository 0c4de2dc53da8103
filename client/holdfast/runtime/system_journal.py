"""Priorities for lines that go to systemd's journal.

The journal takes a line's priority from a prefix such as `<3>`, which it removes (sd-daemon(3)). Every line is an entry of its own,
so each line of a traceback needs the prefix. Tracebacks get a priority, and so do the errors and warnings of every command and of
its libraries. Standard output, a user's own programs and handlers, and lines that go to a file, pipe or terminal get none.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
import sys
import threading
import traceback
import warnings
from typing import Final, TextIO

_PREFIX_BY_LEVEL: Final = {
    logging.CRITICAL: "<2>",
    logging.ERROR: "<3>",
    logging.WARNING: "<4>",
    logging.INFO: "<6>",
}
_DEBUG_PREFIX: Final = "<7>"
_LINE_START: Final = re.compile(r"^(?=.)", re.MULTILINE)
_LINE_START_WITHOUT_PRIORITY: Final = re.compile(rb"^(?!<[0-7]>)(?=.)", re.MULTILINE)


def is_journal(stream: TextIO | None) -> bool:
    """Return whether `stream` is connected to the journal.

    A process whose output was redirected inherits JOURNAL_STREAM too, so the variable must name the stream's device and inode.
    """
    journal = os.environ.get("JOURNAL_STREAM")
    if journal is None or stream is None:
        return False
    try:
        status = os.fstat(stream.fileno())
    except AttributeError, OSError, ValueError:  # the stream is closed, or is no file
        return False
    return journal == f"{status.st_dev}:{status.st_ino}"


def add_priority(text: str, level: int) -> str:
    """Give each line of `text` the priority that corresponds to a level of `logging`."""
    prefixes = (prefix for lowest, prefix in _PREFIX_BY_LEVEL.items() if level >= lowest)
    return _LINE_START.sub(next(prefixes, _DEBUG_PREFIX), text)


def write_error(text: str, level: int = logging.ERROR) -> None:
    """Write `text` to standard error, with the priority of `level` if that is the journal."""
    if is_journal(sys.stderr):
        text = add_priority(text, level)
    sys.stderr.write(text)


def mark_diagnostics() -> None:
    """Give priorities to what Python itself writes to standard error in this process, if that is the journal.

    That covers log records for which the program has set up no handler, Python's warnings, and the tracebacks of uncaught
    exceptions. The stream itself stays as it is, so a child process writes to the journal directly.
    """
    if not is_journal(sys.stderr):
        return
    if logging.lastResort is not None:
        logging.lastResort.setFormatter(_PriorityFormatter())
    warnings.showwarning = _write_warning
    sys.excepthook = lambda _type, error, _traceback: _write_traceback("", error)
    sys.unraisablehook = _write_ignored_exception
    threading.excepthook = _write_exception_of_thread


class _PriorityFormatter(logging.Formatter):
    """A formatter for standard error that gives each line of a record its priority."""

    def format(self, record: logging.LogRecord) -> str:
        text = super().format(record)
        return add_priority(text, record.levelno) if is_journal(sys.stderr) else text


def _write_warning(
    message: Warning | str,
    category: type[Warning],
    filename: str,
    lineno: int,
    file: TextIO | None = None,
    line: str | None = None,
) -> None:
    text = warnings.formatwarning(message, category, filename, lineno, line)
    if file is not None:
        file.write(text)
        return
    # As with Python's own function, a broken stream must not fail the code that warns.
    with contextlib.suppress(OSError):
        write_error(text, logging.WARNING)


def _write_ignored_exception(ignored: sys.UnraisableHookArgs) -> None:
    subject = "" if ignored.object is None else f" {ignored.object!r}"
    _write_traceback(f"{ignored.err_msg or 'Exception ignored in'}:{subject}\n", ignored.exc_value)


def _write_exception_of_thread(uncaught: threading.ExceptHookArgs) -> None:
    if uncaught.exc_type is not SystemExit:
        name = (uncaught.thread or threading.current_thread()).name
        _write_traceback(f"Exception in thread {name}:\n", uncaught.exc_value)


def _write_traceback(heading: str, error: BaseException | None) -> None:
    write_error(heading + "".join(traceback.format_exception(error)))


def mark_plain_lines_as_errors(data: bytes) -> bytes:
    """Mark the lines that have no priority as errors. End the last line, so that the next prefix begins a line too."""
    marked = _LINE_START_WITHOUT_PRIORITY.sub(_PREFIX_BY_LEVEL[logging.ERROR].encode(), data)
    return marked.removesuffix(b"\n") + b"\n"
