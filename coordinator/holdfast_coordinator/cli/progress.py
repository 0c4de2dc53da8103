"""Progress lines on standard error for commands that copy or verify gigabytes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast.cli.output import print_notice
from holdfast.runtime.boot_clock import boot_seconds

if TYPE_CHECKING:
    from collections.abc import Callable

INTERVAL_SECONDS: Final = 3.0


def begin_step(
    action: str, clock: Callable[[], float] = boot_seconds
) -> Callable[[int, int], None]:
    """Print the start of a step, and return a callback that prints its percentage done every few seconds."""
    print_notice(action)
    printed_at = clock()

    def print_if_due(done: int, total: int) -> None:
        nonlocal printed_at
        if (now := clock()) - printed_at >= INTERVAL_SECONDS:
            printed_at = now
            print_notice(f"{action}: {100 * done // total} %")

    return print_if_due


class ByteProgress:
    """A callback that prints the bytes done, and the total if known, every few seconds. Short work prints nothing."""

    def __init__(self, action: str, clock: Callable[[], float] = boot_seconds) -> None:
        self._action = action
        self._clock = clock
        self._printed_at = clock()

    def __call__(self, done: int, total: int | None = None) -> None:
        """Print the progress if `INTERVAL_SECONDS` have passed since the last line."""
        if (now := self._clock()) - self._printed_at >= INTERVAL_SECONDS:
            self._printed_at = now
            of_total = "" if total is None else f" of {total >> 20:,}"
            print_notice(f"{self._action}: {done >> 20:,}{of_total} MiB")
