"""Faults of a server's in-memory disk: failed calls, a full disk, lost unsynced writes, and corruption at rest.

An injected error counts as having happened only once a disk call has raised it. Files are corrupted while the node is down.
A node that meets a disk error or corruption must stop itself with an error message, and the nemesis restarts it. Only a damaged
snapshot or record store is repaired instead.
"""

from __future__ import annotations

import errno
import os
from typing import TYPE_CHECKING

from holdfast_jepsen.doubles.memory_disk import SUBDIRECTORIES, MemoryDisk, Write

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_jepsen.doubles.memory_disk import DiskOperation, Effect
    from holdfast_jepsen.rng import Rng

WRITES = ("write", "reserve", "create")
SYNCS = ("sync", "sync directory")
STEPS = (*WRITES, *SYNCS, "rename", "remove")


class DiskFault:
    """A fault that makes disk calls of the given kinds raise `OSError`.

    Args:
        calls: The kinds of disk operation that fail.
        error_number: The errno to raise.
        once: Whether only one call fails. Otherwise all fail until the fault is removed.
        on_fire: Called just before the first failure.
        successes_first: The number of matching calls that succeed first.
    """

    def __init__(
        self,
        calls: tuple[str, ...],
        error_number: int,
        *,
        once: bool,
        on_fire: Callable[[], None],
        successes_first: int = 0,
    ) -> None:
        self._calls = calls
        self._successes_left = successes_first
        self._error_number = error_number
        self._once = once
        self._on_fire = on_fire
        self._has_fired = False

    def before(self, step: DiskOperation) -> None:
        """Raise `OSError` if the fault applies to this disk operation, which is about to run."""
        if step.call not in self._calls or (self._once and self._has_fired):
            return
        if self._successes_left:
            self._successes_left -= 1
            return
        if not self._has_fired:
            self._has_fired = True
            self._on_fire()
        raise OSError(self._error_number, os.strerror(self._error_number))


class CrashAt(DiskFault):
    """A fault that crashes a node while it works on certain files, such as those of its RocksDB store.

    The fault waits for the first disk operation of kind `call` on a name with `prefix`. Starting with that one, it lets `steps`
    operations succeed, and calls `die` before the next.
    """

    def __init__(self, call: str, prefix: str, steps: int, die: Callable[[], None]) -> None:
        super().__init__(STEPS, errno.EIO, once=True, on_fire=die, successes_first=steps)
        self._first_call, self._prefix = call, prefix
        self._has_begun = False

    def before(self, step: DiskOperation) -> None:
        """Crash the node before this disk operation if it is due. Counting starts at the first matching operation."""
        self._has_begun |= step.call == self._first_call and step.name.startswith(self._prefix)
        if self._has_begun:
            super().before(step)


def crash_before_operation(step: int, die: Callable[[], None]) -> DiskFault:
    """Return a fault that calls `die` before the `step`-th disk operation from now. `die` must raise `Crashed`."""
    return DiskFault(STEPS, errno.EIO, once=True, on_fire=die, successes_first=step - 1)


def survivors(unsynced: list[Effect], rng: Rng) -> list[Effect]:
    """Return a random subset of the unsynced disk changes, as those that survive a power loss.

    Either each change is kept or lost on its own, or all changes to one file are. Some surviving writes are cut short.
    """
    keep = rng.choice((0.0, 0.5, 0.9))
    spared: dict[int, bool] = {}
    by_file = rng.chance(0.3)
    surviving: list[Effect] = []
    for effect in unsynced:
        inode = getattr(effect, "inode", 0)
        if by_file and not spared.setdefault(inode, rng.chance(0.5)):
            continue
        if not by_file and not rng.chance(keep):
            continue
        if isinstance(effect, Write) and len(effect.data) > 1 and rng.chance(0.2):
            cut = 1 + rng.below(len(effect.data) - 1)
            effect = Write(effect.inode, effect.offset, effect.data[:cut])  # noqa: PLW2901 - torn
        surviving.append(effect)
    return surviving


def corrupt_random_file(disk: MemoryDisk, rng: Rng, *, truncate: bool) -> str:
    """Flip one bit of a random file, or truncate it. Return the file and offset as text, or "" if all files are empty."""
    files = [
        (path, name)
        for root in sorted(disk._seen.names)
        if root.parent != SUBDIRECTORIES
        for path, name in disk.list_tree(root)
        if disk.file_contents(path, name)
    ]
    if not files:
        return ""
    path, name = rng.choice(files)
    data = bytearray(disk.file_contents(path, name))
    at = rng.below(len(data))
    if truncate:
        del data[at:]
    else:
        data[at] ^= 1 << rng.below(8)
    disk.corrupt_file(path, name, bytes(data))
    return f"{name} at {at}"
