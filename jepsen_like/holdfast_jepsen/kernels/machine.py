"""The Hypothesis state machine whose rules inject faults into a `KernelCluster` and advance its time.

Some states last only milliseconds, such as being a candidate or having a write in flight, so a fault at a random time
would rarely hit them. Some rules therefore provoke such a state and run until a node is in it. Later faults can target that node
under the role "focus".
"""

from __future__ import annotations

import math
import sys
from collections import Counter
from typing import TYPE_CHECKING, Final

from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    precondition,
    rule,
    run_state_machine_as_test,
)

from holdfast_coordinator.raft.core.messages import PreVoteRequest, SnapshotResponse, Vote
from holdfast_jepsen.kernels import liveness, rollbacks
from holdfast_jepsen.kernels.cluster import UPKEEP_SECONDS, KernelCluster, Process, Settings
from holdfast_jepsen.kernels.history import Situation
from holdfast_jepsen.kernels.node import CutPoint

if TYPE_CHECKING:
    from collections.abc import Callable

STEPS_MAX: Final = 25
BATCH_EXAMPLES: Final = 10
"""The number of examples per seed. After ten, Hypothesis mostly varies earlier examples, which reaches fewer states."""

NAMES_MAX: Final = 6
"""The number of nodes that one example may start, members or not."""

SETTINGS: Final = st.builds(
    Settings,
    nodes=st.sampled_from((3, 5, 4, 3)),
    seed=st.integers(0, 255),
    entry_bytes_max=st.sampled_from((256, 256, 4096)),
    uncommitted_entries_max=st.sampled_from((64, 8, 2)),
    buffered_messages_max=st.sampled_from((64, 6)),
    message_seconds=st.sampled_from((0.0, 0.002)),
    proposal_seconds=st.sampled_from((0.5, 0.2)),
    sync_seconds=st.sampled_from((0.002, 0.0004)),
)
TARGETS: Final = st.sampled_from(("focus", "leader", "first follower", "last follower"))
DURATIONS: Final = st.sampled_from((1.0, 0.05, 0.5, 2.0))
PAUSES: Final = st.sampled_from((0.0, 0.003, 0.05, 0.5))
"""The time that passes after a fault."""
STRIKES: Final = st.sampled_from(
    ("nothing", "power cut", "kill", "isolate", "deafen", "mute", "hang")
)
"""What happens to a node as soon as it is in a rare state."""


