"""Clients of release 0.5.0, which share the SQL tables with the current clients as they do during a rollout.

An older client is the live worker of that release's own harness, run from a checkout. It takes only exclusive locks.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final

from holdfast_jepsen.live.net.network import Unavailable

if TYPE_CHECKING:
    from pathlib import Path

    from holdfast_jepsen.history import History

COUNT: Final = 2
NAME_PREFIX: Final = "old"
WORKLOADS: Final = {"lock-types": "several-keys", "many-keys": "many-keys"}
"""For each workload that may have older clients, the workload of 0.5.0 that takes exclusive locks on its keys."""
PACKAGES: Final = (
    "client/holdfast",
    "coordinator/holdfast_coordinator",
    "jepsen_like/holdfast_jepsen",
)


def build_environment(checkout: Path) -> dict[str, str]:
    """Return the environment in which Python imports the packages of `checkout`. Raise `Unavailable` if one is missing."""
    for package in PACKAGES:
        if not (checkout / package).is_dir():
            raise Unavailable(f"{checkout} lacks {package}; --beside needs a checkout of 0.5.0")
    roots = [str((checkout / package).parent) for package in PACKAGES]
    return os.environ | {"PYTHONPATH": os.pathsep.join(roots)}


def list_sessions(history: History) -> set[str]:
    """Return the sessions of the older clients."""
    return {each.session for each in history.operations if each.process.startswith(NAME_PREFIX)}


def forget_observed_groups(history: History) -> None:
    """Remove the holder from each refusal in which an older client saw a group of shared holds as one exclusive hold."""
    sessions_of_clients = {each.session for each in history.operations}
    for operation in history.operations:
        is_group = any(each.session not in sessions_of_clients for each in operation.holders)
        if is_group and operation.process.startswith(NAME_PREFIX):
            operation.holders = ()
