"""The client's logger, whose calls never raise because of the application's logging setup.

Python passes the exception of a logging filter or handler on to the code that logs. That could end a background task:

    time 0  the application sets a context variable at startup, and adds a filter that reads it
    time 1  a background task, which has an empty context, logs that a lock is lost
    time 2  the filter raises `LookupError`; the task would end, and nobody would see the line
"""

from __future__ import annotations

import contextlib
import logging
import sys
import traceback
from typing import Any, Final


class GuardedLogger(logging.LoggerAdapter[logging.Logger]):
    """A logger that writes a line to standard error if a filter or handler raises an exception for it."""

    def log(self, level: int, msg: object, *args: object, **options: Any) -> None:
        """Log a line, and attribute it to the caller of this method."""
        stacklevel = options.pop("stacklevel", 1) + 1
        try:
            self.logger.log(level, msg, *args, stacklevel=stacklevel, **options)
        except Exception as failure:  # noqa: BLE001 - it is the application's, and is reported with the line
            reason = f"a logging filter or handler raised {failure!r} for this line"
        else:
            return
        line = str(msg) % args if args else str(msg)
        heading = f"{logging.getLevelName(level)} {self.logger.name}: {line} ({reason})\n"
        _write_to_standard_error(heading + _format_exception(options.get("exc_info")))


def _format_exception(exc_info: object) -> str:
    """Return the traceback that the argument `exc_info` of a logging call asks for, or an empty string."""
    error = sys.exception() if exc_info is True else exc_info
    return "".join(traceback.format_exception(error)) if isinstance(error, BaseException) else ""


def _write_to_standard_error(text: str) -> None:
    # A daemon may have closed the stream or set it to None, and then no place is left for the line.
    with contextlib.suppress(AttributeError, OSError, ValueError):
        sys.stderr.write(text)
        sys.stderr.flush()


log: Final = GuardedLogger(logging.getLogger("holdfast"))
