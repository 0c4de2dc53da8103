"""The named mutants that simulated runs must kill. Each removes one correction to pysyncobj or one guarantee from the product.

A mutant patches a single decision for the duration of a run. D numbers are the pysyncobj deviations of docs/internals/engine.md,
and G numbers are the guarantees of ARCHITECTURE.md. Mutants that seeds do not expose are in `unit_tested_mutants`.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from holdfast.locks.sessions.lease_keeper import LeaseKeeper
from holdfast.stores.connection.failures import RetryState
from holdfast.table import table
from holdfast.table.entities import Closure
from holdfast.table.event_log import EventLog
from holdfast.table.machine import Machine
from holdfast.table.rules import holder_rules, lock_rules
from holdfast.table.state import OriginDeduplicator
from holdfast_coordinator.node.peer_levels import FormatLevelTracker
from holdfast_coordinator.raft.core import message_filter
from holdfast_coordinator.raft.core.election import Election
from holdfast_coordinator.raft.membership.peers import HandshakeVerdict, PeerRegistry
from holdfast_coordinator.raft.storage import recovery
from holdfast_coordinator.raft.storage.journal_files import JournalFiles
from holdfast_coordinator.raft.transport import frames
from holdfast_jepsen.doubles.memory_disk import MemoryFile
from holdfast_jepsen.mutation.scoreboard import repair_mutants, store_mutants, table_mutants
from holdfast_jepsen.mutation.scoreboard.client_mutants import CLIENT_MUTANTS
from holdfast_jepsen.mutation.scoreboard.duplicate_mutants import DUPLICATE_MUTANTS
from holdfast_jepsen.mutation.scoreboard.http_mutants import HTTP_MUTANTS
from holdfast_jepsen.mutation.scoreboard.lookup_mutants import LOOKUP_MUTANTS
from holdfast_jepsen.mutation.scoreboard.member_mutants import MEMBERSHIP_MUTANTS
from holdfast_jepsen.mutation.scoreboard.mutant import Edit, Mutant
from holdfast_jepsen.mutation.scoreboard.once_mutants import ONCE_MUTANTS
from holdfast_jepsen.mutation.scoreboard.outage_mutants import OUTAGE_MUTANTS
from holdfast_jepsen.mutation.scoreboard.payment_mutants import PAYMENT_MUTANTS
from holdfast_jepsen.mutation.scoreboard.steered_mutants import SCENARIO_MUTANTS, STEERED_MUTANTS
from holdfast_jepsen.mutation.scoreboard.watch_mutants import WATCH_MUTANTS
from holdfast_jepsen.mutation.scoreboard.write_mutants import WRITE_MUTANTS
from holdfast_jepsen.sim.client import SimClient, SimTransport

if TYPE_CHECKING:
    from collections.abc import Callable


# The engine.

_compare_append_with_log = message_filter.compare_append_with_log


def _truncating(append: Any, log: Any, commit_index: int) -> Any:
    plan = _compare_append_with_log(append, log, commit_index)
    if (
        isinstance(plan, message_filter.LogMismatch)
        or append.prev_index < log[0][1]
        or not append.entries
    ):
        return plan
    entries = [
        (command, append.prev_index + 1 + place, term)
        for place, (term, command) in enumerate(append.entries)
    ]
    return message_filter.NewEntries(append.prev_index, append.prev_term, entries, plan.verified)


_open_files = JournalFiles._open_and_replay


def _forgetting_votes(files: JournalFiles) -> Any:
    log = _open_files(files)
    files.vote = files.vote[0], None
    return log


_election_timeout = Election.random_timeout


def _no_elections_after_term_3(election: Election) -> float:
    """Return an effectively infinite election timeout from term 3 on, so that no node becomes a candidate."""
    replica = election._replica
    is_late = (
        hasattr(replica, "raft") and replica.raft.term >= 3
    )  # pysyncobj calls this once in its constructor, before `replica.raft` exists
    return 1e9 if is_late else _election_timeout(election)


# The lock table.


def _steal_held_keys(state: Any, keys: Any, terms: Any) -> bool:
    if _is_open(state, keys, terms):
        return True
    if state.cluster_time_ms % 4 or any(key in state.queues for key in keys):
        return False
    for hold in {hold.token: hold for key in keys for hold in table.holds_on(state, key)}.values():
        table.end_hold(state, state.sessions[hold.session], hold, "expired")
    return _is_open(state, keys, terms)


def _treat_retry_as_new(
    state: Any, origin: Any, operation: Any, session: Any, request: Any, out: Any
) -> None:
    if request.hold is None:
        _repeat(state, origin, operation, session, request, out)
        return
    refusal = _decide(state, origin, operation, session, out)
    if refusal is not None:
        out.append((origin, refusal))


_repeat: Callable[..., Any] = getattr(lock_rules, "replay_outcome")  # noqa: B009 - not exported
_decide: Callable[..., Any] = getattr(lock_rules, "_grant_or_enqueue")  # noqa: B009 - not exported
_is_open: Callable[[Any, Any, Any], bool] = getattr(lock_rules, "are_keys_available")  # noqa: B009 - not exported


def _short_closure(
    key: str, by: Any, token: int, ended: Any, deadline_ms: int, *rest: Any
) -> Closure:
    return Closure(key, by, token, ended, deadline_ms - 900, *rest)


_append = EventLog.append


def _drop_some_events(event_log: EventLog, record: Any, keys: int) -> None:
    if record[3] % 7:  # record[3] is the fencing token
        _append(event_log, record, keys)


# The client.


class LateSendTimeTransport(SimTransport):
    """A mutant transport that reports the arrival time of a response as the send time of its request."""

    def report_send_time(self, sent_at: float) -> float:
        """Return the current time instead of the request's send time."""
        del sent_at
        return self._clock.now()


