"""Helpers that load tests/fixtures/formats, the frozen data that earlier versions wrote with tools/format_fixtures.py."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, Final

from kit.archives import unpack

FORMATS: Final = Path(__file__).parents[1] / "fixtures" / "formats"
LEVELS: Final = sorted(int(path.name.removeprefix("level-")) for path in FORMATS.glob("level-*"))
SECRET: Final = b"the secret of the kept frames"


def folder(level: int) -> Path:
    return FORMATS / f"level-{level}"


def read_json(level: int, name: str) -> Any:
    return json.loads((folder(level) / name).read_text())


def unpack_directories(level: int, path: Path) -> None:
    """Unpack the saved data directories of n1, n2 and n3 for a format level into `path`/data."""
    unpack(folder(level) / "cluster.tar.gz", path)
