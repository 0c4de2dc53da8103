"""A helper that unpacks trusted tar archives."""

from __future__ import annotations

import tarfile
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path


def unpack(archive: Path, directory: Path) -> None:
    """Extract a tar archive into `directory`."""
    with tarfile.open(archive) as packed:
        packed.extractall(directory)  # noqa: S202 - ours, or of a package index that is trusted with programs
