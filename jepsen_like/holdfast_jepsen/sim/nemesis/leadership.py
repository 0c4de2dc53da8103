"""Scripted fault sequences that target the leader: late acknowledgements, lost followers, leadership transfers and slow disks.

Each sequence (a script) starts from a healthy cluster, and no other fault affects nodes or links meanwhile. So unlike the online
checkers, a script can require one specific reaction within a tight limit, as docs/internals/engine.md describes it. Nodes lengthen
their timeouts when they are slowed down, so they are restarted after the script, and the next one finds the configured timeouts.
Durations are in nanoseconds, and are multiplied by the run's time scale (`sim.pace`).
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

from holdfast.table.operations import Acquire
from holdfast.wire import TTL_MS_MAX
from holdfast_jepsen.sim.nemesis.scripts import Step, end_many_holds, fill_log, submit_barriers
from holdfast_jepsen.sim.workload.random_operations import PREFIX
from holdfast_jepsen.units import MILLISECOND, SECOND

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterable

    from holdfast_coordinator.raft.core.kernel import Kernel
    from holdfast_jepsen.nemesis.schedule import Fault
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.nemesis.context import Actions, FaultContext
    from holdfast_jepsen.sim.nemesis.scripts import Script
    from holdfast_jepsen.sim.node.server import Server

    LeaderScript = Callable[[Server, list[Server], Rng], Script]
    """A script, given the leader and its followers in random order."""

CALM_PERIOD: Final = 150 * MILLISECOND
"""The time for which all nodes and links must be healthy before a script starts."""
CALM_WITHIN: Final = 8 * SECOND
"""The time after a script in which every node must follow one leader, and have the configured timeouts again."""
PROMPTLY: Final = 250 * MILLISECOND
"""The limit for a reaction that takes one heartbeat and a few messages."""
QUORUM_CHECK: Final = (650 * MILLISECOND, 1_000 * MILLISECOND)
"""The earliest and the latest time at which a leader steps down after its followers fall silent."""
CUT_OFF_WITHIN: Final = 1_400 * MILLISECOND
"""The time in which an isolated follower misses its leader, waits for an election, and gives up."""
GRACE_PERIOD_OVER: Final = 4_200 * MILLISECOND
"""The time after which `sim.checker.node_requests` has judged the waiters that a reconnected node kept."""
SLOW_SYNCS_MS: Final = (60, 120, 290)
SLOW_LEADER_TRANSFER_WITHIN: Final = 9 * SECOND
"""The time in which a slow leader hands over. It may remember a slow commit of the previous script for eight seconds."""
OVERTAKEN_WRITE: Final = 700 * MILLISECOND
"""The duration of a write that outlasts an election, but does not count as hung."""
HOLD_DOWN: Final = 10 * SECOND
"""The least time between two transfers that one process starts because of its disk."""
MANY_HOLDS: Final = 80


class LeadershipScripts:
    """Fixed sequences of faults that each disturb the leader, and then check how the cluster reacts."""

    def __init__(self, context: FaultContext) -> None:
        self._context = context
        self._cluster = context.cluster
        self._world = context.cluster.world
        self._network = context.cluster.network
        self._slowed: set[str] = set()
        """The nodes whose timeouts the running script has lengthened."""
        scripts: dict[str, LeaderScript] = {
            "late-acks": self._deliver_acks_late,
            "late-acks-after-election": self._deliver_acks_after_election,
            "late-acks-in-newer-term": self._deliver_acks_in_newer_term,
            "lost-followers": self._lose_followers,
            "transfer-under-load": self._transfer_under_load,
            "transfer-and-return": self._transfer_and_return,
            "early-election": self._disconnect_follower,
            "re-election": self._reelect_leader,
            "slow-leader": self._slow_down_leader,
            "slow-leader-and-follower": partial(self._slow_down_leader, slow_count=1),
            "slow-leader-again": self._slow_down_leader_twice,
            "equally-slow-disks": self._slow_down_all,
            "sync-hiccup": self._slow_down_briefly,
            "hung-leader": self._hang_leader,
            "overtaken-write": self._replace_leader_during_write,
            "slower-leader": self._slow_down_after_late_commit,
            "hung-sync": self._hang_one_sync,
            "recovered-followers": self._let_followers_recover,
            "swapped-releases": self._swap_releases,
            "mass-expiry": self._end_many_holds,
        }
        self.actions: Actions = {kind: partial(self._run, each) for kind, each in scripts.items()}

    def _run(self, script: LeaderScript, fault: Fault, rng: Rng) -> Script:
        failure = "the healthy cluster did not settle on one leader and the configured timeouts"
        leader = yield Step(self._find_calm_leader, CALM_WITHIN, failure)
        followers = [each for each in self._cluster.servers if each is not leader]
        self._world.note(f"script {fault.kind} on {leader.name}")
        self._context.count(fault.kind)
        try:
            yield from script(leader, rng.sample(followers, len(followers)), rng)
        finally:
            self._network.heal()
            for server in self._cluster.servers:
                server.delay_syncs(0)
                if server.name in self._slowed:
                    server.kill()
                server.start()
            self._slowed.clear()

    # Late acknowledgements.

    def _deliver_acks_late(self, leader: Server, followers: list[Server], rng: Rng) -> Script:
        """Delay the followers' messages until just after the leader has stepped down, and check that it resumes its term."""
        term = _kernel(leader).term
        yield from self._silence_followers(leader, followers)
        yield rng.below(150 * MILLISECOND)
        for follower in followers:
            self._network.unblock(follower.name, leader.name)
        yield Step(
            lambda: _kernel(leader).is_leader and _kernel(leader).term == term,
            PROMPTLY,
            f"{leader.name} did not resume term {term} after a quorum's late acknowledgements",
        )
        yield rng.choice((100, 2_200)) * MILLISECOND  # the longer time shows a missing resend
        leader.kill()  # its followers must notice that long before an election timeout
        yield Step(
            lambda: all(_kernel(each).leader != leader.name for each in followers),
            PROMPTLY,
            f"the followers of {leader.name} started no election after its connections had closed",
        )

    def _deliver_acks_after_election(
        self, leader: Server, followers: list[Server], rng: Rng
    ) -> Script:
        """Deliver delayed acknowledgements to a leader that has already been replaced, so that it resumes its old term.

        Then check that it adopts the new term from a follower's responses alone, without hearing from the new leader.
        """
        new = yield from self._replace_silenced_leader(leader, followers)
        others = [each for each in followers if each is not new]
        for other in others:
            self._network.unblock(other.name, leader.name)
        yield rng.between(20, 200) * MILLISECOND
        self._network.unblock(leader.name, others[0].name)
        yield self._expect_term(leader, _kernel(new).term)

    def _deliver_acks_in_newer_term(
        self, leader: Server, followers: list[Server], rng: Rng
    ) -> Script:
        """Deliver a quorum's acknowledgements of the old term to a deposed leader that already follows its successor."""
        new = yield from self._replace_silenced_leader(leader, followers)
        self._network.unblock(new.name, leader.name)
        yield self._expect_term(leader, _kernel(new).term)
        yield rng.below(50 * MILLISECOND)
        for follower in followers:
            self._network.unblock(follower.name, leader.name)
        yield 50 * MILLISECOND

    def _silence_followers(self, leader: Server, followers: list[Server]) -> Script:
        earliest, latest = QUORUM_CHECK
        self._slowed.add(leader.name)
        self._block((each, leader) for each in followers)
        yield earliest
        if not _kernel(leader).is_leader:
            self._report(f"{leader.name} stepped down before its quorum check had timed out")
        yield Step(
            lambda: not _kernel(leader).is_leader,
            latest - earliest,
            f"{leader.name} did not step down after its quorum check",
        )

    def _replace_silenced_leader(
        self, leader: Server, followers: list[Server]
    ) -> Generator[Any, Any, Server]:
        outgoing = [(leader, each) for each in followers]
        self._context.after(QUORUM_CHECK[0] // 2 * self._world.pace, self._block, outgoing)
        yield from self._silence_followers(leader, followers)
        # Any later, the silent connections would time out and drop the acknowledgements.
        new: Server = yield Step(lambda: self._cluster.find_successor(leader), 1_400 * MILLISECOND)
        return new

    def _expect_term(self, server: Server, term: int) -> Step:
        failure = f"{server.name} did not adopt term {term} from a peer"
        return Step(lambda: _kernel(server).term >= term, PROMPTLY, failure)

    # Followers and transfers.

    def _lose_followers(self, leader: Server, followers: list[Server], rng: Rng) -> Script:
        """Cut off, disconnect or kill one follower at a time, and check that the leader stays leader in the same term."""
        term, (isolated, other, *_) = _kernel(leader).term, followers
        self._block([(leader, isolated)])
        yield from self._expect_barriers([isolated], CUT_OFF_WITHIN, succeed=False)
        yield from self._expect_barriers([isolated], PROMPTLY, succeed=False)
        self._network.unblock(leader.name, isolated.name)
        reconnected_at = self._world.now
        yield lambda: _kernel(isolated).leader
        yield from self._expect_barriers([isolated], 2 * PROMPTLY, succeed=True)
        for _ in range(2):  # each reset drops the operations that were being forwarded
            self._block([(other, leader)])
            yield rng.between(100, 200) * MILLISECOND
            self._network.reset(other.name, leader.name)
            self._network.unblock(other.name, leader.name)
            yield SECOND
        other.kill()
        yield max(GRACE_PERIOD_OVER - (self._world.now - reconnected_at) // self._world.pace, 0)
        if (_kernel(leader).term, _kernel(leader).is_leader) != (term, True):
            self._report(f"{leader.name} was deposed, although it lost only one follower at a time")

    def _transfer_under_load(self, leader: Server, followers: list[Server], rng: Rng) -> Script:
        """Transfer leadership while no follower has the whole log. Requests at every node must wait for the new leader."""
        self._block((leader, each) for each in followers)
        yield rng.between(50, 150) * MILLISECOND
        self._context.request_transfer(leader)
        yield rng.between(1, 50) * MILLISECOND
        for follower in followers:
            self._network.unblock(leader.name, follower.name)
        yield from self._expect_barriers(self._cluster.servers, PROMPTLY, succeed=True)
        failure = f"{leader.name} did not transfer its leadership"
        yield Step(lambda: self._cluster.find_successor(leader), PROMPTLY, failure)

    def _transfer_and_return(self, leader: Server, followers: list[Server], _: Rng) -> Script:
        """Transfer leadership away and back while one follower hears nothing, and check that its requests are still answered.

        That follower forwards one request during each of the three terms.
        """
        unaware, *others = followers
        self._block((each, unaware) for each in (leader, *others))
        calls = submit_barriers([unaware])
        yield 15 * MILLISECOND
        self._context.request_transfer(leader)
        new = yield Step(lambda: self._cluster.find_successor(leader), PROMPTLY)
        calls += submit_barriers([unaware])
        yield from self._return_leadership(new, leader)
        calls += submit_barriers([unaware])
        yield 15 * MILLISECOND
        self._network.heal()
        failure = f"the requests at {unaware.name} got no response after two transfers"
        yield Step(lambda: all(each.done() for each in calls), 2 * PROMPTLY, failure)

    def _return_leadership(self, new: Server, old: Server) -> Script:
        """Transfer leadership from `new` back to `old`, after blocking other followers so that `old` is chosen as the target."""
        yield Step(lambda: _kernel(new).has_own_term_commit, PROMPTLY)
        others = [each for each in self._cluster.servers if each not in (new, old)]
        self._block((each, new) for each in others[: (len(others) + 1) // 2])
        submit_barriers([new])
        yield 15 * MILLISECOND
        self._context.request_transfer(new)
        yield Step(lambda: _kernel(old).has_own_term_commit, PROMPTLY)

    def _reelect_leader(self, leader: Server, followers: list[Server], rng: Rng) -> Script:
        """Make the leader step down while operations are queued, and elect it again without a restart.

        Then check that it has not executed a queued acquire that it had already given up.
        """
        term, servers = _kernel(leader).term, self._cluster.servers
        self._block((one, other) for one in servers for other in followers if one is not other)
        yield from fill_log(self._cluster.servers)
        key, last_index = f"{PREFIX}abandoned-{term}", _kernel(leader).last_index
        assert leader.actor is not None
        assert leader.node is not None
        acquire = Acquire((key,), f"abandoned-{term}", TTL_MS_MAX, request_id="only")
        call = leader.actor.create_task(leader.node.submit(acquire))
        yield call.done  # the leader has stepped down, and given up its callers
        was_only_queued = _kernel(leader).last_index == last_index
        yield rng.below(100 * MILLISECOND)
        for follower in followers:
            self._network.reset(leader.name, follower.name)
            self._network.unblock(leader.name, follower.name)
        yield lambda: _kernel(leader).has_own_term_commit and _kernel(leader).term > term
        self._network.heal()
        yield lambda: all(_kernel(each).leader for each in servers)
        yield from self._expect_barriers(servers, 2 * PROMPTLY, succeed=True)
        grants = self._cluster.invariants.tokens.values()
        if was_only_queued and (acquire.session, acquire.keys) in grants:
            self._report(f"{leader.name} resent an acquire whose caller may have repeated it")

    def _disconnect_follower(self, leader: Server, followers: list[Server], _: Rng) -> Script:
        """Reset the leader's connection to an up-to-date follower, and check that this follower cannot depose the leader."""
        term = _kernel(leader).term
        self._block((each, leader) for each in followers)
        yield from fill_log(self._cluster.servers)
        self._network.reset(leader.name, followers[0].name)
        yield 150 * MILLISECOND
        self._network.heal()
        yield 50 * MILLISECOND
        if any(_kernel(each).term > term for each in followers):
            self._report(f"{leader.name} was deposed by one follower that had lost its connection")
        self._slowed.add(leader.name)

    def _expect_barriers(self, servers: list[Server], timeout: int, *, succeed: bool) -> Script:
        calls, names = submit_barriers(servers), ", ".join(each.name for each in servers)
        failure = f"a read barrier at {names} got no response"
        yield Step(lambda: all(each.done() for each in calls), timeout, failure)
        if wrong := [each.result() for each in calls if (each.result() is None) != succeed]:
            self._report(f"a read barrier at {names} had the outcome {wrong[0] or 'passed'}")

    # Slow disks.

    def _slow_down_leader(
        self, leader: Server, followers: list[Server], rng: Rng, slow_count: int = 0
    ) -> Script:
        """Slow down the leader's disk until it transfers leadership, and then cut its power at about the time of the handover.

        Up to `slow_count` followers are slowed down too, as long as the others form a quorum.
        """
        slow_count = min(slow_count, (len(followers) - 2) // 2)
        new = yield from self._await_transfer(leader, followers[:slow_count], rng)
        if new.sync_delay:
            self._report(f"{leader.name} transferred leadership to {new.name}, whose disk is slow")
        yield rng.below(200 * MILLISECOND)
        leader.lose_power(rng)

    def _slow_down_leader_twice(self, leader: Server, _: list[Server], rng: Rng) -> Script:
        """Slow down the leader's disk until it transfers leadership, then make it leader again and slow its disk down once more.

        Check that it starts no second transfer within `HOLD_DOWN`.
        """
        began = self._world.now
        new = yield from self._await_transfer(leader, [], rng)
        leader.delay_syncs(0)
        yield self._find_calm_leader_with_any_timeouts
        yield from self._return_leadership(new, leader)
        self._network.heal()
        transfers = _kernel(leader).stats.slow_disk_transfers
        leader.delay_syncs(SLOW_SYNCS_MS[2] * MILLISECOND * self._world.pace)
        yield 2_200 * MILLISECOND
        is_held_down = self._world.now - began < HOLD_DOWN * self._world.pace
        if is_held_down and _kernel(leader).stats.slow_disk_transfers > transfers:
            self._report(f"{leader.name} started two transfers within its hold-down time")

    def _await_transfer(
        self, leader: Server, slow_followers: list[Server], rng: Rng
    ) -> Generator[Any, Any, Server]:
        self._delay_syncs([leader, *slow_followers], rng.choice(SLOW_SYNCS_MS))
        yield Step(
            lambda: _kernel(leader).stats.slow_disk_transfers or not _kernel(leader).is_leader,
            SLOW_LEADER_TRANSFER_WITHIN,
            f"{leader.name} has a slow disk, and did not start a transfer",
        )
        # If an election came first, the script gives up here.
        yield Step(lambda: _kernel(leader).stats.slow_disk_transfers, timeout=0)
        new: Server = yield Step(lambda: self._cluster.find_successor(leader), 2 * SECOND)
        return new

    def _slow_down_all(self, leader: Server, followers: list[Server], rng: Rng) -> Script:
        """Slow down all disks equally, and check that the leader starts no leadership transfer, which would gain nothing."""
        self._delay_syncs([leader, *followers], rng.choice(SLOW_SYNCS_MS))
        yield from self._expect_no_transfer(
            leader, 2_500 * MILLISECOND, "all disks are equally slow"
        )
        for server in self._cluster.servers:
            server.lose_power(rng)

    def _slow_down_after_late_commit(
        self, leader: Server, followers: list[Server], _: Rng
    ) -> Script:
        """Make the leader's disk less than three times as slow as a recent commit, and check that it starts no transfer."""
        self._block((each, leader) for each in followers)
        submit_barriers([leader])
        yield 130 * MILLISECOND
        self._network.heal()
        yield 20 * MILLISECOND
        self._delay_syncs(followers, 0)
        self._delay_syncs([leader], SLOW_SYNCS_MS[2])
        yield from self._expect_no_transfer(leader, 2_500 * MILLISECOND, "the gain is small")

    def _let_followers_recover(self, leader: Server, followers: list[Server], rng: Rng) -> Script:
        """Slow down all disks, and heal the followers'. The leader must hand over, but only once their slow commits are old."""
        self._delay_syncs([leader, *followers], SLOW_SYNCS_MS[1])
        yield SECOND
        self._delay_syncs(followers, 0)
        yield from self._expect_no_transfer(leader, 3_500 * MILLISECOND, "commits were just slow")
        yield from self._await_transfer(leader, [], rng)

    def _hang_one_sync(self, leader: Server, followers: list[Server], _: Rng) -> Script:
        """Hang the leader's disk, and check that it hands over once the sync has outlasted the shortest election timeout."""
        self._delay_syncs([leader], SLOW_SYNCS_MS[0])  # so that it stops writing in place
        self._delay_syncs(followers, 0)
        yield 300 * MILLISECOND
        leader.hang_disk(self._world.now + 1_200 * MILLISECOND * self._world.pace)
        submit_barriers([leader])
        yield from self._expect_no_transfer(leader, PROMPTLY, "its sync has only just begun")
        failure = f"{leader.name} has a hung sync, and did not start a transfer"
        yield Step(lambda: _kernel(leader).stats.slow_disk_transfers, 400 * MILLISECOND, failure)
        yield SECOND

    def _expect_no_transfer(self, leader: Server, duration: int, reason: str) -> Script:
        yield duration
        if _kernel(leader).stats.slow_disk_transfers:
            self._report(f"{leader.name} started a transfer, although {reason}")

    def _slow_down_briefly(self, leader: Server, _: list[Server], rng: Rng) -> Script:
        """Slow down the leader's disk briefly, and check that it starts no leadership transfer and that its timeouts recover."""
        self._delay_syncs([leader], rng.choice(SLOW_SYNCS_MS[:2]))
        yield 700 * MILLISECOND
        leader.delay_syncs(0)
        yield from self._expect_no_transfer(leader, 400 * MILLISECOND, "it was slow only briefly")
        failure = f"the timeouts of {leader.name} did not recover with its disk"
        yield Step(lambda: not _kernel(leader).timing.backoff_ms, 3 * SECOND, failure)

    def _hang_leader(self, leader: Server, followers: list[Server], rng: Rng) -> Script:
        """Hang the leader's disk while the followers are cut off from each other, so that they cannot elect another leader.

        The hang is longer than the most by which one log entry may advance the replicated clock.
        """
        self._block((one, other) for one in followers for other in followers if one is not other)
        duration = rng.between(550, 1_200) * MILLISECOND
        self._slowed.add(leader.name)
        leader.hang_disk(self._world.now + duration * self._world.pace)
        yield duration + 2 * PROMPTLY

    def _replace_leader_during_write(
        self, leader: Server, followers: list[Server], rng: Rng
    ) -> Script:
        """Hold up the leader's write of entries that no follower has, until a successor has replaced them. Then cut its power."""
        self._delay_syncs([leader], SLOW_SYNCS_MS[0])  # so that it stops writing in place
        yield 150 * MILLISECOND
        leader.delay_syncs(0)
        yield lambda: self._find_calm_leader_with_any_timeouts() is leader
        leader.hang_disk(self._world.now + OVERTAKEN_WRITE * self._world.pace)
        self._block((leader, each) for each in followers)
        submit_barriers([leader])
        yield 15 * MILLISECOND
        for follower in followers:
            self._network.reset(leader.name, follower.name)
        yield Step(lambda: self._cluster.find_successor(leader), OVERTAKEN_WRITE)
        self._network.heal()
        yield rng.between(OVERTAKEN_WRITE // 2, 2 * OVERTAKEN_WRITE)
        leader.lose_power(rng)

    def _delay_syncs(self, servers: list[Server], delay_ms: int) -> None:
        for server in servers:
            self._slowed.add(server.name)
            server.delay_syncs(delay_ms * MILLISECOND * self._world.pace)

    # Other duties of a leader.

    def _swap_releases(self, leader: Server, followers: list[Server], _: Rng) -> Script:
        """Upgrade all nodes but a stopped one, which has reported the new release and returns with the old one.

        If the leader raises the format level meanwhile, that node stops itself, which is a violation.
        """
        level = leader.level
        self._slowed.update(self._cluster.names)
        for server in self._cluster.servers:
            server.upgrade()
            server.start()
        leader.install_old_version(level)
        new = yield self._find_calm_leader
        absent = next(each for each in followers if each is not new)
        absent.install_old_version(level)
        absent.kill()
        leader.upgrade()
        leader.start()
        yield 1_500 * MILLISECOND

    def _end_many_holds(self, leader: Any, _: list[Server], rng: Rng) -> Script:
        """Close a session with many holds, and check that the leader drives their cleanup, for which time alone is too slow."""
        call = leader.actor.create_task(end_many_holds(leader.node, MANY_HOLDS, rng))
        yield call.done
        state = leader.node._table.machine_in_any_state.state
        failure = f"{leader.name} did not clean up {MANY_HOLDS} ended holds"
        yield Step(lambda: call.result() not in state.sessions, 2 * PROMPTLY, failure)

    # The cluster.

    def _find_calm_leader(self) -> Server | None:
        """Return the leader if the cluster is healthy and no node has lengthened its timeouts, and None otherwise."""
        leader = self._find_calm_leader_with_any_timeouts()
        has_backoff = leader and any(_kernel(s).timing.backoff_ms for s in self._cluster.servers)
        return None if has_backoff else leader

    def _find_calm_leader_with_any_timeouts(self) -> Server | None:
        cluster, leader = self._cluster, self._cluster.leader
        if leader is None or not _kernel(leader).has_own_term_commit:
            return None
        if len(cluster.liveness.find_healthy_majority(CALM_PERIOD)) < len(cluster.servers):
            return None
        is_followed = all(_kernel(each).leader == leader.name for each in cluster.servers)
        slowest_match = min(_kernel(leader).match_index.values(), default=0)
        return leader if is_followed and slowest_match == _kernel(leader).last_index else None

    def _block(self, directions: Iterable[tuple[Server, Server]]) -> None:
        for sender, receiver in directions:
            self._network.block(sender.name, receiver.name)

    def _report(self, violation: str) -> None:
        self._cluster.invariants.report_violation(violation)


def _kernel(server: Server) -> Kernel:
    assert server.engine is not None, f"{server.name} has stopped during a script"
    assert server.engine.kernel is not None
    return server.engine.kernel
