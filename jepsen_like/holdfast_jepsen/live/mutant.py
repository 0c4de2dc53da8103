"""Deliberate bugs (mutants) for real node processes. They are a negative control: a live run with one must be judged invalid.

The mutants of `mutation.scoreboard` work here if they patch an attribute; those that substitute a class work only in the
simulator. A live node has a different disk adapter than a simulated one, so its disk mutant is defined here. For example:

    holdfast-jepsen live --nemesis pause-client,crash-client --time 25 --seed 12 --workload short-leases --mutant fast-time
    holdfast-jepsen live --nemesis power-all --time 20 --seed 4 --mutant answers-before-sync
    holdfast-jepsen live --nemesis wipe --mutant lost-disk-votes
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING
from unittest import mock

from holdfast_jepsen.live.disks.power import VolatileFile
from holdfast_jepsen.mutation.scoreboard import mutants
from holdfast_jepsen.nemesis import live_schedule

if TYPE_CHECKING:
    from collections.abc import Iterable

EARLY_RESPONSE_MUTANT = "answers-before-sync"
"""The mutant that responds before its journal is durable. Only power faults expose it."""
MEMORY_DISK_MUTANT = "sync-does-nothing"
"""The mutant that patches the simulator's in-memory disk, and so has no effect on a real node."""


def is_available(name: str, kinds: Iterable[str]) -> bool:
    """Return whether the named mutant can run in a real node under the given fault kinds."""
    if name == EARLY_RESPONSE_MUTANT:
        return any(kind in live_schedule.GROUPS["power"] for kind in kinds)
    mutant = mutants.BY_NAME.get(name)
    return (
        mutant is not None
        and name != MEMORY_DISK_MUTANT
        and mutant.run_options().around is not contextlib.nullcontext
    )


def apply_mutant(name: str) -> contextlib.AbstractContextManager[object]:
    """Return a context manager that applies the named mutant to the current node process."""
    if name != EARLY_RESPONSE_MUTANT:
        return mutants.BY_NAME[name].run_options().around()
    sync = VolatileFile.sync

    def sync_late(file: VolatileFile) -> None:
        """Defer a journal's last write to the next sync, so that the node responds before the write is durable."""
        last = file.writes[-1:] if file.name.endswith(".segment") else []
        del file.writes[len(file.writes) - len(last) :]
        sync(file)
        for write in last:
            file.write(*write)

    return mock.patch.object(VolatileFile, "sync", sync_late)
