"""Clients of release 0.5.0 or later, which share a store with the current clients as they do during a rollout.

An older client is the live worker of that release's own harness, run from a checkout. That of 0.5.0 takes only exclusive locks.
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
NAME_PREFIX: Final = "old"
WORKLOADS: Final = {LOCK_TYPES: "several-keys", "many-keys": "many-keys", LONG_LIVED: "many-keys"}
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
            raise Unavailable(
                f"{checkout} lacks {package}; --beside needs a checkout of 0.5.0 or later"
            )
    roots = [str((checkout / package).parent) for package in PACKAGES]
    return os.environ | {"PYTHONPATH": os.pathsep.join(roots)}


def choose_workload(checkout: Path, workload: str) -> str:
    """Return the workload that the clients of `checkout` run beside current clients with `workload`."""
    has_lock_types = (checkout / "jepsen_like/holdfast_jepsen/workload/lock_types.py").exists()
    return workload if workload == LOCK_TYPES and has_lock_types else WORKLOADS[workload]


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
