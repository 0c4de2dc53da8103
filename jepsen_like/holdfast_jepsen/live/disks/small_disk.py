"""A small tmpfs for one node's data directory, which the `disk-full` fault fills. Mounting it needs root."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final

from holdfast_jepsen.live.processes import run_command

if TYPE_CHECKING:
    from pathlib import Path

DISK_MIB: Final = 48
"""The disk's size: enough for snapshots and several 4 MiB journal preallocations, and quick to fill."""
BALLAST_CHUNK: Final = bytes(1 << 20)


def unsupported_faults() -> dict[str, str]:
    """Return `disk-full` with the reason if this process cannot mount a tmpfs, otherwise an empty mapping."""
    return {} if os.geteuid() == 0 else {"disk-full": "a disk that can be filled takes root"}


class SmallDisk:
    """A tmpfs of `DISK_MIB` MiB that is mounted on a directory during an `async with` block."""

    def __init__(self, where: Path) -> None:
        self.mount_point = where

    async def __aenter__(self) -> SmallDisk:
        self.mount_point.mkdir(parents=True, exist_ok=True)
        options = f"size={DISK_MIB}m,mode=700"
        run_command("mount", "-t", "tmpfs", "-o", options, "tmpfs", str(self.mount_point))
        return self

    async def __aexit__(self, *_: object) -> None:
        run_command("umount", "--lazy", str(self.mount_point))

    @property
    def is_full(self) -> bool:
        """Return whether the disk has been filled and not freed since."""
        return (self.mount_point / "ballast").exists()

    def fill(self) -> None:
        """Use up all free space on the disk with a ballast file."""
        with (self.mount_point / "ballast").open("ab", buffering=0) as ballast:
            try:
                while ballast.write(BALLAST_CHUNK) == len(BALLAST_CHUNK):
                    pass
            except OSError:
                return  # the disk is full, as intended

    def free_space(self) -> None:
        """Free the disk's space by deleting the ballast file."""
        (self.mount_point / "ballast").unlink(missing_ok=True)
