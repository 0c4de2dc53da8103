"""Deliberate bugs (mutants) that rely on a write of the journal before it has ended, or for entries that it has not stored."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from holdfast_coordinator.raft.core.kernel import Kernel
from holdfast_coordinator.raft.core.messages import Ack, Message, Vote
from holdfast_coordinator.raft.core.pysyncobj_adapter import Raft
from holdfast_coordinator.raft.storage.journal import Journal
from holdfast_jepsen.mutation.scoreboard.mutant import Edit, Mutant

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    Deliver = Callable[[str, Sequence[Message]], None]

_sync_and_send = Kernel.sync_and_send


def _send_early(kind: type[Message]) -> Callable[[Kernel, Deliver], None]:
    """Return a `sync_and_send` that sends the messages of one kind without waiting for any write."""

    def sync_and_send(kernel: Kernel, deliver: Deliver) -> None:
        queued = kernel._replica.outbox
        kernel._replica.outbox = [item for item in queued if not isinstance(item[1], kind)]
        for peer, message in queued:
            if isinstance(message, kind):
                deliver(peer, [message])
        _sync_and_send(kernel, deliver)

    return sync_and_send


_mutant = partial(Mutant, weakens="D5", scenario="slow-leaders")
WRITE_MUTANTS: Final = (
    _mutant("leader-counts-early", "a leader counts its own copy of an entry before it is durable",
            (Raft, "_is_durable_on_quorum", lambda raft, index: True)),
    _mutant("answers-before-sync", "a follower acknowledges entries before they are durable",
            (Kernel, "sync_and_send", _send_early(Ack))),
    _mutant("votes-early", "a vote is sent before it is durable",
            (Kernel, "sync_and_send", _send_early(Vote))),
    _mutant("stale-write-counts", "a write counts for the entries that replaced its own while it was in flight",
            (Journal, "_limit_durable_index", Edit("min(write.last_index, index)", "write.last_index"))),
)  # fmt: skip
