"""The line of the application that has called Holdfast, for a log message that comes later."""

from __future__ import annotations

import inspect
from typing import NamedTuple

from holdfast.runtime.functions import package_of


class CallSite(NamedTuple):
    """A line of source code. Unlike a stack frame, it keeps no variables in memory."""

    file: str
    line: int


def find_call_site() -> CallSite | None:
    """Return the innermost running line outside Holdfast, or None if there is none."""
    frame = inspect.currentframe()
    while frame is not None and package_of(frame) == "holdfast":
        frame = frame.f_back
    return None if frame is None else CallSite(frame.f_code.co_filename, frame.f_lineno)
