"""Pytest configuration that makes the helper modules of the Raft tests importable."""

from __future__ import annotations

import sys
from pathlib import Path

for folder in (".", "core", "membership", "snapshot", "transport"):
    sys.path.insert(0, str(Path(__file__).parent / folder))
