"""Which releases may run in one cluster with this one, and what an operator must do about the others."""

from __future__ import annotations

import re
from typing import Final

from holdfast._version import PREVIOUS_RELEASE

OLDER_RELEASE_ADVICE: Final = (
    f"a rolling upgrade is possible only from {PREVIOUS_RELEASE} at its highest format level. Either stop all "
    "nodes, and start this release on their data directories; or first upgrade every node to "
    f"{PREVIOUS_RELEASE}, and remove format_level_max (docs/operations/upgrading.md)"
)


def is_before_previous_release(version: str) -> bool:
    """Return whether a node of `version` is too old to run beside a node of this release."""
    return _parse_release(version) < _parse_release(PREVIOUS_RELEASE)


def _parse_release(version: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"[0-9]+", version)))
