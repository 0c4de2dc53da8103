"""Whether starting all nodes on this machine would found a new cluster. Checked before any of them runs.

Rule: only directories are read, and nothing is changed. The nodes themselves decide (raft/membership/peers.py): a directory that belongs to
a cluster ignores `--bootstrap`, and the others refuse a node whose directory was lost.
"""

from __future__ import annotations

import json
from pathlib import Path

from holdfast_coordinator.config import ClusterConfig
from holdfast_coordinator.raft.membership.peers import PEERS_NAME, is_founded


def is_new_cluster(config: ClusterConfig) -> bool:
    """Whether no node's data directory belongs to a cluster yet."""
    return not any(is_founded(node.data_dir) for node in config.nodes)


def find_startup_deadlock(config: ClusterConfig) -> str | None:
    """Why a start of all nodes would wait for ever: some directories wait to be admitted by a cluster, and none belongs to one."""
    directories = [node.data_dir for node in config.nodes]
    waiting = [each for each in directories if is_awaiting_admission(each)]
    if not waiting or any(is_founded(each) and each not in waiting for each in directories):
        return None
    return f"no node here belongs to a cluster. {format_bootstrap_advice(*waiting)}"


def is_awaiting_admission(directory: Path) -> bool:
    """Whether it was begun without `--bootstrap`, and no cluster has admitted it."""
    try:
        line = (directory / PEERS_NAME).read_bytes().rpartition(b" ")[0]
        found = json.loads(line)
        return not found["founding"] and not found["known"]
    except (KeyError, ValueError, OSError):
        return False  # it is not there, or the node itself says what is wrong with it


def format_bootstrap_advice(*directories: Path) -> str:
    """What to do about directories that wait although there is no cluster."""
    names = ", ".join(map(str, directories))
    return (
        f"Begun without --bootstrap, and waiting to be admitted: {names}. If this cluster never ran, stop all its nodes, remove "
        "these directories, and start again"
    )


def find_bootstrap_error(config: ClusterConfig, node: str) -> str | None:
    """Why `--bootstrap` may not begin a cluster here: its tokens would be those of incarnations before. None: it may, or it has no
    effect, because the directory is in use."""
    if config.incarnation == 0 or (config.node(node).data_dir / PEERS_NAME).exists():
        return None
    return (
        f"{config.file} says incarnation {config.incarnation}, which begins with a restore: holdfast restore FILE, or, if there is "
        "no backup, holdfast restore --without-backup"
    )
