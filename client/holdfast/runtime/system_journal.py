"""Priorities for lines that go to systemd's journal.

The journal takes a line's priority from a prefix such as `<3>`, which it removes (sd-daemon(3)). Every line is an entry of its own,
so each line of a traceback needs the prefix.
"""

from __future__ import annotations

import logging
import os
import re
import sys
import traceback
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
    except (AttributeError, OSError, ValueError):  # the stream is closed, or is no file
        return False
    return journal == f"{status.st_dev}:{status.st_ino}"


def add_priority(text: str, level: int) -> str:
    """Give each line of `text` the priority that corresponds to a level of `logging`."""
    prefixes = (prefix for lowest, prefix in _PREFIX_BY_LEVEL.items() if level >= lowest)
    return _LINE_START.sub(next(prefixes, _DEBUG_PREFIX), text)


def write_error(text: str) -> None:
    """Write `text` to standard error, as an error if that is the journal."""
    if is_journal(sys.stderr):
        text = add_priority(text, logging.ERROR)
    sys.stderr.write(text)


def mark_uncaught_exceptions() -> None:
    """Make the traceback that ends this process an error, if standard error is the journal."""
    if is_journal(sys.stderr):
        sys.excepthook = lambda *error: write_error("".join(traceback.format_exception(*error)))


def mark_plain_lines_as_errors(data: bytes) -> bytes:
    """Mark the lines that have no priority as errors. End the last line, so that the next prefix begins a line too."""
    marked = _LINE_START_WITHOUT_PRIORITY.sub(_PREFIX_BY_LEVEL[logging.ERROR].encode(), data)
    return marked.removesuffix(b"\n") + b"\n"
