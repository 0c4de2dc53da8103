"""Disasters: several kinds of damage on several nodes at once, combined with lagging, lost, joining and leaving nodes.

The property: when the faults end, and a quorum of journals and one copy of the records are intact, the cluster serves again without
an operator, and every running node ends with intact files. The node with that copy, the *keeper*, suffers only faults that pass or
that spare its records.

    time 0  members may change, and a node may fall behind the others' journals
    time 1  a minority may be lost, and each remaining node is harmed in one way
    time 2  journals, votes and small files are damaged; the scrub or a clean stop rewrites them, and the power may fail meanwhile
    time 3  the faults end, except that one snapshot transfer is interrupted
    time 4  the remaining nodes must serve; then the lost nodes return, and must serve too

Each choice is drawn without replacement (`_deal`), so that one run covers every kind of damage.
"""

from __future__ import annotations

import contextlib
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast

from holdfast_coordinator.raft.snapshot import members_file, snapshots
from holdfast_jepsen.doubles.memory_disk import Unlink
from holdfast_jepsen.doubles.memory_paths import MemoryPath
from holdfast_jepsen.sim.checker.stores import check_files
from holdfast_jepsen.sim.membership import ChangingCluster
from holdfast_jepsen.sim.nemesis.damage import is_snapshot_file_damaged
from holdfast_jepsen.sim.nemesis.scripts import Script, Step, fill_log
from holdfast_jepsen.sim.node import disk_faults
from holdfast_jepsen.sim.node.server import DATA_DIR
from holdfast_jepsen.units import MILLISECOND, SECOND

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.nemesis.context import Actions, FaultContext
    from holdfast_jepsen.sim.nemesis.damage import DamageFaults
    from holdfast_jepsen.sim.node.server import Server


DISASTERS: Final = "disasters"
RECOVERY_TIMEOUT: Final = 30 * SECOND
"""The time for a recovery: a scrub, a recheck, the election of a damaged node, a hand-over and two transfers, with repeats."""


