"""Helpers that load tests/fixtures/formats, the frozen data that earlier versions wrote.

The files in `level-N` were written when that format level was added. Each subdirectory has the cluster and the backup of one
release at that level. It is named for the release's version or, before 0.2.0, for its commit.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, Final

from kit.archives import unpack

FORMATS: Final = Path(__file__).parents[1] / "fixtures" / "formats"
LEVELS: Final = sorted(int(path.name.removeprefix("level-")) for path in FORMATS.glob("level-*"))
RELEASES: Final = [
    (level, path.parent.name)
    for level in LEVELS
    for path in sorted(FORMATS.glob(f"level-{level}/*/cluster.json"))
]
"""The format level and the name of each release whose cluster is frozen."""
SECRET: Final = b"the secret of the kept frames"


def folder(level: int, release: str = "") -> Path:
    return FORMATS / f"level-{level}" / release


def read_json(level: int, name: str, release: str = "") -> Any:
    return json.loads((folder(level, release) / name).read_text())


def unpack_directories(level: int, path: Path, release: str = "") -> None:
    """Unpack the saved data directories of n1, n2 and n3 for a format level into `path`/data."""
    unpack(folder(level, release) / "cluster.tar.gz", path)
