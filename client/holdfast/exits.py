"""Releases locks when the process is told to end.

Rule: a signal handler of the program is never replaced or reordered. Only where SIGTERM would kill the process at once (the
default), it becomes a normal end: `SystemExit` in the main thread. So every `with` block unwinds, `asyncio.run` cancels its
tasks, and the remaining locks are released. No lock is released while its body still runs.
"""

from __future__ import annotations

import signal
import sys
import threading
from typing import TYPE_CHECKING, Final, NoReturn

if TYPE_CHECKING:
    from types import FrameType

EXIT_STATUS: Final = 128 + signal.SIGTERM
"""What a shell reports of a process that SIGTERM killed."""


terminated: Final = threading.Event()
"""Set once `release_on_sigterm` has turned a SIGTERM into an exit."""


def is_failure(error: BaseException | None) -> bool:
    """Return whether leaving a block with `error` means that its work failed. `sys.exit(0)` reports success."""
    return error is not None and not (isinstance(error, SystemExit) and error.code in (0, None))


def release_on_sigterm() -> bool:
    """Make SIGTERM an ordinary end of this process, so that its locks are released at once and not after their TTL.

    Call it once, in the main thread, before the work begins; the exit status becomes 143. Returns False, and changes nothing, if
    SIGTERM has a handler already or is ignored: then that handler decides (uvicorn, gunicorn and Celery bring their own, which end
    the process in order). Raises `ValueError` outside the main thread. Threads that are not daemons are waited for, as at any end
    of a Python process; SIGKILL and a crash release nothing, and the locks end with their TTL.
    """
    if signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL:
        return False
    signal.signal(signal.SIGTERM, _end)
    return True


def _end(number: int, frame: FrameType | None) -> NoReturn:
    # A second signal during the unwinding must not interrupt the releasing; the sender has SIGKILL if that takes too long.
    signal.signal(number, signal.SIG_IGN)
    terminated.set()
    sys.exit(EXIT_STATUS)
