"""Flips bits in the files of live nodes, and checks that the cluster recovers by itself and loses no lock or done record.

The faults never overlap with each other or with other faults, and each flip must be gone before the next, so that a healthy copy
always exists. A flip is gone once the node is ready and its files verify: after a repair from a peer, after a salvage of the
history, or because a later snapshot no longer has the file. A flip in the journal or a small file is gone once the node has
rewritten that file and has started from it.
"""

from __future__ import annotations

import asyncio
import functools
from typing import TYPE_CHECKING, Final

from holdfast_jepsen.live.disks import bit_flips
from holdfast_jepsen.live.done_records import DoneRecords
from holdfast_jepsen.live.nemesis.outages import OutageNemesis
from holdfast_jepsen.live.processes import poll

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from pathlib import Path
    from typing import Any

    from holdfast_jepsen.live.disks.bit_flips import Flip
    from holdfast_jepsen.live.nemesis.outages import Outage
    from holdfast_jepsen.nemesis.schedule import Fault
    from holdfast_jepsen.rng import Rng

HEAL_TIMEOUT_SECONDS: Final = 90.0
"""The time for a scrub, a snapshot on the leader and its transfer, on a busy machine."""
REPAIRED_LOG_TEXT: Final = '"store_repaired"'
SALVAGED_LOG_TEXT: Final = '"history_salvaged"'


