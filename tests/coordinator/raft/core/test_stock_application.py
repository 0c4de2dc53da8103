"""Tests of unmodified pysyncobj's application interface: versions, methods, callbacks, members, locks and clock.

Where Holdfast has an equivalent, it runs the same schedule for comparison. The deviation numbers are those of
docs/internals/engine.md.
"""

from __future__ import annotations

import pickle
import time
from functools import partial
from typing import Any

import pysyncobj.batteries
import pytest
from pysyncobj import replicated
from pysyncobj.monotonic import monotonic as the_librarys_clock
from raft_schedules import append, kernel, say, stock
from recording_host import RecordingHost
from stock_pysyncobj import PickledPeer, Replica
from test_deviations import lead, lead_stock
from test_stock_elections import Three

from holdfast.table.machine import Machine
from holdfast.table.operations import Acquire, Entry, Origin
from holdfast.table.outcomes import Granted, Refused
from holdfast_coordinator.raft.core.messages import MessageError, PreVote, Vote, validate_log_entry
from holdfast_coordinator.raft.engine import boot_clock
from holdfast_jepsen.doubles.memory_cluster import MemoryJournal
from holdfast_jepsen.doubles.raft_driver import VirtualClock

TWO = ("n2", "n3")
REGULAR, NO_OP, MEMBERSHIP, VERSION = (bytes([kind]) for kind in range(4))


@pytest.fixture
def clock() -> VirtualClock:
    return VirtualClock()


def put(item: str, method: int = 0) -> bytes:
    """Return a log entry in pysyncobj's format: the number of a replicated method, and its arguments."""
    return REGULAR + pickle.dumps((method, (item,)))


def stock_entries(*commands: bytes) -> dict[str, Any]:
    """Return a pysyncobj append that carries `commands` as committed entries, starting at index 2."""
    entries = [(command, index, 1) for index, command in enumerate(commands, 2)]
    return {
        "type": "append_entries",
        "term": 1,
        "commit_index": entries[-1][1],
        "entries": entries,
        "prevLogIdx": 1,
        "prevLogTerm": 0,
    }


class TestD14CodeVersionsAndNumbersOfMethods:
    def test_stock_pysyncobj_applies_later_entries_twice_after_unknown_code_version(
        self, clock: VirtualClock
    ) -> None:
        """The unpatched Raft library pysyncobj applies a log entry twice after it meets an unknown code version in its log.

        It skips the entry that announces that version without counting it, so its position in the log stays one too low.
        """
        follower = stock("n1", TWO, clock=clock)
        version = VERSION + pickle.dumps(1)
        follower.receive("n2", stock_entries(put("first"), version, put("second"), put("third")))
        follower.tick()
        follower.tick()
        assert follower.applied == ["first", "second", "third", "third"]

    def test_stock_pysyncobj_replays_wrong_method_after_method_is_added(
        self, clock: VirtualClock
    ) -> None:
        """In the unpatched Raft library pysyncobj, adding a replicated method changes the meaning of old log entries.

        The library logs methods by number. Here a new method `pop` takes over the number 0, which `put` had before.
        """

        class NextRelease(Replica):
            @replicated
            def pop(self, item: Any) -> None:
                self.applied.append(f"{item} was taken away")

        journal = MemoryJournal()
        for each in (NO_OP, 1, 0), (put("credit"), 2, 1):
            journal.add(*each)
        journal.setRaftCommitIndex(2)
        before = stock("n1", TWO, clock=clock, journal=journal)
        before.tick()
        assert before.applied == ["credit"]
        after = stock("n1", TWO, clock=clock, journal=journal, replica=NextRelease)
        after.tick()
        assert after.applied == ["credit was taken away"]

    def test_holdfast_rejects_code_version_and_method_number_entries(
        self, clock: VirtualClock
    ) -> None:
        for command in (VERSION + pickle.dumps(1), put("first")):
            with pytest.raises(MessageError):
                validate_log_entry(command, entry_bytes_max=1000)
        host = RecordingHost()
        follower = kernel("n1", TWO, clock=clock, host=host)
        follower.receive("n2", append(1, 4, commit=4))
        for _ in range(3):
            follower.tick()
            say(follower)
        assert host.payloads == [b"%d in term 1" % index for index in (2, 3, 4)]


