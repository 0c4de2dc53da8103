"""The handshake check that an authenticated peer has the expected data directory."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_coordinator.raft.membership.peers import (
    ACCEPTED,
    DIRECTORY_MISMATCH,
    JOINING,
    LIMITS_MISMATCH,
    NEW_DIRECTORY,
    ROLLED_BACK,
    HandshakeIdentity,
    HandshakeVerdict,
    PeerRegistry,
    explain_refusal,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_coordinator.raft.membership.limits_agreement import LimitsAgreement

log = logging.getLogger("holdfast_coordinator.raft.engine")
"""The engine's logger, whose name operators may filter on."""


class DirectoryIdPeerPolicy:
    """Handshake check that accepts or refuses a peer by its data directory id.

    A refusal is logged once until its reason changes. A disk error stops the engine through `fail`.
    """

    def __init__(
        self,
        registry: PeerRegistry,
        fail: Callable[[Exception], None],
        limits: LimitsAgreement | None = None,
    ) -> None:
        self._limits = limits
        self._fail = fail
        self._registry = registry
        self._logged_refusals: dict[tuple[str, str], str] = {}

    def build_introduction(self) -> HandshakeIdentity:
        """Return this node's identity for the handshake."""
        return self._registry.build_introduction()

    def check_peer(self, peer: str, theirs: HandshakeIdentity) -> HandshakeVerdict:
        """Decide whether to accept a peer's identity, and log a new refusal."""
        verdict = self._registry.check_peer(peer, theirs)
        limits = self._limits
        if verdict.code == LIMITS_MISMATCH and limits and limits.on_other_digest(theirs):
            return verdict  # the next handshake presents the peer's digest
        is_unregistered = verdict.code in (NEW_DIRECTORY, DIRECTORY_MISMATCH)
        if is_unregistered and self._registry.is_being_admitted(peer, theirs):
            verdict = HandshakeVerdict(JOINING)
        if self._registry.has_lost_entries(peer, theirs.directory.hex()):
            self._log_own_refusal(peer, ROLLED_BACK)
        elif verdict.code != ACCEPTED:
            self._log_own_refusal(peer, verdict.code)
        return verdict

    def on_peer_accepted(
        self, peer: str, theirs: HandshakeIdentity, verdict: HandshakeVerdict
    ) -> bool:
        """Record a mutually accepted handshake; return False if it cannot be saved to disk."""
        try:
            self._registry.on_peer_accepted(peer, theirs, verdict)
        except EngineFailure as failure:
            self._fail(failure)
            return False
        self._logged_refusals.pop(("judge", peer), None)
        self._logged_refusals.pop(("refused", peer), None)
        return True

    def on_refused_by_peer(self, peer: str, code: str) -> None:
        """Log that a peer refused this node, unless the same reason was already logged."""
        if code == ROLLED_BACK:  # the peer's verdict on itself
            self._log_own_refusal(peer, code)
        elif self._record_refusal_if_new("refused", peer, code):
            level = logging.INFO if self._is_expected(code) else logging.ERROR
            advice = explain_refusal(self._registry.node, code)
            log.log(level, "%s refuses this node: %s", peer, advice)

    def _log_own_refusal(self, peer: str, code: str) -> None:
        if self._record_refusal_if_new("judge", peer, code):
            level = logging.INFO if self._is_expected(code) else logging.WARNING
            node = self._registry.node
            log.log(level, "%s refuses %s: %s", node, peer, explain_refusal(peer, code))

    def _is_expected(self, code: str) -> bool:
        """Return whether a peer handshake that failed with `code` is expected, because a node is joining or bootstrapping."""
        registry = self._registry
        is_founding = registry.founding and registry.is_founded_by_command
        is_new = is_founding or registry.is_without_cluster
        return code == JOINING or (code == NEW_DIRECTORY and is_new)

    def _record_refusal_if_new(self, direction: str, peer: str, code: str) -> bool:
        before, self._logged_refusals[direction, peer] = (
            self._logged_refusals.get((direction, peer)),
            code,
        )
        return before != code
