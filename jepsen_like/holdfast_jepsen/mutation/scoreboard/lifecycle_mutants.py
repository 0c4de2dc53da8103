"""Deliberate bugs (mutants) that the scenarios of `sim.reach.lifecycle` must detect."""

from __future__ import annotations

from typing import Any, Final
from unittest import mock

from holdfast_coordinator.raft.membership.peers import PeerRegistry
from holdfast_jepsen.mutation.scoreboard.once_mutants import AttributeMutant

_on_peer_accepted = PeerRegistry.on_peer_accepted


def _accept_without_saving(registry: PeerRegistry, *handshake: Any) -> None:
    with mock.patch.object(registry, "_save"):
        _on_peer_accepted(registry, *handshake)


LIFECYCLE_MUTANTS: Final = (
    AttributeMutant("founder-votes-early", "a founder votes before it has met every other founder",
                    PeerRegistry, "may_vote", lambda registry, term: registry.is_self_admitted, "foundings"),
    AttributeMutant("founders-forgotten", "a founder does not store the directory ids of the others",
                    PeerRegistry, "on_peer_accepted", _accept_without_saving, "foundings"),
)  # fmt: skip
