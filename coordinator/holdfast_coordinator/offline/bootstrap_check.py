"""Checks data directories before start-up to find out whether a new cluster can be bootstrapped.

The checks only read. The nodes enforce the rules (`raft/membership`): a directory that belongs to a cluster ignores
`--bootstrap`, and peers reject a node that lost its directory.
"""

from __future__ import annotations

import json
from pathlib import Path

from holdfast_coordinator.config import ClusterConfig
from holdfast_coordinator.raft.membership.peers import PEERS_FILE_NAME, is_bootstrapped


def is_new_cluster(config: ClusterConfig) -> bool:
    """Return whether no node's data directory belongs to a cluster yet."""
    return not any(is_bootstrapped(node.data_dir) for node in config.nodes)


def find_missing_bootstrap_error(config: ClusterConfig) -> str | None:
    """Return an error message if nodes would wait to be admitted, but no cluster exists to admit them, or None."""
    directories = [node.data_dir for node in config.nodes]
    if config.incarnation > 0:
        unrestored = [each for each in directories if _is_new_or_waiting(each)]
        if any(is_bootstrapped(each) and each not in unrestored for each in directories):
            return None
        return _format_restore_advice(config, *unrestored) if unrestored else None
    waiting = [each for each in directories if is_waiting_to_be_admitted(each)]
    if not waiting or any(is_bootstrapped(each) and each not in waiting for each in directories):
        return None
    return f"no node here belongs to a cluster. {format_bootstrap_advice(*waiting)}"


def is_waiting_to_be_admitted(directory: Path) -> bool:
    """Return whether a data directory was created without `--bootstrap` and has not joined a cluster."""
    try:
        line = (directory / PEERS_FILE_NAME).read_bytes().rpartition(b" ")[0]
        found = json.loads(line)
        return not found["founding"] and not found["known"]
    except KeyError, ValueError, OSError:
        return False  # the file is missing, or the node will report the problem itself


def format_bootstrap_advice(*directories: Path) -> str:
    """Return recovery instructions for data directories mistakenly created without `--bootstrap`."""
    names = ", ".join(map(str, directories))
    return (
        f"These data directories were created without --bootstrap and are waiting to be admitted: {names}. If this "
        "cluster never ran, stop all its nodes, remove these directories, and start again"
    )


def explain_ignored_bootstrap(config: ClusterConfig, node: str) -> str | None:
    """Return why a node must wait to be admitted although it was started with `--bootstrap`, or None.

    Only a restore creates a cluster of a later incarnation. One created by the flag would reissue fencing tokens, and could run
    beside the restored cluster.
    """
    directory = config.node(node).data_dir
    if config.incarnation == 0:
        return format_bootstrap_advice(directory) if is_waiting_to_be_admitted(directory) else None
    if not _is_new_or_waiting(directory):
        return None
    return (
        f"{node} waits to be admitted by the restored cluster: run holdfast members add {node} for a new node, or holdfast "
        f"replace-node {node} for a lost disk. If that cluster does not exist yet: {_format_restore_advice(config, directory)}"
    )


def _is_new_or_waiting(directory: Path) -> bool:
    return not (directory / PEERS_FILE_NAME).exists() or is_waiting_to_be_admitted(directory)


def _format_restore_advice(config: ClusterConfig, *directories: Path) -> str:
    names = ", ".join(map(str, directories))
    return (
        f"{config.file} sets incarnation {config.incarnation}, which requires a restore instead of --bootstrap. Stop the nodes, "
        f"empty {names}, and run holdfast restore FILE or, if there is no backup, holdfast restore --without-backup"
    )
