"""The ways to use the client that meet every host and every event. Each has a blocking and an asynchronous program."""

from collections.abc import Callable
from dataclasses import dataclass

from . import async_programs, blocking_programs


@dataclass(frozen=True)
class Usage:
    """Two programs that wait for the shop's key and then work, and what they promise."""

    blocking: Callable
    asynchronous: Callable
    takes_lock: bool = True
    is_declared: bool = False
    """Whether the program decorates a function."""
    keeps_records: bool = False
    """Whether an interrupted job leaves its key in doubt."""
    has_on_lost: bool = False
    when_refused: object = "KeyHeld"
    """The handler's result, or the name of its error, if its `wait` runs out."""
    when_lost: object = "LockLost"
    """The same, if its lock is released by force while it works."""


USAGES = {
    "block": Usage(
        blocking_programs.waiting_with_block,
        async_programs.async_waiting_with_block,
        when_refused=False,
    ),
    "lock_object": Usage(blocking_programs.lock_object, async_programs.async_lock_object),
    "locked": Usage(
        blocking_programs.waiting_locked_function,
        async_programs.async_waiting_locked_function,
        is_declared=True,
    ),
    "acquire_lock": Usage(
        blocking_programs.waiting_acquire_lock,
        async_programs.async_waiting_acquire_lock,
        when_refused=False,
        when_lost=False,
    ),
    "once": Usage(
        blocking_programs.once_with_lock,
        async_programs.async_once_with_lock,
        is_declared=True,
        keeps_records=True,
    ),
    "payment": Usage(
        blocking_programs.payment_with_lock,
        async_programs.async_payment_with_lock,
        is_declared=True,
        keeps_records=True,
    ),
    "on_lost": Usage(
        blocking_programs.worker_with_on_lost,
        async_programs.async_worker_with_on_lost,
        has_on_lost=True,
    ),
    "observer": Usage(blocking_programs.observer, async_programs.async_observer, takes_lock=False),
}
