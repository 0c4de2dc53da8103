"""The client's logger, whose calls never raise because of the application's logging setup.

Python passes the exception of a logging filter or handler on to the code that logs. That could end a background task:

    time 0  the application sets a context variable at startup, and adds a filter that reads it
    time 1  a background task, which has an empty context, logs that a lock is lost
    time 2  the filter raises `LookupError`; the task would end, and nobody would see the line
"""

from __future__ import annotations

import contextlib
import functools
import logging
import sys
import traceback
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

type ExceptionInfo = BaseException | bool | None
"""The exception to log with a line, or True for the one that is being handled."""

CALLER_STACK_LEVEL: Final = 3
"""The frame to which a record is attributed: the caller of a method of `NonRaisingLogger`."""


class NonRaisingLogger:
    """A logger that writes a line to standard error if a filter or handler raises an exception for it.

    Each method calls the method of the same name, which an application's test may have replaced with a mock.
    """

    def __init__(self, name: str) -> None:
        self._logger = logging.getLogger(name)

    def is_enabled_for(self, level: int) -> bool:
        """Return whether lines of `level` are logged."""
        return self._logger.isEnabledFor(level)

    def debug(self, template: str, *arguments: object, exc_info: ExceptionInfo = None) -> None:
        """Log a line at the level DEBUG."""
        self._emit(self._logger.debug, "DEBUG", template, arguments, exc_info)

    def info(self, template: str, *arguments: object, exc_info: ExceptionInfo = None) -> None:
        """Log a line at the level INFO."""
        self._emit(self._logger.info, "INFO", template, arguments, exc_info)

    def warning(self, template: str, *arguments: object, exc_info: ExceptionInfo = None) -> None:
        """Log a line at the level WARNING."""
        self._emit(self._logger.warning, "WARNING", template, arguments, exc_info)

    def error(self, template: str, *arguments: object, exc_info: ExceptionInfo = None) -> None:
        """Log a line at the level ERROR."""
        self._emit(self._logger.error, "ERROR", template, arguments, exc_info)

    def exception(self, template: str, *arguments: object) -> None:
        """Log a line at the level ERROR, with the exception that is being handled."""
        self._emit(self._logger.exception, "ERROR", template, arguments, exc_info=True)

    def log(
        self, level: int, template: str, *arguments: object, exc_info: ExceptionInfo = None
    ) -> None:
        """Log a line at `level`."""
        method = functools.partial(self._logger.log, level)
        self._emit(method, logging.getLevelName(level), template, arguments, exc_info)

    def _emit(
        self,
        method: Callable[..., None],
        level: str,
        template: str,
        arguments: tuple[object, ...],
        exc_info: ExceptionInfo,
    ) -> None:
        try:
            method(template, *arguments, exc_info=exc_info, stacklevel=CALLER_STACK_LEVEL)
        except Exception as failure:  # noqa: BLE001 - it is the application's, and is reported with the line
            reason = f"a logging filter or handler raised {failure!r} for this line"
        else:
            return
        line = template % arguments if arguments else template
        heading = f"{level} {self._logger.name}: {line} ({reason})\n"
        _write_to_standard_error(heading + _format_exception(exc_info))


def _format_exception(exc_info: ExceptionInfo) -> str:
    """Return the traceback that the argument `exc_info` of a logging call asks for, or an empty string."""
    error = sys.exception() if exc_info is True else exc_info
    return "".join(traceback.format_exception(error)) if isinstance(error, BaseException) else ""


def _write_to_standard_error(text: str) -> None:
    # A daemon may have closed the stream or set it to None, and then no place is left for the line.
    with contextlib.suppress(AttributeError, OSError, ValueError):
        sys.stderr.write(text)
        sys.stderr.flush()


log: Final = NonRaisingLogger("holdfast")