class TestD21CallbacksThatAreNeverCalled:
    def test_stock_pysyncobj_never_answers_command_lost_with_connection(self) -> None:
        """The unpatched Raft library pysyncobj neither resends a lost command nor reports the loss to its caller.

        time 0: a follower forwards a command to the leader.
        time 1: the connection breaks before the command arrives, and is then restored to the same leader.
        """
        three = Three()
        leader = three.elect()
        follower = next(name for name in three.cluster.names if name != leader)
        outcomes: list[Any] = []
        three.node(follower).put("lost", lambda _result, error: outcomes.append(error))
        three.cluster.pause_link(follower, leader)
        three.cluster.run_round_on_node(follower)
        assert any(
            message["type"] == "apply_command"
            for message in three.cluster.messages_in_flight(follower, leader)
        )
        three.cluster.cut_link(leader, follower)
        three.cluster.resume_link(follower, leader)
        three.cluster.heal_link(leader, follower)
        three.cluster.run_for(60)
        assert three.leaders() == [leader]
        assert outcomes == []
        assert "lost" not in three.node(leader).applied

    def test_stock_pysyncobj_appends_a_command_that_waited_an_hour_for_a_leader(
        self, clock: VirtualClock
    ) -> None:
        node = stock("n1", TWO, clock=clock, commandsWaitLeader=True)
        outcomes: list[Any] = []
        node.put("too late", lambda _result, error: outcomes.append(error))
        node.tick()
        clock.now += 3600
        assert outcomes == []
        lead_stock(node, clock, "n2")
        node.tick()
        assert b"too late" in node.log[-1][0]


def joined(name: str) -> bytes:
    """Return pysyncobj's log entry that adds the member `name`."""
    return MEMBERSHIP + pickle.dumps(["add", name, PickledPeer(name, int(name[1:]))])


class TestD28ThreeListsOfMembers:
    def test_stock_pysyncobj_elects_a_leader_with_two_of_five_votes_after_restart(
        self, clock: VirtualClock
    ) -> None:
        """After a restart, the unpatched Raft library pysyncobj can forget added members and elect a leader by a minority.

        time 0: n4 and n5 join a cluster of three, and all five nodes commit the change.
        time 1: n1 is killed before it has stored that the change is committed, and restarts with the original three members.
        time 2: one other vote makes n1 the leader, although n3, n4 and n5 form a majority of five.
        """
        journal = MemoryJournal()
        before = stock("n1", TWO, clock=clock, journal=journal, dynamicMembershipChange=True)
        before.receive("n2", stock_entries(joined("n4"), joined("n5")))
        before.tick()
        assert {node.id for node in before.raft.otherNodes} == {"n2", "n3", "n4", "n5"}
        journal.setRaftCommitIndex(1)  # what stock finds (D33)
        after = stock("n1", TWO, clock=clock, journal=journal, dynamicMembershipChange=True)
        assert [entry[0] for entry in journal[1:]] == [joined("n4"), joined("n5")]
        lead_stock(after, clock, "n2")
        assert after.is_leader

    def test_stock_pysyncobj_lets_new_member_with_empty_log_vote(self, clock: VirtualClock) -> None:
        new = stock("n4", ("n1", "n2", "n3"), clock=clock, dynamicMembershipChange=True)
        vote = {"type": "request_vote", "term": 9, "last_log_index": 1, "last_log_term": 0}
        new.receive("n1", vote)
        assert [message["type"] for _, message in new.take()] == ["response_vote"]

    def test_holdfast_rejects_pysyncobj_membership_entries(self, clock: VirtualClock) -> None:
        with pytest.raises(MessageError):
            validate_log_entry(joined("n4"), entry_bytes_max=1000)
        node = kernel("n1", TWO, clock=clock)
        assert not node._raft.conf.dynamicMembershipChange
        lead(node, clock, "n2")
        assert node.is_leader
        assert set(node.match_index) == {"n2", "n3"}


