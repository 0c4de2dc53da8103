"""Finds the memory limits of this process's control groups (cgroup v1 and v2), and measures their usage.

Kubernetes on cgroup v2 kills every process of a container that reaches its limit. So the node measures the container while its
snapshot subprocess runs, and kills the subprocess first. An rlimit cannot do that: it counts address space instead of resident
memory, and ignores what the node itself uses.

The subprocess begins as a fork, which shares the node's pages until either process writes to them. If no limit is set, it may use
8 GiB of address space.
"""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterator

OWN_PROC_DIRECTORY: Final = Path("/proc/self")

RESERVE_BYTES_MIN: Final = 32 << 20
RESERVE_BYTES_MAX: Final = 256 << 20
RESERVE_DIVISOR: Final = 16

_UNLIMITED_FROM: Final = 1 << 60
"""cgroup v1 reports the absence of a limit as a number near 2**63."""

_LIMIT_FILES: Final = {"cgroup": "memory.limit_in_bytes", "cgroup2": "memory.max"}
_UNRECLAIMABLE_FIELDS: Final = {
    "cgroup": ("total_rss", "total_shmem"),
    "cgroup2": ("anon", "shmem", "sock", "kernel_stack", "pagetables", "slab_unreclaimable"),
}
"""The fields of `memory.stat` that the kernel cannot drop. The total usage would include the page cache, which fills any limit."""


@dataclass(frozen=True, slots=True)
class MemoryLimit:
    """The memory limit of one control group, which covers all processes in and below it."""

    directory: Path
    file_system: str
    bytes_max: int

    @property
    def reserve_bytes(self) -> int:
        """The memory to keep free, for the page cache and for growth between two measurements."""
        return min(max(self.bytes_max // RESERVE_DIVISOR, RESERVE_BYTES_MIN), RESERVE_BYTES_MAX)

    def measure_headroom(self) -> int:
        """Return by how many bytes the group may grow before it reaches the reserve, or raise `OSError`."""
        lines = (self.directory / "memory.stat").read_text().splitlines()
        fields = dict(line.split(maxsplit=1) for line in lines)
        used = sum(int(fields.get(name, 0)) for name in _UNRECLAIMABLE_FIELDS[self.file_system])
        return self.bytes_max - self.reserve_bytes - used


def find_memory_limits(proc: Path = OWN_PROC_DIRECTORY) -> list[MemoryLimit]:
    """Return the measurable limits of a process's control group and its ancestors; none on a system without control groups.

    Args:
        proc: The process's directory in /proc.
    """
    try:
        groups = list(_list_memory_groups(proc))
    except OSError:
        return []
    return [limit for group in groups if (limit := _read_limit(*group)) is not None]


def prefer_as_oom_victim() -> None:
    """Make this process the first that Linux kills when memory runs out."""
    with suppress(OSError):  # Linux only
        (OWN_PROC_DIRECTORY / "oom_score_adj").write_bytes(b"1000")


def _list_memory_groups(proc: Path) -> Iterator[tuple[Path, str]]:
    """Yield the directory and file system type of the process's memory group, and of each ancestor that is mounted."""
    paths: dict[str, PurePosixPath] = {}
    for line in (proc / "cgroup").read_text(errors="surrogateescape").splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers:
            paths["cgroup2"] = PurePosixPath(path)
        elif "memory" in controllers.split(","):
            paths["cgroup"] = PurePosixPath(path)
    for line in (proc / "mountinfo").read_text(errors="surrogateescape").split("\n"):
        mount, _, source = line.partition(" - ")
        file_system, *_, options = source.split(" ") if source else ("", "")
        if file_system not in paths:
            continue
        if file_system == "cgroup" and "memory" not in options.split(","):
            continue
        # A container without a cgroup namespace sees the host's path, and has only its own subtree mounted.
        root, mount_point = map(_unescape, mount.split(" ")[3:5])
        if paths[file_system].is_relative_to(root):
            below = paths[file_system].relative_to(root)
            for group in (below, *below.parents):
                yield Path(mount_point, group), file_system


def _read_limit(directory: Path, file_system: str) -> MemoryLimit | None:
    try:
        text = (directory / _LIMIT_FILES[file_system]).read_text().strip()
        if not text.isdigit() or int(text) >= _UNLIMITED_FROM:
            return None
        limit = MemoryLimit(directory, file_system, int(text))
        limit.measure_headroom()
    except OSError:
        return None  # the root group, or a group without the memory controller
    return limit


def _unescape(field: str) -> str:
    return re.sub(r"\\([0-7]{3})", lambda found: chr(int(found[1], 8)), field)
