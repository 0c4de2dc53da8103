"""Release of locks when the process receives SIGTERM.

An existing signal handler is never replaced. Only the default action becomes `SystemExit` in the main thread, so `with`
blocks unwind and `asyncio.run` cancels its tasks. No lock is released while its block still runs.
"""

from __future__ import annotations

import signal
import sys
import threading
from typing import TYPE_CHECKING, Final, NoReturn

from holdfast.runtime.signals import has_left_signal_handler

if TYPE_CHECKING:
    from types import FrameType

SIGTERM_EXIT_STATUS: Final = 128 + signal.SIGTERM
"""The exit status that a shell reports for a process killed by SIGTERM."""


terminated: Final = threading.Event()
"""An event that is set once `release_on_sigterm` has turned a SIGTERM into an exit."""


def is_work_failure(error: BaseException | None) -> bool:
    """Return whether leaving a block with `error` means that its work failed.

    `sys.exit(0)` reports success, unless a signal handler called it.
    """
    if not isinstance(error, SystemExit) or error.code not in (0, None):
        return error is not None
    return has_left_signal_handler(error)


def release_on_sigterm() -> bool:
    """Turn SIGTERM into a normal exit with status 143, so that locks are released instead of expiring.

    SIGTERM raises `SystemExit` in the main thread, whose open blocks end as failed holds. Other threads are not interrupted.

    Call it once in the main thread, before the work starts. As at any exit, Python waits for non-daemon threads. After
    SIGKILL or a crash, locks still expire with their TTL.

    Returns:
        True if the handler was installed. False if SIGTERM is ignored or has a handler, as under uvicorn, gunicorn or
        Celery.

    Raises:
        ValueError: The caller is not the main thread.
    """
    if signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL:
        return False
    signal.signal(signal.SIGTERM, _exit_on_signal)
    return True


def _exit_on_signal(number: int, frame: FrameType | None) -> NoReturn:
    # A second signal during the unwinding must not interrupt the releasing; the sender has SIGKILL if that takes too long.
    signal.signal(number, signal.SIG_IGN)
    terminated.set()
    sys.exit(SIGTERM_EXIT_STATUS)
