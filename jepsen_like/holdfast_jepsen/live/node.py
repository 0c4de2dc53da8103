"""Starts a node with a skewed clock, a volatile disk or a mutant: `python -m holdfast_jepsen.live.node OVERRIDES serve ...`.

OVERRIDES is a JSON object. Apart from those patches, the process is the ordinary `holdfast` command, which a run without
overrides starts directly.
"""

from __future__ import annotations

import contextlib
import json
import sys
from dataclasses import asdict, dataclass


@dataclass(frozen=True, slots=True)
class NodeOverrides:
    """The patches that the harness applies to a node process at startup.

    Attributes:
        clock: (rate, CLOCK_BOOTTIME offset, wall clock offset), with offsets in seconds; see live/clock.py.
        has_power: Whether SIGKILL loses unsynced writes like a power cut; see live/disks/power.py.
        mutant: The name of a mutant to apply; see live/mutant.py.
    """

    clock: tuple[float, float, float] | None = None
    has_power: bool = False
    mutant: str = ""

    def to_json(self) -> str:
        """Return the overrides as the JSON argument of the node process."""
        return json.dumps(asdict(self))


def serve(overrides: NodeOverrides) -> None:
    """Apply the overrides, such as a skewed clock, to the current process, and run the `holdfast` command line in it."""
    from holdfast.cli.app import command

    changed: contextlib.AbstractContextManager[object] = contextlib.nullcontext()
    if overrides.clock is not None:
        from holdfast_jepsen.live import clock

        clock.skew_process_clocks(*overrides.clock)
    if overrides.has_power:
        from holdfast_coordinator.node import compaction
        from holdfast_coordinator.raft.storage import datadir
        from holdfast_jepsen.live.disks import store_power
        from holdfast_jepsen.live.disks.power import VolatileDisk

        vars(datadir)["OsDisk"] = VolatileDisk
        vars(compaction)["snapshot_subprocess_command"] = store_power.snapshot_subprocess_command
        store_power.log_store_syncs()
    if overrides.mutant:
        from holdfast_jepsen.live import mutant  # imported late: it loads much of the simulator

        changed = mutant.apply_mutant(overrides.mutant)
    with changed:
        command(prog_name="holdfast")


if __name__ == "__main__":
    overrides = NodeOverrides(**json.loads(sys.argv[1]))
    sys.argv[1:] = sys.argv[2:]
    serve(overrides)