class TestD29TheLibrarysLockManager:
    """Deviation D29: pysyncobj's lock manager trusts client clocks. The tests apply its operations as a replica would."""

    def test_stock_pysyncobj_grants_held_lock_to_client_with_fast_clock(self) -> None:
        """The lock manager of the Raft library pysyncobj trusts clients' clocks, and so can grant a lock that is still held.

        Client A acquired a 10-second lock one second ago. Client B, whose clock is 20 seconds fast, gets the lock too.
        """
        locks = pysyncobj.batteries._ReplLockManagerImpl(10.0)
        assert locks.acquire("k", "A", 1000.0, _doApply=True)
        assert locks.acquire("k", "B", 1001.0 + 20.0, _doApply=True)

    def test_stock_pysyncobj_deletes_others_locks_when_a_client_with_a_fast_clock_renews(
        self,
    ) -> None:
        locks = pysyncobj.batteries._ReplLockManagerImpl(10.0)
        assert locks.acquire("k", "A", 1000.0, _doApply=True)
        assert locks.acquire("other", "B", 1001.0 + 20.0, _doApply=True)
        assert locks.isAcquired("k", "A", 1002.0)
        locks.prolongate("B", 1002.0 + 20.0, _doApply=True)
        assert not locks.isAcquired("k", "A", 1002.0)

    def test_holdfast_lock_expiry_ignores_client_clocks(self) -> None:
        machine = Machine()

        def ask(session: str, sequence: int, elapsed_ms: int) -> Any:
            origin = Origin("n1", 1, sequence)
            entry = Entry(1, elapsed_ms, ((origin, Acquire(("k",), session, ttl_ms=10_000)),))
            return dict(machine.apply(entry))[origin]

        first = ask("a" * 32, 1, 0)
        assert isinstance(first, Granted)
        for sequence in range(2, 21):
            assert isinstance(ask("b" * 32, sequence, 500), Refused)
        second = ask("b" * 32, 21, 500)
        assert isinstance(second, Granted)
        assert second.token > first.token


class SuspendedMachine:
    """Simulated system clocks, of which only `CLOCK_BOOTTIME` advances while the machine is suspended."""

    def __init__(self) -> None:
        self.clocks = {
            time.CLOCK_MONOTONIC: 1000.0,
            time.CLOCK_MONOTONIC_RAW: 1000.0,
            time.CLOCK_BOOTTIME: 1000.0,
        }

    def __call__(self, clock: int) -> float:
        return self.clocks[clock]

    def awake(self, seconds: float) -> None:
        for clock in self.clocks:
            self.clocks[clock] += seconds

    def suspended(self, seconds: float) -> None:
        self.clocks[time.CLOCK_BOOTTIME] += seconds


class TestD30TheClockInSuspend:
    """Deviation D30: a leader's machine is suspended for an hour right after it has heard from its followers."""

    @pytest.fixture
    def machine(self, monkeypatch: pytest.MonkeyPatch) -> SuspendedMachine:
        machine = SuspendedMachine()
        monkeypatch.setattr(time, "clock_gettime", machine)
        return machine

    def test_stock_pysyncobj_leader_keeps_leading_after_hour_of_suspend(
        self, machine: SuspendedMachine
    ) -> None:
        leader = stock("n1", TWO, clock=the_librarys_clock)
        machine.awake(1)
        leader.tick()
        leader.receive("n2", {"type": "response_vote", "term": leader.term})
        assert leader.is_leader
        machine.suspended(3600)
        leader.tick()
        assert leader.is_leader
        assert leader.raft.hasQuorum

    def test_holdfast_leader_steps_down_after_suspend(self, machine: SuspendedMachine) -> None:
        assert boot_clock.args == (time.CLOCK_BOOTTIME,)
        leader = kernel("n1", TWO, clock=partial(machine, *boot_clock.args))
        machine.awake(1)
        leader.tick()
        leader.receive("n2", PreVote(leader.term + 1))
        leader.tick()
        say(leader)
        leader.receive("n2", Vote(leader.term))
        assert leader.is_leader
        machine.suspended(3600)
        leader.tick()
        assert not leader.is_leader