class KernelMachine(RuleBasedStateMachine):
    """A Hypothesis state machine that injects faults into a Raft cluster in any order, and then checks that it recovers.

    The cluster checks the invariants after every message and tick.
    """

    cluster: KernelCluster

    def __init__(self, situations: Counter[Situation] | None = None) -> None:
        """Create the state machine, which counts in `situations` how often each rare state, such as a split vote, occurs."""
        super().__init__()
        self._situations = Counter() if situations is None else situations
        self._focus = "n1"
        self._outer_exception = sys.exception()

    @initialize(settings=SETTINGS)
    def start(self, settings: Settings) -> None:
        """Bootstrap a cluster, and elect its first leader."""
        self.cluster = KernelCluster(settings)
        liveness.converge(self.cluster)

    def teardown(self) -> None:
        """Check that the healed cluster converges and keeps its leader, unless the example has failed or was abandoned."""
        if sys.exception() is self._outer_exception:
            liveness.isolate_follower(self.cluster, liveness.converge(self.cluster))
            self._situations.update(self.cluster.history.situations)

    # Time and load.

    @rule()
    def advance_one_hop(self) -> None:
        """Advance time by 2 ms, so that the messages in flight arrive at the default latency.

        Keep this rule cheap. Hypothesis sorts rules by argument count and name, and its first example only repeats the first rule.
        """
        self.cluster.run_for(0.002)

    @rule(seconds=DURATIONS)
    def wait(self, seconds: float) -> None:
        """Run the cluster for `seconds` of virtual time without injecting a new fault."""
        self.cluster.run_for(seconds)

    @precondition(lambda self: self.cluster.leader)
    @rule(count=st.sampled_from((1, 12)), pause=PAUSES)
    def propose(self, count: int, pause: float) -> None:
        """Give a burst of proposals to every leader."""
        self.cluster.propose(count)
        self.cluster.run_for(pause)

    # The network.

    @rule(
        who=TARGETS,
        direction=st.sampled_from(("both", "in", "out")),
        seconds=DURATIONS,
        pause=PAUSES,
    )
    def isolate(self, who: str, direction: str, seconds: float, pause: float) -> None:
        """Delay a node's incoming messages, outgoing messages or both for `seconds`, then run the cluster for `pause` seconds."""
        name = self._find(who).name
        self.cluster.isolate(name, seconds, inbound=direction != "out", outbound=direction != "in")
        self.cluster.run_for(pause)

    @rule(sender=TARGETS, receiver=TARGETS, seconds=DURATIONS)
    def hold_link(self, sender: str, receiver: str, seconds: float) -> None:
        """Delay all messages from `sender` to `receiver` for `seconds`, without closing their connection."""
        self.cluster.pause_link(self._find(sender).name, self._find(receiver).name, seconds)

    @rule(one=TARGETS, other=TARGETS, seconds=DURATIONS, pause=PAUSES)
    def disconnect(self, one: str, other: str, seconds: float, pause: float) -> None:
        """Close the connection between two nodes for `seconds`, then run the cluster for `pause` seconds."""
        self.cluster.cut_link(self._find(one).name, self._find(other).name, seconds)
        self.cluster.run_for(pause)

    @rule(seconds=st.sampled_from((0.001, 0.03, 0.15, 0.3)))
    def set_latency(self, seconds: float) -> None:
        """Set the latency of all links to `seconds`. A high latency provokes split votes."""
        self.cluster.latency_seconds = seconds

    # Disks and processes.

    @rule(who=TARGETS, seconds=st.sampled_from((0.001, 0.06, 0.3, 0.9)), pause=PAUSES)
    def set_disk(self, who: str, seconds: float, pause: float) -> None:
        """Make each disk sync of a node take about `seconds`, then run the cluster for `pause` seconds."""
        self._find(who).node.storage.sync_seconds = seconds
        self.cluster.run_for(pause)

    @rule(who=TARGETS, strike=STRIKES, seconds=DURATIONS, pause=PAUSES)
    def strike(self, who: str, strike: str, seconds: float, pause: float) -> None:
        """Inject the fault `strike` (a crash, a partition or a hung sync) into a node, then let `pause` seconds pass."""
        self._strike(self._find(who), strike, seconds)
        self.cluster.run_for(pause)

    @rule(who=TARGETS, seconds=DURATIONS)
    def freeze(self, who: str, seconds: float) -> None:
        """Pause a node for `seconds`, as SIGSTOP does, and run the rest of the cluster meanwhile."""
        self.cluster.freeze(self._find(who), seconds)
        self.cluster.run_for(seconds)

    @rule(who=TARGETS, point=st.sampled_from(CutPoint), pause=PAUSES)
    def cut_power_in_next_sync(self, who: str, point: CutPoint, pause: float) -> None:
        """Let a node's power fail inside its current or next write."""
        self._find(who).node.journal.cut_point = point
        self.cluster.run_for(pause)

    @rule(pause=PAUSES)
    def cut_all_power(self, pause: float) -> None:
        """Cut the power of all nodes at once."""
        for process in list(self.cluster.running.values()):
            self.cluster.crash(process, 0.0)
        self.cluster.run_for(pause)

    @rule(who=TARGETS)
    def take_snapshot(self, who: str) -> None:
        """Compact a node's log."""
        self.cluster.call(self._find(who), lambda process: process.node.take_snapshot())

    # Rare states.

    @precondition(lambda self: self.cluster.leader)
    @rule(sync_seconds=st.sampled_from((0.32, 0.06, 0.45)), strike=STRIKES, seconds=DURATIONS)
    def slow_down_leader(self, sync_seconds: float, strike: str, seconds: float) -> None:
        """Slow down the leader's disk, and inject the fault `strike` into it as soon as it learns of a new term."""
        leader = self._find("leader")
        leader.node.storage.sync_seconds, term = sync_seconds, leader.kernel.term
        self._strike_when(lambda _: leader.kernel.term > term, 3.0, strike, seconds)

    @precondition(lambda self: self.cluster.leader)
    @rule(
        who=TARGETS,
        event=st.sampled_from(("snapshot", "compaction", "election")),
        strike=st.sampled_from(("power cut", "nothing", "kill")),
        pause=PAUSES,
    )
    def interrupt_write(self, who: str, event: str, strike: str, pause: float) -> None:
        """Let `event` and then the fault `strike` happen to a node between the start and the end of a long write."""
        cluster = self.cluster
        process = self._find("last follower" if event == "snapshot" else who)
        self._prolong_next_write(process, 0.35)
        if event == "snapshot":
            # Each response waits for the write in flight, so the write must start after the last.
            self._compact_behind(process)
            cluster.run_for(0.3, until=lambda _: isinstance(process.last_sent, SnapshotResponse))
            self.take_snapshot("focus")
        else:
            cluster.propose(2)
        cluster.run_for(0.02)
        if event == "compaction":
            self.take_snapshot("focus")
        elif event == "election":
            self.depose_leader_until("transfer", "elected", "nothing", 0.0)
        self._focus = process.name
        self.strike("focus", strike, 0.05, pause)

    @precondition(lambda self: self.cluster.leader)
    @rule(strike=st.sampled_from(("nothing", "power cut")), has_ended=st.booleans())
    def overwrite_entries_in_flight(self, strike: str, has_ended: bool) -> None:
        """Disconnect a leader, and let its successor replace entries that it is still writing.

        The fault `strike` follows during that outdated write or, with `has_ended`, during the next.
        """
        cluster, leader = self.cluster, self._find("leader")
        self._prolong_next_write(leader, 0.6)
        for name in cluster.names:
            cluster.cut_link(leader.name, name, 0.3)
        cluster.propose(3)
        cluster.run_for(0.5)
        if has_ended:
            cluster.run_for(0.3, until=lambda _: leader.node.journal.finished_write)
        self.strike("focus", strike, 0.05, 0.0)

    @precondition(lambda self: self.cluster.leader)
    @rule(
        cause=st.sampled_from(("kill", "isolate", "mute", "transfer")),
        state=st.sampled_from(("elected", "voter", "candidate", "pre-vote")),
        strike=STRIKES,
        seconds=DURATIONS,
    )
    def depose_leader_until(self, cause: str, state: str, strike: str, seconds: float) -> None:
        """Depose a busy leader, and inject the fault `strike` into the first node to reach the election stage `state`."""
        cluster, leader = self.cluster, self._find("leader")
        cluster.propose(3)
        if cause == "transfer":
            cluster.call(leader, lambda process: process.kernel.transfer_leadership())
        else:
            self._strike(leader, cause, 1.2)
        self._strike_when(self._describe_stage(state), 2.0, strike, seconds)

    @rule(
        state=st.sampled_from(("elected", "voter", "candidate")),
        strike=st.sampled_from(("power cut", "kill", "isolate", "mute")),
        times=st.integers(2, 4),
    )
    def disturb_elections(self, state: str, strike: str, times: int) -> None:
        """Kill the leader, and in `times` elections in a row inject the fault `strike` into the first node in stage `state`."""
        self._strike(self._find("leader"), "kill", 0.3)
        for _ in range(times):
            self._strike_when(self._describe_stage(state), 2.0, strike, 0.5)

    @precondition(lambda self: self.cluster.leader)
    @rule(
        rival=st.sampled_from(("first follower", "last follower")),
        entries=st.sampled_from((6, 1)),
        delays=st.lists(st.sampled_from((0.0, 0.004, 0.03)), min_size=2, max_size=3),
    )
    def alternate_leaders(self, rival: str, entries: int, delays: list[float]) -> None:
        """Let two nodes lead in turn, and partition each soon after its election, as in figure 8 of the Raft paper.

        A third node receives the first leader's entries, but its acknowledgements are delayed until that leader is re-elected.
        """
        cluster, first, second = self.cluster, self._find("leader"), self._find(rival)
        witness = self._find("last follower" if rival == "first follower" else "first follower")
        cluster.pause_link(witness.name, first.name, 4.0)
        cluster.propose(entries)
        cluster.run_for(0.03)
        current, successor = first, second
        for delay in delays:
            cluster.propose(entries)
            for name in cluster.names:
                if name != witness.name or current is not first:
                    cluster.cut_link(current.name, name, 0.0 if name == successor.name else 0.2)
            cluster.pause_link(current.name, witness.name, 0.3)
            cluster.pause_link(current.name, successor.name, 0.3)
            if not cluster.elect(successor, 1.5):
                break
            if successor is first:
                cluster.resume_link(witness.name, first.name)
            cluster.run_for(delay)
            current, successor = successor, current

    @precondition(lambda self: self.cluster.leader)
    @rule()
    def diverge_after_shared_entries(self) -> None:
        """Partition a leader whose uncommitted entries are only partly replicated, and reconnect it as a follower two terms later.

        All nodes have the earlier of these entries, and only the leader has the rest. The conflict makes it request all
        entries of its term again, so it receives appends whose entries it already has.
        """
        cluster, leader = self.cluster, self._find("leader")
        cluster.isolate(leader.name, 0.05, outbound=False)
        cluster.propose(6)
        cluster.run_for(0.04)
        for name in cluster.names:
            cluster.cut_link(leader.name, name, 1.0)
        cluster.propose(6)
        cluster.run_for(0.5, until=self._describe_stage("elected"))
        cluster.run_for(0.02)
        self.depose_leader_until("transfer", "elected", "nothing", 0.0)
        cluster.run_for(0.02)
        cluster.heal()
        cluster.run_for(0.05)

    @precondition(lambda self: self.cluster.leader)
    @rule()
    def reelect_leader(self) -> None:
        """Delay a follower's acknowledgements until the leader has been deposed and re-elected, then deliver them."""
        cluster, leader, late = self.cluster, self._find("leader"), self._find("last follower")
        cluster.pause_link(late.name, leader.name, 2.0)
        cluster.propose(2)
        cluster.run_for(0.02)
        self.depose_leader_until("transfer", "elected", "nothing", 0.0)
        cluster.run_for(0.02)
        self._strike(self._find("leader"), "kill", 0.0)
        cluster.elect(leader, 1.0)
        cluster.resume_link(late.name, leader.name)
        cluster.run_for(0.01)

    @rule(who=st.sampled_from(("first follower", "last follower")))
    def repeat_vote(self, who: str) -> None:
        """Let a candidate receive only one node's vote, then reconnect the two so that the vote is requested and sent again."""
        cluster = self.cluster
        self._strike(self._find("leader"), "kill", 0.3)
        if (candidate := cluster.run_for(1.0, until=self._describe_stage("candidate"))) is None:
            return
        voters = [each.name for each in cluster.members if each is not candidate]
        cluster.isolate(candidate.name, 0.25, outbound=False)
        for name in voters[:1] if who == "first follower" else voters[-1:]:
            cluster.resume_link(name, candidate.name)
            cluster.run_for(0.01)
            cluster.cut_link(name, candidate.name, 0.0)
        cluster.run_for(0.15)

    @rule(times=st.integers(3, 6))
    def lose_votes(self, times: int) -> None:
        """Kill the leader, and delay each candidate's votes until the next candidate appears, so that terms have no leader."""
        cluster = self.cluster
        self._strike(self._find("leader"), "kill", 0.0)
        for _ in range(times):
            candidate = cluster.run_for(2.0, until=self._describe_stage("candidate"))
            if candidate is None:
                return
            cluster.isolate(self._focus, 0.0, outbound=False)
            self._focus = candidate.name
            self._strike(candidate, "deafen", 2.0)

    @precondition(lambda self: self.cluster.leader)
    @rule(
        meanwhile=st.sampled_from(
            ("nothing", "election", "election known to the leader", "a long time")
        ),
        strike=STRIKES,
        seconds=DURATIONS,
    )
    def delay_acks_until_step_down(self, meanwhile: str, strike: str, seconds: float) -> None:
        """Delay all acknowledgements until the leader steps down, then deliver them one follower at a time.

        `meanwhile` selects what happens before the delivery. If the node resumes leading, it gets the fault `strike` for `seconds`.
        """
        cluster, leader = self.cluster, self._find("leader")
        term = leader.kernel.term
        cluster.isolate(leader.name, 6.0, outbound=False)
        if meanwhile != "nothing":
            cluster.run_for(0.25)
            cluster.isolate(leader.name, 6.0, inbound=False)
        cluster.run_for(2.0, until=lambda _: not leader.kernel.is_leader)
        if meanwhile == "a long time":
            cluster.run_for(2.0)
        elif meanwhile != "nothing":
            rival = cluster.run_for(1.0, until=lambda each: each.kernel.term > term)
            if rival is not None and meanwhile != "election":
                cluster.resume_link(rival.name, leader.name)
                cluster.run_for(0.02)
        for number, name in enumerate(cluster.names):
            cluster.pause_link(name, leader.name, 0.002 * number)
            cluster.pause_link(leader.name, name, 0.1)
        self._strike_when(
            lambda each: each is leader and each.kernel.is_leader, 0.1, strike, seconds
        )

    @precondition(lambda self: self.cluster.leader)
    @rule(who=TARGETS, strike=STRIKES, delay=st.sampled_from((0.003, 0.006, 0.01)))
    def compact_behind_follower(self, who: str, strike: str, delay: float) -> None:
        """Compact the leader's log while a follower is disconnected, and inject the fault `strike` around the snapshot transfer."""
        cluster, follower = self.cluster, self._find("last follower")
        self._compact_behind(follower)
        cluster.run_for(
            0.2,
            until=lambda each: (
                each.last_sent and cluster.are_connected(follower.name, self._find("leader").name)
            ),
        )
        cluster.run_for(delay)
        self._focus = follower.name
        self._strike(self._find(who), strike, 0.5)

    # Members and data directories.

    @precondition(lambda self: self.cluster.leader)
    @rule(
        changes=st.lists(
            st.sampled_from(("add", "first follower", "last follower", "leader")),
            min_size=1,
            max_size=2,
        ),
        moment=st.sampled_from(("now", "cut off", "just elected")),
        pause=PAUSES,
    )
    def change_members(self, changes: list[str], moment: str, pause: float) -> None:
        """Ask the leader for one or two membership changes in a row: now, during a partition, or just after its election."""
        cluster = self.cluster
        if moment == "cut off":
            self._strike(self._find("leader"), "isolate", 1.5)
        elif moment == "just elected":
            self.depose_leader_until("transfer", "elected", "nothing", 0.0)
        for change in changes:
            leader = self._find("leader")
            if change == "add" and len(cluster.names) < NAMES_MAX:
                cluster.change_members(leader, f"n{len(cluster.names) + 1}", adds=True)
            elif change != "add" and cluster.replaced is None:
                cluster.change_members(leader, self._find(change).name, adds=False)
        cluster.run_for(pause)

    @precondition(lambda self: self.cluster.leader)
    @rule(change=st.sampled_from(("add", "last follower")))
    def overwrite_membership_change(self, change: str) -> None:
        """Make a partitioned leader append a membership change, and make the next leader overwrite it with another change."""
        cluster, leader = self.cluster, self._find("leader")
        for name in cluster.names:
            cluster.cut_link(leader.name, name, 0.3)
        self.change_members(["add"], "now", 0.35)
        self.change_members([change], "now", 0.1)

    @rule(who=TARGETS, strike=STRIKES, pause=PAUSES)
    def replace_disk(self, who: str, strike: str, pause: float) -> None:
        """Heal the cluster, wipe a node's disk, and inject the fault `strike` into the leader as it readmits that node."""
        cluster = self.cluster
        liveness.converge(cluster)
        if len(cluster.members) < 3:
            return  # the others are no quorum
        admitted = cluster.history.committed.admitted
        cluster.propose(1)
        cluster.run_for(pause / 100)
        cluster.lose_disk(self._find(who))
        self._strike_when(
            lambda each: each.kernel.is_leader and each.node.journal.log.admitted is not admitted,
            2.0,
            strike,
            1.0,
        )
        cluster.run_for(pause)

    @rule(restarts=st.booleans(), strike=st.sampled_from(("nothing", "kill", "power cut")))
    def start_older_copy(self, restarts: bool, strike: str) -> None:
        """Check that an outdated copy of a follower's data directory is detected as rolled back when a node starts from it.

        After the copy, the follower makes progress and, with `restarts`, restarts. The leader's record of that progress must
        expose the copy, even after the leader has suffered the fault `strike`.
        """
        cluster = self.cluster
        witness, original = liveness.converge(cluster), self._find("last follower")
        copy = original.node.copy_storage(keeps_page_cache=True)
        if restarts and original is not witness:
            cluster.crash(original, 0.0, is_kill=True)
        liveness.converge(cluster)
        if witness.kernel.match_index.get(original.name, 0) <= copy.journal.durable_index:
            return  # the witness has seen nothing that the copy lacks
        if strike == "kill" or (strike == "power cut" and restarts):  # only runs are synced
            cluster.cut_link(witness.name, original.name, 0.2)
            self._strike(witness, strike, 0.0)
            cluster.run_for(UPKEEP_SECONDS + 0.01)
        nodes = cluster.running[original.name].node, cluster.running[witness.name].node
        rollbacks.check_copy_is_refused(copy, *nodes, cluster.history)

    # Helpers.

    def _find(self, who: str) -> Process:
        """Return the running node with the role `who`, such as "leader", or else any member. If all are down, heal first."""
        cluster = self.cluster
        if not cluster.members:
            cluster.heal()
        members = cluster.members
        leader = cluster.leader or members[0]
        followers = [each for each in members if each is not leader] or members
        focus = next((each for each in members if each.name == self._focus), leader)
        roles = {"leader": leader, "first follower": followers[0], "last follower": followers[-1]}
        return roles.get(who, focus)

    def _describe_stage(self, stage: str) -> Callable[[Process], bool]:
        if stage == "elected":
            term = max(self.cluster.history.leaders)
            return lambda each: each.leads_after(term)
        if stage == "candidate":
            term = max(self.cluster.history.candidates)
            return lambda each: each.kernel.term > term
        kind = PreVoteRequest if stage == "pre-vote" else Vote
        return lambda each: isinstance(each.last_sent, kind)

    def _compact_behind(self, follower: Process) -> None:
        """Disconnect a follower briefly, and replace entries that it lacks with a snapshot on the leader."""
        self.cluster.cut_link(self._find("leader").name, follower.name, 0.05)
        self.cluster.propose(3)
        self.cluster.run_for(0.04)
        self.take_snapshot("leader")

    def _prolong_next_write(self, process: Process, seconds: float) -> None:
        """Focus on a node, and make its next write run beside its event loop for `seconds` more than usual."""
        self._focus = process.name
        process.node.hang_seconds = 0.03  # after one slow write, none runs in place
        self.cluster.propose(1)
        self.cluster.run_for(0.05)
        process.node.hang_seconds = seconds

    def _strike_when(
        self, condition: Callable[[Process], bool], within: float, strike: str, seconds: float
    ) -> None:
        if (process := self.cluster.run_for(within, until=condition)) is not None:
            self._focus = process.name
            self._strike(process, strike, seconds)

    def _strike(self, process: Process, strike: str, seconds: float) -> None:
        cluster, node = self.cluster, process.node
        if strike in ("power cut", "kill"):
            cluster.crash(process, seconds, is_kill=strike == "kill")
        elif strike == "hang":
            node.hang_seconds = seconds
        elif strike != "nothing":
            cluster.isolate(
                node.name, seconds, inbound=strike != "mute", outbound=strike != "deafen"
            )


