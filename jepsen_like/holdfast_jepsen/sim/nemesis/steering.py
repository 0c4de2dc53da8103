"""Scripted faults that steer a cluster into Raft's rare situations, which random faults almost never reach.

* `divergent-logs`: a leader is elected while two voters that reach each other have different entries at one index.
* `figure-8`: an entry that a later leader has copied to a quorum is overwritten (Figure 8 of the Raft paper).
* `truncated-members`: a membership entry that was in effect on a node is truncated.
* `premature-change`: a leader is asked to add a member before it has committed an entry of its term.

A script uses only what a network can do: it delays appends, splits them, and cuts links. It counts as fired only if the situation
is then seen in the nodes' logs.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from holdfast_coordinator.raft.core.messages import Append
from holdfast_jepsen.nemesis.schedule import PREMATURE_CHANGE
from holdfast_jepsen.sim.membership import ChangingCluster
from holdfast_jepsen.sim.nemesis.scripts import fill_log
from holdfast_jepsen.sim.net.messages import links
from holdfast_jepsen.units import MILLISECOND

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterable, Sequence

    from holdfast_coordinator.raft.core.kernel import Kernel
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.nemesis.context import Actions, FaultContext
    from holdfast_jepsen.sim.nemesis.scripts import Script
    from holdfast_jepsen.sim.node.server import Server

RESTART_SHARE: Final = 0.3
"""The share of scripts in which the deposed leader restarts, and so reloads its stale entries from disk."""


class Steering:
    """Runs scripted fault sequences that steer Raft into rare states.

    They rewrite Raft messages in transit, so the simulated network must carry message objects rather than byte streams.
    """

    def __init__(self, context: FaultContext) -> None:
        self._context = context
        self._cluster = context.cluster
        self._network = context.cluster.network
        self._cut: set[tuple[str, str]] = set()
        self.actions: Actions = {
            "divergent-logs": lambda _, rng: self._run_and_heal(self._divergent_logs(rng)),
            "figure-8": lambda _, rng: self._run_and_heal(self._figure_8(rng)),
            "truncated-members": lambda _, rng: self._run_and_heal(self._truncated_members(rng)),
            PREMATURE_CHANGE: lambda _, rng: self._run_and_heal(self._premature_change(rng)),
        }

    # Scripts.

    def _divergent_logs(self, rng: Rng) -> Script:
        """Force an election between a node with a long log from an old term and nodes with shorter but newer logs.

        A node with a newer log must win.
        """
        old = yield from self._strand_entry()
        yield from fill_log([old])
        self._isolate(old, rng)
        self._limit_appends(_first_index_of_term)
        new = yield lambda: self._cluster.find_successor(old)
        index = _first_index_of_term(new)
        yield lambda: _commit_index(new) >= index
        voters = [old, *self._witnesses(rng, old, new)]
        term = _term(new)
        self._connect_only(voters)
        have_diverged = len({_term_at(each, index) for each in voters} - {None}) > 1
        yield lambda: any(_term(each) > term and _leads(each) for each in voters)
        if have_diverged:
            self._context.count("divergent-logs")

    def _figure_8(self, rng: Rng) -> Script:
        """Reproduce Figure 8 of the Raft paper, in which an entry is overwritten although a quorum has stored it.

        Two leaders write different entries at one index. The older entry is copied to a quorum, and then the node with the newer
        entry is elected.
        """
        yield self._replicated_leader
        first = yield from self._strand_entry()
        self._isolate(first, rng)
        self._limit_appends(lambda leader: _first_index_of_term(leader) - 1)
        second = yield lambda: self._cluster.find_successor(first)
        index, second_term = _first_index_of_term(second), _term(second)
        witnesses = self._witnesses(rng, first, second)
        self._connect_only([first, *witnesses])
        yield lambda: _leads(first) and _term(first) > second_term
        old_term = _term_at(first, index)
        if old_term is None or old_term >= second_term:
            return
        yield lambda: all(_match_index(first, each) >= index for each in witnesses)
        self._limit_appends(None)
        self._connect_only([second, *witnesses])
        yield lambda: all(_term_at(each, index) == second_term for each in witnesses)
        self._context.count("figure-8")

    def _truncated_members(self, rng: Rng) -> Script:
        """Make a leader append a membership change that no follower receives, and depose it so that the entry is truncated.

        Then force an election that cannot succeed without the vote of that former leader.
        """
        cluster = self._cluster
        if not isinstance(cluster, ChangingCluster):
            return
        old = yield lambda: cluster.may_change(adds=False) and self._replicated_leader()
        last = _last_index(old)
        self._limit_appends(lambda _: last)
        cluster.begin_change(
            rng.choice([each for each in cluster.servers if each is not old]), adds=False
        )
        try:
            index = yield lambda: _members_index(old) > last and _members_index(old)
        finally:
            cluster.abandon_change()
        term = _term(old)
        self._isolate(old, rng)
        self._limit_appends(None)
        new = yield lambda: self._cluster.find_successor(old)
        yield lambda: self._settled_leader() is new
        self._connect_only(cluster.servers)
        yield lambda: old.engine and _term(old) > term and _term_at(old, index) != term
        self._context.count("truncated-members")
        self._check_voters(old)
        voters, new_term = [old, *self._witnesses(rng, old, new)], _term(new)
        self._connect_only(voters)
        yield lambda: any(_term(each) > new_term and _leads(each) for each in voters)

    def _premature_change(self, rng: Rng) -> Script:
        """Keep a new leader from committing, while the operator asks it to add a member."""
        cluster = self._cluster
        if not isinstance(cluster, ChangingCluster):
            return
        old = yield self._settled_leader
        self._limit_appends(lambda leader: _first_index_of_term(leader) - 1)
        self._isolate(old, rng)
        yield lambda: self._cluster.find_successor(old) and cluster.may_change(adds=True)
        cluster.on_changed = lambda: self._context.count(PREMATURE_CHANGE)
        cluster.begin_change(rng.choice(cluster.spares), adds=True)
        yield 100 * MILLISECOND

    def _strand_entry(self) -> Generator[Callable[[], Any], Any, Server]:
        """Stop the replication of new entries, wait until the leader has appended one, and return the leader."""
        leader: Server = yield self._settled_leader
        last = _last_index(leader)
        self._limit_appends(lambda _: last)
        yield lambda: _last_index(leader) > last
        return leader

    def _check_voters(self, server: Server) -> None:
        """Report a violation if the set of voters that `server` uses differs from the latest membership in its log."""
        engine, watch = server.engine, self._cluster.invariants
        if engine is not None and engine.kernel is not None:
            counted = engine.kernel.latest_membership.voters
            if counted != (logged := watch.configurations.voters_in_log(engine.journal)):
                watch.report_violation(
                    f"{server.name} counts the voters {sorted(counted)}, but its log names {sorted(logged)}"
                )

    # The cluster.

    def _settled_leader(self) -> Server | None:
        """Return the leader if it has committed an entry of its term."""
        leader = self._cluster.leader
        is_settled = leader is not None and _commit_index(leader) >= _first_index_of_term(leader)
        return leader if is_settled else None

    def _replicated_leader(self) -> Server | None:
        """Return the leader if it has committed its whole log, and every voter has that log."""
        leader, voters = self._settled_leader(), self._cluster.invariants.configurations.voters
        if leader is None:
            return None
        followers = [s for s in self._cluster.servers if s.name in voters and s is not leader]
        indexes = {_commit_index(leader), *(_match_index(leader, each) for each in followers)}
        return leader if indexes == {_last_index(leader)} else None

    def _witnesses(self, rng: Rng, *rivals: Server) -> list[Server]:
        """Choose just enough other nodes to form a quorum with either of the rival leaders."""
        servers = self._cluster.servers
        others = [each for each in servers if each not in rivals]
        return rng.sample(others, min(len(servers) // 2, len(others)))

    # The network.

    def _isolate(self, server: Server, rng: Rng) -> None:
        self._connect_only([each for each in self._cluster.servers if each is not server])
        if rng.chance(RESTART_SHARE):
            server.kill()
            server.start()

    def _connect_only(self, servers: Iterable[Server]) -> None:
        """Open the links between these nodes, and cut all other links, dropping their messages in transit."""
        names = {server.name for server in servers}
        cut = {link for link in links(self._cluster.names) if not names.issuperset(link)}
        for link in sorted(cut - self._cut):
            self._network.block(*link)
            self._network.reset(*link)
        for link in sorted(self._cut - cut):
            self._network.unblock(*link)
        self._cut = cut

    def _limit_appends(self, last: Callable[[Server], int] | None) -> None:
        """Stop delivering each leader's log entries beyond the index `last(leader)`. Pass None to deliver all again."""
        self._network.rewrite = last and partial(self._trim_appends, last)

    def _trim_appends(
        self, last: Callable[[Server], int], sender: str, messages: Sequence[Any]
    ) -> list[Any]:
        """Return `messages` without the log entries beyond the index set by `_limit_appends`, as if those were still in transit."""
        kept = []
        for message in messages:
            if type(message) is not Append:
                kept.append(message)
                continue
            room = last(self._cluster.gateway.servers[sender]) - message.prev_index
            if room >= 0:
                kept.append(msgspec.structs.replace(message, entries=message.entries[:room]))
        return kept

    def _run_and_heal(self, script: Script) -> Script:
        try:
            yield from script
        finally:
            self._limit_appends(None)
            self._connect_only(self._cluster.servers)


