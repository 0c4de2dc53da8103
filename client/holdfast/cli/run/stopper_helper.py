"""The helper process of `group_stopper.py`, which has the timelines.

It reads lines with the program's group, the lease's deadline and whether to skip the grace period, and writes one byte before it
signals the program. It has the program's environment. It must start quickly, and so imports neither asyncio
nor a third-party package.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import sys
from typing import Final

from holdfast.cli.run.descendants import Descendants
from holdfast.cli.run.process_group import read_proc_file
from holdfast.runtime.boot_clock import boot_seconds

WAKE_SECONDS: Final = 0.25
"""The time between two looks at the descendants, and at the clock: the timeout of `select` does not count a system suspend."""
_GRANT_VARIABLES: Final = (b"HOLDFAST_LOCK", b"HOLDFAST_TOKEN", b"HOLDFAST_DEADLINE")


class _Supervisor:
    """What `holdfast` has last said."""

    def __init__(self) -> None:
        self.is_alive = True
        self.group = 0
        self.deadline = 0.0
        self.skips_grace = False

    def listen(self, seconds: float | None) -> None:
        """Wait for up to `seconds` for news, and read all of it."""
        while select.select([0] if self.is_alive else [], [], [], seconds)[0]:
            seconds = 0
            if words := os.read(0, 65536).split():
                self.group, self.deadline = int(words[-3]), float(words[-2])
                self.skips_grace = words[-1] == b"1"
            else:
                self.is_alive = False


def main() -> None:
    """Watch the lease, and stop the program's descendants before it ends."""
    grace, warning = map(float, sys.argv[1:3])
    parent, session, *foreign_groups = map(int, sys.argv[3:])
    supervisor, descendants = _Supervisor(), Descendants(parent, session, foreign_groups)
    supervisor.listen(None)
    if not supervisor.group:
        return
    descendants.add_group(supervisor.group)
    terminated_at: float | None = None
    while True:
        if not supervisor.is_alive:
            descendants.recognize_orphans_by(_has_variables_of_grant)
            descendants.find()  # before a signal ends the parents that show the descent
            if supervisor.skips_grace or not descendants.groups:
                break
        now, warn_at = boot_seconds(), supervisor.deadline - warning
        if terminated_at is None and (not supervisor.is_alive or now >= warn_at):
            terminated_at = now
            _terminate(descendants)
        act_at = (
            warn_at if terminated_at is None else min(supervisor.deadline, terminated_at + grace)
        )
        if now >= act_at:
            break
        descendants.find()
        supervisor.listen(max(0.0, min(WAKE_SECONDS, act_at - boot_seconds())))
    descendants.send_signal(signal.SIGKILL)


def _terminate(descendants: Descendants) -> None:
    with contextlib.suppress(BrokenPipeError):  # the supervisor has died
        os.write(1, b"!")
    descendants.send_signal(signal.SIGTERM)
    descendants.send_signal(signal.SIGCONT)


def _has_variables_of_grant(pid: int) -> bool:
    """Return whether a process has inherited this grant's variables. That finds an orphan which is younger than the last look."""
    own = {name + b"=" + os.environb.get(name, b"") for name in _GRANT_VARIABLES}
    return own.issubset(read_proc_file(pid, "environ").split(b"\0"))
