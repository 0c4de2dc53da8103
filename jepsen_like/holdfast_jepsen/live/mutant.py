"""Nodes with a guarantee taken away: the control of the live half. A run on such nodes has to be invalid.

Mutants are those of the scoreboard that change a decision from outside; those that put another class in place of a part belong to
the simulator. The disk of a live node is another one than there, so what spoils it is here.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from holdfast_jepsen.live.power import VolatileFile
from holdfast_jepsen.mutation.scoreboard import mutants
from holdfast_jepsen.nemesis import live_schedule

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

BEFORE_SYNC = "answers-before-sync"
"""Its nodes need a power that can be taken away: no other fault shows it."""
OF_THE_MEMORY_DISK = "sync-does-nothing"
"""No real node has one: it would be as it is."""


def is_available(name: str, kinds: Iterable[str]) -> bool:
    """Whether it can be had in a real process, under these faults."""
    if name == BEFORE_SYNC:
        return any(kind in live_schedule.GROUPS["power"] for kind in kinds)
    mutant = mutants.BY_NAME.get(name)
    return (
        mutant is not None
        and name != OF_THE_MEMORY_DISK
        and mutant.variant().around is not contextlib.nullcontext
    )


def changed(name: str) -> contextlib.AbstractContextManager[None]:
    """For as long as the node runs."""
    return _syncs_late() if name == BEFORE_SYNC else mutants.BY_NAME[name].variant().around()


@contextlib.contextmanager
def _syncs_late() -> Iterator[None]:
    """A sync of the journal leaves the last write to the next one: what is answered is answered before it is safe."""
    sync = VolatileFile.sync

    def late(file: VolatileFile) -> None:
        last = file.writes[-1:] if file.name.endswith(".segment") else []
        del file.writes[len(file.writes) - len(last) :]
        sync(file)
        for write in last:
            file.write(*write)

    VolatileFile.sync = late  # type: ignore[method-assign,assignment]
    try:
        yield
    finally:
        VolatileFile.sync = sync  # type: ignore[method-assign]
