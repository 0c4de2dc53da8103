"""Selection of the signals that a long-running command handles, and recognition of errors from signal handlers."""

from __future__ import annotations

import inspect
import signal
import sys
import threading
import traceback
from typing import TYPE_CHECKING, Final

from holdfast.runtime.functions import package_of

if TYPE_CHECKING:
    from collections.abc import Iterable

_IO_PACKAGES: Final = sys.stdlib_module_names | {"holdfast", "websockets", "redis"}


def is_from_signal_handler(error: BaseException) -> bool:
    """Return whether an error that interrupted the client's I/O was raised by the program's own code.

    A handler of SIGALRM usually raises `TimeoutError`, exactly as a socket does. The error must then reach the program.
    """
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    if not frames or threading.current_thread() is not threading.main_thread():
        return False
    return package_of(frames[-1]) not in _IO_PACKAGES


def has_left_signal_handler(error: BaseException) -> bool:
    """Return whether `error` has come out of a signal handler, which is recognised by its frame argument.

    Unlike `is_from_signal_handler`, this works where the interrupted code may be that of any library.
    """
    for frame, _line in list(traceback.walk_tb(error.__traceback__))[1:]:
        names, rest_name, _, values = inspect.getargvalues(frame)
        rest = values.get(rest_name or "")
        arguments = (*map(values.get, names), *(rest if isinstance(rest, tuple) else ()))
        if any(map(inspect.isframe, arguments)):
            return True
    return False


def signals_to_handle(signals: Iterable[signal.Signals]) -> tuple[signal.Signals, ...]:
    """Return the signals to install handlers for, omitting SIGHUP if it is ignored.

    A handler would defeat `nohup`, both for this process and for its children.
    """
    ignores_hangup = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    return tuple(each for each in signals if each != signal.SIGHUP or not ignores_hangup)
