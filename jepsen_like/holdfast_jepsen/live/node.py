"""A node with something around it replaced: `python -m holdfast_jepsen.live.node AROUND serve ...`, AROUND being a JSON object.

Rule: a port is replaced, or a guarantee taken away, and nothing else; the program is the one that anybody runs. A run that asks for
nothing of it starts `holdfast` itself.
"""

from __future__ import annotations

import contextlib
import json
import sys
from dataclasses import asdict, dataclass


@dataclass(frozen=True, slots=True)
class Around:
    """`clock`: (rate, CLOCK_BOOTTIME ahead, wall clock ahead), in seconds (live/clock.py). `has_power`: it can be taken away
    (live/power.py). `mutant`: which guarantee is (live/mutant.py)."""

    clock: tuple[float, float, float] | None = None
    has_power: bool = False
    mutant: str = ""

    def to_json(self) -> str:
        """For the command line of the process."""
        return json.dumps(asdict(self))


def serve(around: Around) -> None:
    """The process."""
    from holdfast.cli.app import command

    changed: contextlib.AbstractContextManager[object] = contextlib.nullcontext()
    if around.clock is not None:
        from holdfast_jepsen.live import clock

        clock.disturb(*around.clock)
    if around.has_power:
        from holdfast_coordinator.node import compaction
        from holdfast_coordinator.raft.storage import datadir
        from holdfast_jepsen.live import store_power
        from holdfast_jepsen.live.power import VolatileDisk

        vars(datadir)["OsDisk"] = VolatileDisk
        vars(compaction)["snapshot_subprocess_command"] = store_power.snapshot_subprocess_command
        store_power.log_store_syncs()
    if around.mutant:
        from holdfast_jepsen.live import mutant  # with half of the simulator behind it

        changed = mutant.changed(around.mutant)
    with changed:
        command(prog_name="holdfast")


if __name__ == "__main__":
    asked = Around(**json.loads(sys.argv[1]))
    sys.argv[1:] = sys.argv[2:]
    serve(asked)
