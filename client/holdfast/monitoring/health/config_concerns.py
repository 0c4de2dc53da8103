"""The health checks for settings of cluster.yml that are unsafe, ineffective, or waiting for a restart."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast.monitoring.health.finding import Finding
from holdfast.results.reports import view_of

if TYPE_CHECKING:
    from holdfast.monitoring.health.cluster_poll import ClusterPoll

_TEXTS_BY_KIND: Final = {
    "placeholder_secret": (
        "a cluster secret is a placeholder, which anybody can guess",
        "rotate it. Make a secret with `openssl rand -hex 32`. Then, on all nodes and with `holdfast reload` after each "
        "step: add it as secondary_secret_file, swap the two secrets, remove the placeholder. A secret from the "
        "environment needs a rolling restart instead of each reload (docs/operations/security.md)",
    ),
    "placeholder_token": (
        "a bearer token is a placeholder, which anybody can guess",
        "rotate it: add the digest from `holdfast credential new` and reload, give the caller the new token, then "
        "remove the old digest and reload",
    ),
    "literal_pattern": (
        "a wildcard or a variable is compared literally, so a right or a quota misses the intended keys",
        "write the plain beginning of the keys, such as payments/, then run: holdfast reload",
    ),
    "insecure": (
        "the nodes may serve other machines without a cluster secret or access rules",
        "unless everybody who can reach the nodes may do everything, set a secret and access, and remove insecure "
        "(docs/operations/security.md)",
    ),
    "plaintext_raft": (
        "the nodes replicate over the network without TLS",
        "set raft_tls, for which all nodes must stop, or `encrypted_by: network` if that is true (docs/operations/security.md)",
    ),
    "needs_restart": (
        "changed settings are not in force until a restart",
        "restart these nodes one at a time; a change to or from raft_tls needs all nodes stopped",
    ),
}
"""The finding and the advice for each kind of concern that a node reports about its cluster.yml."""
_UNKNOWN_KIND: Final = ("a setting needs attention", "run holdfast config check on these nodes")
"""The finding and the advice for a kind of concern that only a node of another release knows."""


def check_config_concerns(poll: ClusterPoll) -> list[Finding]:
    """Warn of the cluster.yml problems that nodes report. Nodes with the same problem in the same settings share one warning."""
    nodes_by_concern: dict[tuple[str, str], list[str]] = {}
    for report in poll.reports:
        for kind, settings in view_of(report).config.concerns.items():
            nodes_by_concern.setdefault((kind, ", ".join(settings)), []).append(report.node)
    return [
        Finding("cluster.yml", "warning", tuple(nodes), f"{seen}: {settings}", advice)
        for (kind, settings), nodes in nodes_by_concern.items()
        for seen, advice in [_TEXTS_BY_KIND.get(kind, _UNKNOWN_KIND)]
    ]
