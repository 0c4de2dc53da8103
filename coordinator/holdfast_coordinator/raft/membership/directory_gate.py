"""Checks whether a peer that knows the cluster secret also has the right data directory (`peers.py`).

Rule: a refusal is logged once, until the reason changes. An error of the disk stops the engine.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_coordinator.raft.membership.peers import (
    ACCEPTED,
    Introduction,
    PeerBook,
    Verdict,
    advice,
)

if TYPE_CHECKING:
    from collections.abc import Callable

log = logging.getLogger("holdfast_coordinator.raft.engine")
"""The engine's: operators may filter its lines by this name."""


class DirectoryGate:
    """See the module's docstring. `fail` stops the engine."""

    def __init__(self, book: PeerBook, fail: Callable[[Exception], None]) -> None:
        self._fail = fail
        self._book = book
        self._told: dict[tuple[str, str], str] = {}

    def introduce(self) -> Introduction:
        return self._book.introduce()

    def judge(self, peer: str, theirs: Introduction) -> Verdict:
        verdict = self._book.judge(peer, theirs)
        if verdict.code != ACCEPTED and self._is_news("judge", peer, verdict.code):
            log.warning("%s refuses %s: %s", self._book.node, peer, advice(peer, verdict.code))
        return verdict

    def met(self, peer: str, theirs: Introduction, verdict: Verdict) -> bool:
        try:
            self._book.met(peer, theirs, verdict)
        except EngineFailure as failure:
            self._fail(failure)
            return False
        self._told.pop(("judge", peer), None)
        self._told.pop(("refused", peer), None)
        return True

    def refused_by(self, peer: str, code: str) -> None:
        if self._is_news("refused", peer, code):
            log.error("%s refuses this node: %s", peer, advice(self._book.node, code))

    def _is_news(self, what: str, peer: str, code: str) -> bool:
        before, self._told[what, peer] = self._told.get((what, peer)), code
        return before != code
