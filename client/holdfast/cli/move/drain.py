"""Waits until nobody holds a lock of a sealed store, and nobody can come back with one."""

from __future__ import annotations

import time
from typing import Final

from holdfast.cli.formatting import format_count
from holdfast.cli.move.moving_store import MovingStore
from holdfast.cli.move.stages import MoveRefused
from holdfast.cli.output import Progress
from holdfast.runtime.boot_clock import boot_seconds
from holdfast.runtime.durations import format_duration
from holdfast.stores.pauses import PAUSE_MS_MAX
from holdfast.table.portable import MoveState
from holdfast.wire import MS_PER_SECOND

POLL_SECONDS: Final = 0.1
PAUSE_SECONDS_MAX: Final = PAUSE_MS_MAX / MS_PER_SECOND + 1
"""How long past its deadline a drain waits for the pause after a failover."""
HOLDERS_ADVICE: Final = (
    "Let these holders finish, stop them, or end them with `holdfast force`. "
    "An elected leader never leaves by itself"
)


def drain(source: MovingStore, seal: MoveState, wait_seconds: float) -> bool:
    """Wait until the sealed `source` has no holder and no pause. Return whether there was anything to wait for.

    A listing alone does not prove that. It lacks the holds that a failover has lost until their holders put them back, and it takes
    an overdue lease for ended although its renewal is about to commit. Confirming the seal makes the store notice a failover and
    end those leases, so the store must be idle both before and after a confirmation.

    Raises:
        MoveRefused: Keys are still in use after `wait_seconds`, or the seal is gone.
    """
    deadline, progress = boot_seconds() + wait_seconds, Progress()
    has_waited = was_idle = False
    while True:
        if was_idle:
            source.change(seal, seal)
        pause, holds = source.call(lambda client: client.status()).pause, source.read_holds()
        lines = holds.describe()
        if pause is None and not lines:
            if was_idle:
                return has_waited
            was_idle = True
            continue
        has_waited, was_idle = True, False
        if pause is not None:
            lines.insert(0, f"holders may put their locks back for another {pause.remaining:.0f} s")
        if boot_seconds() >= deadline + (0 if pause is None else PAUSE_SECONDS_MAX):
            raise MoveRefused(
                f"{source.name} is still in use after {format_duration(wait_seconds)}:\n"
                + "".join(f"  {line}\n" for line in lines)
                + (
                    HOLDERS_ADVICE
                    if holds.locks
                    else "Wait for that to end, or give a longer --wait"
                )
            )
        others = f", and {format_count(len(lines) - 1, 'other')}" if len(lines) > 1 else ""
        progress.report(f"waiting: {lines[0]}{others}")
        time.sleep(POLL_SECONDS)