class DeadlineFromReceipt(SimClient):
    """A mutant client that counts its lease from the response's arrival instead of from the request's send time."""

    transport_class = LateSendTimeTransport


def _extend_lease_on_failure(keeper: LeaseKeeper, told: str) -> None:
    """Extend the local lease deadline after a failed renewal, as if the renewal had succeeded."""
    _record_renewal_failure(keeper, told)
    keeper.lease.extend_deadline(keeper._clock.now(), keeper.lease.ttl)


_record_renewal_failure = LeaseKeeper._record_renewal_failure


class ClockStopsInSuspend(SimClient):
    """A mutant client whose clock stops while it is suspended, so that it misses the expiry of its lease."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        pause = self.actor.pause

        def suspend(duration: int) -> None:
            pause(duration)
            self._clock_base -= int(duration * self.rate)

        self.actor.pause = suspend  # type: ignore[method-assign]


REORDERING = ("duplicates", "supersede", "slow-links", "one-way", "isolate", "kill-leader")
DEPOSED = ("kill-leader", "isolate-leader", "pause-leader", "hand-over", "reset")
ELECTIONS = ("kill", "kill-leader", "crash-at-step", "duplicates", "slow-links", "isolate-leader")
POWER = ("power", "power-all", "crash-at-step")
STALLS = ("pause-client", "slow-client", "cut-client", "crash-client")

MUTANTS: tuple[Mutant, ...] = (
    Mutant("truncation", "an append truncates the entries that follow it",
           (message_filter, "compare_append_with_log", _truncating), weakens="D2", kinds=REORDERING),
    Mutant("journal-cleared", "a restart clears a journal that is longer than its snapshot",
           (recovery, "recover_from_snapshot",
            Edit("restored.replaces_journal", "restored.replaces_journal or journal[0][1] != restored.info.index")), weakens="D1",
           settings=lambda s: replace(s, compact_after=50), kinds=("kill", "kill-at-point", "crash-at-step"), workload="hot-key"),
    Mutant("suspended-clock", "a client's clock stops while its machine sleeps",
           weakens="D30", client_class=ClockStopsInSuspend, kinds=("pause-client",), workload="short-leases"),
    Mutant("lost-disk-votes", "a node on an empty disk votes and is counted",
           (PeerRegistry, "check_peer", lambda *_: HandshakeVerdict()), (PeerRegistry, "may_vote", lambda *_: True),
           (PeerRegistry, "can_count_ack", lambda *_: True), weakens="D37", kinds=("wipe", "kill-leader", "isolate-leader")),
    Mutant("sync-does-nothing", "fsync has no effect",
           (MemoryFile, "sync", lambda file: None), weakens="D5, G7", kinds=POWER),
    Mutant("trusts-the-cache", "a restart trusts the page cache after a failed sync",
           (JournalFiles, "_replay_segment",
            Edit("contents.last, data[contents.last : contents.end]", "segments.GROUPS_OFFSET, b''")),
           weakens="D5", kinds=("sync-error", *POWER)),
    Mutant("damage-unnoticed", "a frame's authentication code is not checked",
           (frames, "verify_frame", lambda key, sequence, frame: frame[frames.MAC_BYTES:]), weakens="frames",
           kinds=("corrupt", "kill")),
    Mutant("votes-forgotten", "a restart forgets the vote",
           (JournalFiles, "_open_and_replay", _forgetting_votes), weakens="D6", size=5, kinds=ELECTIONS),
    Mutant("votes-counted", "duplicate votes of one node count",
           (message_filter.VoteTally, "record_vote", Edit("name in self._names", "False")), weakens="D17", size=5, kinds=ELECTIONS),
    Mutant("grants-twice", "a held key is sometimes granted again",
           (lock_rules, "are_keys_available", _steal_held_keys), weakens="G1"),
    Mutant("one-permit-too-many", "a semaphore grants one more than its limit",
           (table, "can_share_or_recover_key", Edit("< occupant.limit", "<= occupant.limit")), weakens="G1", workload="semaphore"),
    Mutant("newest-fence", "a reader's fence is its own token",
           (table, "fence_of", lambda state, hold: hold.token), weakens="G2", workload="readers"),
    Mutant("half-granted", "only the first of several keys is checked",
           (lock_rules, "are_keys_available", Edit("in keys:", "in keys[:1]:")), weakens="G11", workload="several-keys"),
    Mutant("done-too-short", "a result is forgotten 0.9 s early",
           (holder_rules, "Closure", _short_closure), weakens="done", workload="done"),
    Mutant("forgetful-trail", "some events are missing from the event log",
           (EventLog, "append", _drop_some_events), weakens="watch"),
    Mutant("queue-jumped", "a new waiter goes to the head of the queue",
           (table, "index_waiter",
            Edit("queue[waiter.number] = waiter", "queue[waiter.number] = waiter; queue.move_to_end(waiter.number, last=False)")),
           weakens="G5", workload="queue"),
    Mutant("latest-first", "the newest waiter is granted first",
           (table, "_push_first_waiters_to_heap",
            Edit("iter(queue)", "reversed(queue)")), (table, "_is_grantable", Edit("next(iter(", "next(reversed(")), weakens="G5",
           workload="queue"),
    Mutant("level-too-soon", "the format level rises though a node of an older version lives",
           (FormatLevelTracker, "highest_common_level", lambda self, connected: self.supported.highest), weakens="upgrade",
           kinds=("upgrade", "kill")),
    Mutant("nobody-stands", "no node starts an election after term 3",
           (Election, "random_timeout", _no_elections_after_term_3), weakens="G8", kinds=("kill-leader", "isolate-leader")),
    Mutant("unknown-is-refused", "a client reports a missing response as a refusal",
           (RetryState, "build_error", Edit("self.may_have_acted", "False")), weakens="G9", scenario="hedged-payments"),
    Mutant("fast-time", "the cluster's time runs a quarter too fast",
           (Machine, "_advance_time", Edit("entry.elapsed_ms", "entry.elapsed_ms * 5 // 4")), weakens="G4"),
    Mutant("forgets-requests", "a retry of a granted acquire counts as a new request",
           (lock_rules, "replay_outcome", _treat_retry_as_new), weakens="G6"),
    Mutant("repeats-origins", "an operation that is forwarded twice is applied twice",
           (OriginDeduplicator, "admit", lambda book, origin: True), weakens="G6", kinds=DEPOSED, workload="implicit"),
    Mutant("boots-again", "a node on a replaced disk counts its boots from 1 again",
           (PeerRegistry, "boot_id", lambda book, opened: opened), weakens="D15", kinds=("truncate", "kill-leader")),
    Mutant("founder-votes-early", "a founder votes before it has met every other founder",
           (PeerRegistry, "may_vote", lambda book, term: book.is_self_admitted), weakens="members", scenario="foundings"),
    Mutant("founders-forgotten", "a founder does not store the directory ids of the others",
           (PeerRegistry, "on_peer_accepted", Edit("self._save()", "pass")), weakens="members", scenario="foundings"),
    Mutant("deadline-from-receipt", "a client's lease counts from the response",
           weakens="G3", client_class=DeadlineFromReceipt, kinds=("slow-client", "pause-client"),
           workload="hot-key", pace=20, size=3, model_checked_share=0.0),
    Mutant("hopeful-renewals", "a client trusts a renewal without a response",
           (LeaseKeeper, "_record_renewal_failure", _extend_lease_on_failure), weakens="G3", scenario="hedged-locks"),
    *WRITE_MUTANTS,
    *HTTP_MUTANTS,
    *MEMBERSHIP_MUTANTS,
    *STEERED_MUTANTS,
    *SCENARIO_MUTANTS,
    *ONCE_MUTANTS,
    *PAYMENT_MUTANTS,
    *LOOKUP_MUTANTS,
    *DUPLICATE_MUTANTS,
    *CLIENT_MUTANTS,
    *WATCH_MUTANTS,
    *OUTAGE_MUTANTS,
    *store_mutants.SIMULATED,
    *store_mutants.IN_SCENARIOS,
    *repair_mutants.IN_SCENARIO,
    *repair_mutants.IN_DISASTERS,
    *table_mutants.TABLE_MUTANTS,
)  # fmt: skip


BY_NAME = {mutant.name: mutant for mutant in MUTANTS}