def run_batch(
    create: Callable[[], RuleBasedStateMachine], name: str, examples: int, steps: int, shrinks: bool
) -> None:
    """Run a state machine `examples` times for up to `steps` steps, and raise the first failure. `name` is the seed."""
    options = settings(
        max_examples=examples,
        stateful_step_count=steps,
        database=None,
        deadline=None,
        phases=(Phase.generate, Phase.shrink) if shrinks else (Phase.generate,),
        report_multiple_bugs=False,
        suppress_health_check=list(HealthCheck),
    )
    run_state_machine_as_test(seed(name)(create), settings=options)  # type: ignore[arg-type]  # any factory works


def explore(
    examples: int, *, steps_max: int = STEPS_MAX, shrinks: bool = True
) -> Counter[Situation]:
    """Run seeded random fault sequences against a Raft cluster, and return how often each rare state occurred.

    Raises:
        Violation: A node has broken a rule. The exception's notes contain a program that reproduces the failure.
        EngineFailure: A node's Raft engine has stopped itself with a fatal error.
    """
    situations: Counter[Situation] = Counter()
    for number in range(math.ceil(examples / BATCH_EXAMPLES)):
        run_batch(
            lambda: KernelMachine(situations), f"0.{number}", BATCH_EXAMPLES, steps_max, shrinks
        )
    return situations
