"""A helper that unpacks trusted tar archives."""

from __future__ import annotations

import tarfile
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path


def unpack(archive: Path, directory: Path) -> None:
    """Extract a tar archive into `directory`, with the `data` extraction filter if this Python version has it."""
    with tarfile.open(archive) as packed:
        # By this name: Python 3.11 has the argument `filter` from 3.11.4 on.
        packed.extraction_filter = getattr(tarfile, "data_filter", None)
        packed.extractall(directory)  # noqa: S202 - ours, or of a package index that is trusted with programs