def _leads(server: Server) -> bool:
    return server.engine is not None and server.engine.is_leader


def _term(server: Server) -> int:
    return 0 if server.engine is None else server.engine.term


def _kernel(server: Server) -> Kernel | None:
    return None if server.engine is None else server.engine.kernel


def _last_index(server: Server) -> int:
    return kernel.last_index if (kernel := _kernel(server)) else 0


def _commit_index(server: Server) -> int:
    return kernel.commit_index if (kernel := _kernel(server)) else 0


def _match_index(leader: Server, follower: Server) -> int:
    return kernel.match_index.get(follower.name, 0) if (kernel := _kernel(leader)) else 0


def _members_index(server: Server) -> int:
    return kernel.latest_membership.index if (kernel := _kernel(server)) else 0


def _term_at(server: Server, index: int) -> int | None:
    """Return the term of a node's entry, or None if its log does not have that index."""
    log: Any = server.engine and server.engine.journal  # of (command, index, term) tuples
    return log[index - log[0][1]][2] if log and log[0][1] <= index <= log[-1][1] else None


def _first_index_of_term(server: Server) -> int:
    """Return the index of the first entry of a node's current term, or the next free index if its log has no such entry."""
    index, term = _last_index(server), _term(server)
    while _term_at(server, index) == term:
        index -= 1
    return index + 1