class Disasters:
    """Injects combined damage into several nodes, repeatedly, until the fault phase ends.

    The nodes must run `StreamEngine` and keep record stores.
    """

    def __init__(self, context: FaultContext, damage: DamageFaults) -> None:
        self._context = context
        self._cluster = cast("ChangingCluster", context.cluster)
        self._mark_damaged = damage.mark_damaged
        self._may_forget_members = damage.may_forget_members
        self._decks: dict[str, list[Any]] = {}
        self._passing = contextlib.ExitStack()
        """The callbacks that undo the temporary faults."""
        self.actions: Actions = {DISASTERS: lambda _, rng: self._run_series(rng)}

    def _deal[T](self, deck: str, *cards: T) -> T:
        """Draw one of `cards` without replacement for the choice named `deck`. Start again when all cards have been drawn."""
        if not self._decks.get(deck):
            self._decks[deck] = self._rng.sample(cards, len(cards))
        card: T = self._decks[deck].pop()
        self._cluster.world.note(f"disaster: {deck}: {getattr(card, '__name__', card)}")
        return card

    def _toss(self, deck: str) -> bool:
        return self._deal(deck, True, False)

    def _run_series(self, rng: Rng) -> Script:
        self._rng = rng
        yield from self._expect_service(lambda: self._cluster.servers, "at its start")
        yield from self._lose_all_stores_of_young_cluster()
        self._decks |= {
            "members": ["unchanged"],
            "laggard": [False],
            "lost minority": [False],
            "other": [self._lose_snapshot],
        }
        while True:  # the heal closes the script
            yield from self._expect_service(lambda: self._cluster.servers, "with all nodes")
            self._may_forget_members.clear()
            with self._passing:
                yield from self._run_disaster()
            self._context.count(DISASTERS)

    def _lose_all_stores_of_young_cluster(self) -> Script:
        """Damage every node's records while the journals still begin at the first entry, so that the records can be rebuilt."""
        servers = self._cluster.servers
        compactors = [_engine(each).compactor for each in servers]
        config = servers[0].settings.compaction
        for compactor in compactors:
            compactor._config = replace(config, keep_entries=1 << 30)
        yield from self._take_snapshots(servers[0])
        for server, compactor in zip(servers, compactors, strict=True):
            compactor._config = config
            self._spoil_records(server)
            self._mark_damaged(server, "with its whole journal")
        yield from self._take_snapshots(servers[0])

    def _run_disaster(self) -> Script:
        cluster, rng = self._cluster, self._rng
        change = self._deal("members", "unchanged", "changed", "changed", "changed", "changing")
        if change == "changed" or (change == "changing" and len(cluster.servers) > 3):
            self._change_members(adds=len(cluster.servers) <= 3)
            yield from self._expect_service(lambda: cluster.servers, "after a change of members")
        keeper, *others = rng.sample(cluster.servers, len(cluster.servers))
        others.sort(key=lambda each: each is not cluster.leader)
        laggard = others[0] if self._toss("laggard") else None
        if laggard is not None:
            yield from self._kill_with_uncommitted_entries(laggard)
        yield from self._take_snapshots(keeper)
        if change == "changing":
            self._change_members(adds=True)
        elif laggard is not None or self._deal("lost minority", True, True, False):
            for _ in range(len(others) // 2):
                others.pop().kill()
            if laggard is not None:  # nothing commits now, so there will be no later snapshot
                yield 200 * MILLISECOND
                keeper.take_snapshot()
                yield SECOND
        self._harm(keeper, others, laggard)
        remaining = [each for each in cluster.servers if each.actor or each in (keeper, *others)]
        for server in remaining:
            server.start()
        yield rng.choice((100, 100, 4_500)) * MILLISECOND
        if self._toss("rewrite"):
            yield from self._damage_rewritable_files(rng.sample(remaining, rng.between(1, 2)))
        self._passing.close()
        self._interrupt_transfer(others[0])
        yield from self._expect_service(lambda: remaining, f"from the records of {keeper.name}")
        self._passing.close()
        rng.choice(remaining).lose_power(rng)  # what was repaired must be durable
        for server in cluster.servers:
            server.start()

    def _kill_with_uncommitted_entries(self, server: Server) -> Script:
        """Kill a node. If it leads, it first appends entries that no other node gets."""
        network, others = self._cluster.network, set(self._cluster.names) - {server.name}
        for name in sorted(others):
            network.block(server.name, name)
        yield from fill_log([server])
        server.kill()
        for name in sorted(others):
            network.unblock(server.name, name)

    def _change_members(self, *, adds: bool) -> None:
        cluster = self._cluster
        if cluster.may_change(adds=adds):
            server = self._rng.choice(cluster.spares if adds else cluster.servers)
            if adds:
                server.kill()
                cluster.replace_disk(server)
                server.peers = cluster.names  # its cluster.yml is up to date
            cluster.begin_change(server, adds=adds)

    def _take_snapshots(self, keeper: Server) -> Script:
        """Make the running nodes trim their journals, and wait until `keeper` has every entry that another node may still trim."""
        running = [each for each in self._cluster.servers if each.actor]
        wanted = 3 + max(_engine(each).last_index for each in running)
        yield Step(
            lambda: all(_engine(each).applied_index >= wanted for each in running),
            RECOVERY_TIMEOUT,
            "a healthy majority does not commit",
        )
        for server in running:
            server.take_snapshot()
        yield Step(
            lambda: all(
                each._resources.snapshot_index >= wanted
                and each.applied_index <= _engine(keeper).commit_index
                for each in map(_engine, running)
            ),
            RECOVERY_TIMEOUT,
            "healthy nodes take no snapshot",
        )

    def _expect_service(self, servers: Callable[[], list[Server]], when: str) -> Script:
        cluster = self._cluster
        yield Step(
            lambda: (
                all(
                    each.node and each.node.is_ready and not each.needs_repair for each in servers()
                )
                and not cluster.is_changing
            ),
            RECOVERY_TIMEOUT,
            f"the cluster does not recover {when}",
        )
        hashes: dict[int, bytes] = {}
        for server in servers():
            if (node := server.node) and node.is_table_readable:
                state = node.machine.state_hash()
                if hashes.setdefault(_engine(server).applied_index, state) != state:
                    cluster.invariants.report_violation(f"{server.name} has another state {when}")
            for wrong in check_files([each.name for each in _root(server).iterdir()]):
                cluster.invariants.report_violation(f"{server.name}: {wrong}")

    # Harm to snapshots and stores.

    def _harm(self, keeper: Server, others: list[Server], laggard: Server | None) -> None:
        passing = self._fail_reads, self._hide_files_at_start
        mild = (*passing, self._spoil_history, self._spoil_history, self._spoil_snapshot_file)
        severe = (*passing, self._spoil_records, self._spoil_records, self._lose_snapshot, self._lose_snapshot)  # fmt: skip
        harm = self._deal(f"keeper{' of a laggard' if laggard else ''}", *mild)
        if harm in passing and self._toss("history of the keeper too"):
            self._spoil_history(keeper)
        harm(keeper)
        self._mark_damaged(keeper, "as the keeper")
        for server in others:
            if server is not laggard:
                self._deal("other", *severe)(server)
            elif _list_snapshots(server) and self._toss("laggard forgets the members"):
                # It need not lead, so the nodes of its cluster.yml suffice.
                self._lose_snapshot(server)
                self._spoil(server, _root(server) / members_file.NAME)
                self._may_forget_members.add(server.name)
                server.peers = tuple(name for name in self._cluster.names if name != server.name)
            elif _list_snapshots(server) and self._toss("laggard loses records"):
                self._spoil(server, self._choose_table(server, "records", "order"))
            self._mark_damaged(server, "in a disaster")

    def _fail_reads(self, server: Server) -> None:
        self._passing.callback(self._flip(server, self._choose_table(server, "records", "order")))
        self._report_damage(server)

    def _hide_files_at_start(self, server: Server) -> None:
        server.kill()
        files = _list_snapshots(server)[-1], self._choose_table(server, "records", "order")
        self._passing.callback(self._flip(server, files[self._deal("hidden file", 0, 0, 1)]))
        if self._toss("hidden members"):
            self._passing.callback(self._flip(server, _root(server) / members_file.NAME))
            self._may_forget_members.add(server.name)

    def _spoil_history(self, server: Server) -> None:
        self._spoil(server, self._choose_table(server, "history"))

    def _spoil_snapshot_file(self, server: Server) -> None:
        self._spoil(server, _list_snapshots(server)[-1])
        finder = self._deal("finder", "scrub", "repair", "clean stop")
        if finder == "repair":
            self._report_damage(server)
        elif finder == "clean stop":
            _stop_cleanly(server)

    def _spoil_records(self, server: Server) -> None:
        self._spoil(server, self._choose_table(server, "records", "order"))
        self._report_damage(server)

    def _lose_snapshot(self, server: Server) -> None:
        server.kill()
        self._spoil(server, _list_snapshots(server)[-1])

    def _report_damage(self, server: Server) -> None:
        world = self._cluster.world
        world.at(world.now, _engine(server).report_damage, "a failed read", actor=server.actor)

    def _choose_table(self, server: Server, *folders: str) -> MemoryPath:
        store = _root(server) / snapshots.attachments_name(_list_snapshots(server)[-1].name)
        return self._rng.choice([file for each in folders for file in (store / each).glob("*.sst")])

    def _spoil(self, server: Server, path: MemoryPath) -> None:
        """Damage a file permanently, by flipping one of its bits or by removing it."""
        if self._deal("spoiled file", "flipped", "removed") == "flipped":
            self._flip(server, path)
            return
        removal = Unlink(path.parent.resolve_directory(), path.name)
        server.disk._seen.apply_change(removal)
        server.disk._safe.apply_change(removal)

    def _flip(self, server: Server, path: MemoryPath) -> Callable[[], None]:
        """Flip a bit of a file, and return the function that flips it back, under whatever name the file has by then."""
        inode = server.disk._seen.names[path.parent.resolve_directory()][path.name]
        data = server.disk._safe.bytes.get(inode) or path.read_bytes()
        offset = self._rng.choice([at for at, byte in enumerate(data) if byte])

        def flip() -> None:
            for state in (server.disk._seen, server.disk._safe):
                if offset < len(state.bytes.get(inode, b"")):
                    state.bytes[inode][offset] ^= 1

        flip()
        return flip

    # Harm to what a node has in memory, and to a transfer.

    def _damage_rewritable_files(self, servers: list[Server]) -> Script:
        """Damage the journal and one small file of each node, make the node rewrite both files, and then restart the node."""
        for server in servers:
            engine, root = _engine(server), _root(server)
            name = self._deal("small file", "vote", "vote", "peers", "boot", members_file.NAME)
            if name != members_file.NAME or engine.store.newest is not None:
                self._spoil(server, root / name)
            segment = self._rng.choice(root.glob("journal-*.segment"))
            self._flip(server, segment)
            self._passing.callback(_stop_and_start_if_running, server, engine)
            ending = self._deal("rewriter", "scrub", "clean stop", "power cut")
            if ending == "scrub":
                engine._resources.scrubber._rewritable_due_at = 0.0
                failure = f"{server.name} keeps its damaged journal"
                yield Step(partial(_is_gone, segment), RECOVERY_TIMEOUT, failure)
                yield self._deal("use of the new files", 0, SECOND)
            elif ending == "power cut":
                die = partial(server.crash, loses_power=True)
                server.set_disk_error(disk_faults.CrashAt("remove", "journal-", 0, die))
            if ending != "scrub":
                _stop_cleanly(server)
            server.clear_disk_errors()
            if ending == "scrub" and not is_snapshot_file_damaged(engine.store):
                server.lose_power(self._rng)
            server.start()
        yield 100 * MILLISECOND

    def _interrupt_transfer(self, server: Server) -> None:
        """Crash a node while it receives a snapshot. Sometimes also add a member, and damage an already received file."""

        def restart() -> None:
            parts = _root(server) / snapshots.PARTS_NAME
            received = parts.iterdir() if parts.is_dir() else ()
            files = [each for each in received if any(each.read_bytes())]
            if files and self._toss("damaged part"):
                self._flip(server, self._rng.choice(files))
                self._mark_damaged(server, "in a received file")
            server.start()

        def die() -> None:
            server.clear_disk_errors()
            if len(self._cluster.servers) == 3 and self._toss("member added in a transfer"):
                self._context.after(0, partial(self._change_members, adds=True))
            self._context.after(100 * MILLISECOND * server.world.pace, restart)
            server.crash(loses_power=self._rng.chance(0.3))

        steps = self._rng.between(8, 40)
        server.set_disk_error(disk_faults.CrashAt("create", snapshots.PARTS_NAME, steps, die))
        self._passing.callback(server.clear_disk_errors)


def _engine(server: Server) -> Any:
    return server.engine


def _root(server: Server) -> MemoryPath:
    return MemoryPath(server.disk, DATA_DIR)


def _list_snapshots(server: Server) -> list[MemoryPath]:
    return [each for each in _root(server).iterdir() if snapshots.parse_snapshot_index(each.name)]


def _is_gone(path: MemoryPath) -> bool:
    return not path.exists()


def _stop_cleanly(server: Server) -> None:
    server.try_call(_engine(server)._resources._rewrite_damaged_files)
    server.kill()


def _stop_and_start_if_running(server: Server, engine: object) -> None:
    """Restart the node cleanly if `engine` still runs, so that the node rewrites its damaged journal before any later kill."""
    if server.engine is engine:
        _stop_cleanly(server)
        server.start()
