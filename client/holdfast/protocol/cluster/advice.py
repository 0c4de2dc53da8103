"""Remedies that both the nodes and the commands give to operators."""

from __future__ import annotations

from typing import Final

LOST_QUORUM_ADVICE: Final = (
    "If a majority of the data directories is lost for good, stop a surviving node, run `holdfast backup --data-dir DIR FILE` "
    "on its directory, and restore that file (docs/operations/backup-and-restore.md)"
)


def advise_on_unreachable_learner(node: str) -> str:
    """Return the remedy for a node that was added, but has no Raft connection to the leader."""
    return (
        f"if the address is wrong, run `holdfast members remove {node}` and add it again. Otherwise start {node}, and check "
        "the firewall and its log"
    )


def advise_on_wrong_http_address(node: str) -> str:
    """Return the remedy for a member that does not answer at the HTTP address that clients are given."""
    return f"if the address is wrong, run `holdfast members remove {node}` and add it again. Otherwise check the firewall"
