"""Remedies that both the nodes and the commands give to operators."""

from __future__ import annotations

from typing import Final

LOST_QUORUM_ADVICE: Final = (
    "If a majority of the data directories is lost for good, stop a surviving node, run `holdfast backup --data-dir DIR FILE` "
    "on its directory, and restore that file (docs/operations/backup-and-restore.md)"
)
