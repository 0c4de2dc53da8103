"""Clients of the previous release, which share a store with the current clients as they do during a rollout.

An older client is the live worker of that release's own harness, run from a checkout.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final

from holdfast_jepsen.live.net.network import Unavailable
from holdfast_jepsen.workload.lock_types import LOCK_TYPES
from holdfast_jepsen.workload.long_lived import LONG_LIVED

if TYPE_CHECKING:
    from pathlib import Path

    from holdfast_jepsen.history import History

COUNT: Final = 2
"""The number of older clients that `--beside` adds. They use the same keys as the current ones."""
NAME_PREFIX: Final = "old"
WORKLOADS: Final = (LOCK_TYPES, "many-keys", LONG_LIVED)
"""The workloads that may have older clients."""
PACKAGES: Final = (
    "client/holdfast",
    "coordinator/holdfast_coordinator",
    "jepsen_like/holdfast_jepsen",
)


def build_environment(checkout: Path) -> dict[str, str]:
    """Return the environment in which Python imports the packages of `checkout`. Raise `Unavailable` if one is missing."""
    for package in PACKAGES:
        if not (checkout / package).is_dir():
            raise Unavailable(
                f"{checkout} lacks {package}; --beside needs a checkout of the previous release"
            )
    roots = [str((checkout / package).parent) for package in PACKAGES]
    return os.environ | {"PYTHONPATH": os.pathsep.join(roots)}


def list_sessions(history: History) -> set[str]:
    """Return the sessions of the older clients."""
    return {each.session for each in history.operations if each.process.startswith(NAME_PREFIX)}