class DamageNemesis(OutageNemesis):
    """A cluster nemesis that also damages snapshots and record stores, while healthy clients hold locks and complete keys."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._records = DoneRecords()
        self._flips: list[Flip] = []
        self.has_flipped_history = False
        self._is_stuck = False
        """Whether a node has not healed, so that another flip could hit the last healthy copy."""
        faults: dict[str, Outage] = {
            "flip-follower": lambda f, r, _: self._flip_every_part(f, r, in_leader=False),
            "flip-leader": lambda f, r, _: self._flip_every_part(f, r, in_leader=True),
            "flip-stopped": self._flip_while_stopped,
            "flip-journal": self._flip_journal_and_small_file,
            "flip-leader-in-join": lambda f, r, _: self._flip_in_joins(f, r, in_leader=True),
            "flip-follower-in-join": lambda f, r, _: self._flip_in_joins(f, r, in_leader=False),
        }
        for kind, fault in faults.items():
            self._actions[kind] = functools.partial(self._with_records, fault)

    async def audit_damage(self) -> None:
        """If the run damaged files, check that every node is ready, has intact files and has every done record."""
        cluster, result = self._cluster, self.result
        flips, records = len(self._flips), len(self._records.results)
        if not records and not flips:
            return
        for name in cluster.names:
            if (wrong := await self._wait_until_intact(name)) is not None:
                result.violations.append(f"at the end {name} is not intact: {wrong}")
        result.violations += await self._records.find_losses(cluster)
        logs = "".join(map(cluster.log, cluster.names))
        repairs = logs.count(REPAIRED_LOG_TEXT)
        required = {
            "no bit was flipped": flips,
            "no node was repaired from a peer": repairs,
            "no done record was written during the damage": records,
        }
        result.doubts += [doubt for doubt, count in required.items() if not count]
        result.facts.append(
            f"flipped bits: {flips}; repairs from a peer: {repairs}; salvaged histories: {logs.count(SALVAGED_LOG_TEXT)}; "
            f"done records checked on every node: {records}"
        )

    async def _with_records(self, damage: Outage, fault: Fault, rng: Rng) -> bool:
        if self._is_stuck:
            return False
        async with self._records.keep_writing(self._cluster.urls):
            return await self._with_holders(damage, fault, rng)

    # The faults.

    async def _flip_every_part(self, fault: Fault, rng: Rng, *, in_leader: bool) -> bool:
        for part in rng.sample(bit_flips.PARTS, len(bit_flips.PARTS)):
            if (leader := await self._wait_for_leader()) is None:
                return False
            name = leader if in_leader else rng.choice(self._others(leader))
            if not await self._wait_for_data(name, part) or not await self._flip_and_heal(
                fault, rng, name, part
            ):
                return False
        return True

    async def _flip_while_stopped(self, fault: Fault, rng: Rng, leader: str) -> bool:
        """Damage the snapshot file of one stopped node, and then a RocksDB database of another stopped node."""
        names = rng.sample([leader, rng.choice(self._others(leader))], 2)
        parts = bit_flips.SNAPSHOT, rng.choice(bit_flips.PARTS[:-1])
        for name, part in zip(names, parts, strict=True):
            if not await self._wait_for_data(name, part):
                return False
            await self._send_sigkill([name], fault)
            restart = functools.partial(self._restart, [name])
            if not await self._flip_and_heal(fault, rng, name, part, restart):
                return False
        return True

    async def _flip_journal_and_small_file(self, fault: Fault, rng: Rng, leader: str) -> bool:
        """Damage the journal and one small file on the leader and on a follower. Kill each node once it has rewritten its files."""
        for name in (leader, rng.choice(self._others(leader))):
            for pattern in (bit_flips.SEGMENTS, rng.choice(bit_flips.SMALL_FILES)):
                if not await self._flip_and_await_rewrite(fault, rng, name, pattern):
                    return False
            await self._send_sigkill([name], fault)
            await self._restart([name])
            if (wrong := await self._wait_until_intact(name)) is not None:
                return self._give_up(f"{name} has not started from its rewritten files: {wrong}")
        return True

    async def _flip_in_joins(self, fault: Fault, rng: Rng, *, in_leader: bool) -> bool:
        """Flip a bit in one node's snapshot or records while another node joins the cluster.

        With `in_leader`, also flip a bit in the leader's history during a second join.
        """
        needed = [part for part in bit_flips.PARTS if part != bit_flips.HISTORY]
        for part in (rng.choice(needed), *[bit_flips.HISTORY] * in_leader):
            if not await self._flip_in_join(fault, rng, part, in_leader=in_leader):
                return False
        return True

    async def _flip_in_join(self, fault: Fault, rng: Rng, part: str, *, in_leader: bool) -> bool:
        """Wipe a follower's disk, and damage another node just before the follower rejoins and needs a copy of the record store."""
        if (leader := await self._wait_for_leader()) is None:
            return False
        joining, other = rng.sample(self._others(leader), 2)
        name = leader if in_leader else other
        if not await self._wait_for_data(name, part):
            return False
        await self._send_sigkill([joining], fault)
        self._empty_disk(joining, fault)
        await self._restart([joining])
        await poll(lambda: self._cluster.status(joining), HEAL_TIMEOUT_SECONDS)
        violations = len(self.result.violations)
        has_healed = await self._flip_and_heal(
            fault, rng, name, part, lambda: self._readmit(joining)
        )
        self._is_stuck = len(self.result.violations) > violations
        return has_healed and not self._is_stuck

    # One flip.

    async def _wait_for_data(self, name: str, part: str) -> bool:
        data_dir = self._cluster.data_dir(name)
        return await poll(lambda: bit_flips.has_data(data_dir, part), HEAL_TIMEOUT_SECONDS)

    async def _flip(self, fault: Fault, name: str, attempt: Callable[[Path], Flip | None]) -> str:
        """Repeat `attempt` on a node's data directory until it flips a bit, and describe the file. Return "" on timeout."""
        data_dir = self._cluster.data_dir(name)
        flip = await poll(lambda: asyncio.to_thread(attempt, data_dir), HEAL_TIMEOUT_SECONDS)
        if flip is None:
            return ""
        self._flips.append(flip)
        where = f"{flip.path.relative_to(data_dir)} of {name}"
        self.record_action(fault, f"a bit flips at byte {flip.offset} in {where}")
        return where

    async def _flip_and_heal(
        self,
        fault: Fault,
        rng: Rng,
        name: str,
        part: str,
        then: Callable[[], Awaitable[object]] | None = None,
    ) -> bool:
        """Flip a bit in a node's files, call `then`, and return whether the node recovers. Record a violation if it does not."""
        began, logged = asyncio.get_running_loop().time(), len(self._cluster.log(name))
        where = await self._flip(fault, name, lambda at: bit_flips.flip_in_snapshot(at, part, rng))
        if then is not None:
            await then()
        if not where:
            return False
        self.has_flipped_history |= part == bit_flips.HISTORY
        if (wrong := await self._wait_until_intact(name)) is not None:
            return self._give_up(f"{name} has not healed after a flip in {where}: {wrong}")
        log, how = self._cluster.log(name)[logged:], "replaced by a later snapshot"
        if REPAIRED_LOG_TEXT in log or SALVAGED_LOG_TEXT in log:
            how = "repaired from a peer" if REPAIRED_LOG_TEXT in log else "salvaged"
        summary = f"{where}: {how} within {asyncio.get_running_loop().time() - began:.1f} s"
        self.record_action(fault, summary)
        self._say(f"  {summary}")
        return True

    async def _flip_and_await_rewrite(
        self, fault: Fault, rng: Rng, name: str, pattern: str
    ) -> bool:
        """Flip a bit in a file that matches `pattern`, and return whether the node repairs the file. If not, record a violation."""
        where = await self._flip(fault, name, lambda at: bit_flips.flip_in_file(at, pattern, rng))
        if not where:
            return False
        if not await poll(lambda: not self._flips[-1].is_present(), HEAL_TIMEOUT_SECONDS):
            return self._give_up(f"{where} was not rewritten after a flip")
        self._say(f"  {where}: rewritten")
        return True

    def _give_up(self, violation: str) -> bool:
        """Record that a node has not healed, prevent further flips, and return False."""
        self._report(violation)
        self._is_stuck = True
        return False

    async def _wait_until_intact(self, name: str) -> str | None:
        """Wait until a node's files verify and it is ready, and return None; or return what is still wrong."""
        cluster, wrong = self._cluster, None

        async def is_decided() -> bool:
            nonlocal wrong
            self.check_exits()
            if not cluster.is_running(name):
                wrong = "it has exited"
                return True
            data_dir = cluster.data_dir(name)
            wrong = await asyncio.to_thread(bit_flips.find_damage, data_dir, self._flips)
            if wrong is None and await cluster.get(name, "/readyz") is None:
                wrong = "it is not ready"
            return wrong is None

        await poll(is_decided, HEAL_TIMEOUT_SECONDS)
        return wrong
