"""The handshake check that an authenticated peer has the expected data directory."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_coordinator.raft.membership.peers import (
    ACCEPTED,
    Introduction,
    PeerBook,
    Verdict,
    explain_refusal,
)

if TYPE_CHECKING:
    from collections.abc import Callable

log = logging.getLogger("holdfast_coordinator.raft.engine")
"""The engine's logger, whose name operators may filter on."""


class DirectoryGate:
    """Handshake check that accepts or refuses a peer by its data directory id.

    A refusal is logged once until its reason changes. A disk error stops the engine through `fail`.
    """

    def __init__(self, registry: PeerBook, fail: Callable[[Exception], None]) -> None:
        self._fail = fail
        self._registry = registry
        self._logged_refusals: dict[tuple[str, str], str] = {}

    def introduce(self) -> Introduction:
        """Return this node's identity for the handshake."""
        return self._registry.introduce()

    def judge(self, peer: str, theirs: Introduction) -> Verdict:
        """Decide whether to accept a peer's identity, and log a new refusal."""
        verdict = self._registry.judge(peer, theirs)
        if verdict.code != ACCEPTED and self._is_new_refusal("judge", peer, verdict.code):
            log.warning(
                "%s refuses %s: %s", self._registry.node, peer, explain_refusal(peer, verdict.code)
            )
        return verdict

    def met(self, peer: str, theirs: Introduction, verdict: Verdict) -> bool:
        """Record a mutually accepted handshake; return False if it cannot be saved to disk."""
        try:
            self._registry.met(peer, theirs, verdict)
        except EngineFailure as failure:
            self._fail(failure)
            return False
        self._logged_refusals.pop(("judge", peer), None)
        self._logged_refusals.pop(("refused", peer), None)
        return True

    def refused_by(self, peer: str, code: str) -> None:
        """Log that a peer refused this node, unless the same reason was already logged."""
        if self._is_new_refusal("refused", peer, code):
            log.error("%s refuses this node: %s", peer, explain_refusal(self._registry.node, code))

    def _is_new_refusal(self, direction: str, peer: str, code: str) -> bool:
        before, self._logged_refusals[direction, peer] = (
            self._logged_refusals.get((direction, peer)),
            code,
        )
        return before != code
