"""Counting and rate-limited logging of rejected peer connections.

Reasons come from a small fixed set, which bounds the counter. A rejected node retries many times a second, so its
rejection is logged again only after an hour or after it has connected successfully.
"""

from __future__ import annotations

import logging
from collections import Counter
from typing import Final

from holdfast.protocol.cluster.releases import OLDER_RELEASE_ADVICE
from holdfast_coordinator.raft.transport import tls

LOG_REPEAT_SECONDS: Final = 3600.0
"""The interval at which a recurring rejection is logged again, so that it appears in recent logs."""

TLS_HANDSHAKE_ABORTED = "TLS broken off"
SECOND_PROCESS = "second process"
OLDER_RELEASE = "older release"

_TLS_CONFIG_ADVICE = "check `raft_tls` on both nodes"
_UNKNOWN_CA_ADVICE = (
    f"the peer's certificate is not signed by the CA of this node; {_TLS_CONFIG_ADVICE}"
)

ADVICE_BY_REASON: Final = {
    "wrong secret": "the peer has another cluster secret; configure the same secret on all nodes, or during a rotation "
    "finish each step on all nodes before the next",
    "another cluster": "the peer's cluster has a different name or incarnation (restore count); check its configuration",
    SECOND_PROCESS: "another process is still connected under this name. Unless the node has just restarted, stop the "
    "refused process, which may run on a cloned machine, and leave the connected one as it is",
    OLDER_RELEASE: OLDER_RELEASE_ADVICE,
    tls.NO_TLS: "the peer does not use TLS; set `raft_tls` on all nodes or on none",
    tls.UNEXPECTED_TLS: "the peer uses TLS and this node does not; set `raft_tls` on all nodes or on none",
    TLS_HANDSHAKE_ABORTED: (
        "the peer disconnected during the TLS handshake, perhaps because it has no `raft_tls`; read its log and"
        f" {_TLS_CONFIG_ADVICE}"
    ),
    tls.NO_CERTIFICATE: f"the peer presented no certificate; {_TLS_CONFIG_ADVICE}",
    tls.OWN_CERTIFICATE_REFUSED: f"the peer refuses the certificate of this node; {_TLS_CONFIG_ADVICE}",
    tls.ANOTHER_NODES_CERTIFICATE: "the peer's certificate has another name; its subjectAltName must hold DNS:<name of the node>",
    tls.TLS_FAILED: f"a TLS protocol error occurred; {_TLS_CONFIG_ADVICE}",
    "certificate of an unknown CA": _UNKNOWN_CA_ADVICE,
    "certificate expired": "the peer's certificate has expired; renew it, or correct this machine's clock",
    "certificate not yet valid": "the peer's certificate is not valid yet; check its dates and this machine's clock",
    "certificate refused": f"the peer's certificate failed verification; {_TLS_CONFIG_ADVICE}",
}
"""The operator advice for each rejection reason that is logged.

Other reasons are only counted: they are network noise, or membership rejections that are logged elsewhere.
"""

log = logging.getLogger("holdfast_coordinator.raft.rejections")


class RejectionLog:
    """The counter and rate-limited log of a node's rejected peer connections."""

    def __init__(self, node: str) -> None:
        self.counts: Counter[str] = Counter()
        self._node = node
        self._logged_at: dict[tuple[str, str], float] = {}
        """When each `(peer, reason)` was last logged; unidentified peers share one key, which bounds the size."""

    def record(self, reason: str, *, peer: str | None, at: str, detail: str, now: float) -> None:
        """Count a rejected connection, and log it with advice unless it was logged recently.

        `peer` is the dialed or claimed node name, `at` its address, and `now` a monotonic time in seconds.
        """
        self.counts[reason] += 1
        advice = ADVICE_BY_REASON.get(reason)
        before = self._logged_at.get((peer or "", reason))
        if advice is None or (before is not None and now - before < LOG_REPEAT_SECONDS):
            return
        self._logged_at[peer or "", reason] = now
        peer_label = f"{peer} ({at})" if peer else at
        detail_suffix = f" ({detail})" if detail else ""
        log.warning(
            "%s closed a connection with %s: %s%s; %s",
            self._node,
            peer_label,
            reason,
            detail_suffix,
            advice,
        )

    def reset_suppression(self, peer: str) -> None:
        """Reset log suppression for a peer that has connected, so that its next rejection is logged."""
        for key in [key for key in self._logged_at if key[0] == peer]:
            del self._logged_at[key]
