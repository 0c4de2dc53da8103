"""The restore phase that ends some runs: the cluster is stopped, and a new one starts from its backup.

The steps are those of `holdfast restore`, and use the product's code: read the state, apply the configured limits, begin the next
incarnation, and seed empty data directories. The new cluster has lost what happened after the backup, but must not contradict it:
its tokens, fences and revisions are higher than all earlier ones, and its event log is hash-linked to the old one.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Final
from unittest import mock

from holdfast import verifying
from holdfast.protocol.export import export_event_log
from holdfast.table import Machine, begin_incarnation, check_invariants
from holdfast.table.levels import STORED_RECORDS_LEVEL
from holdfast.table.limit_rules import replace_limits
from holdfast.table.limits import INCARNATION_BITS
from holdfast.table.outcomes import UNCLEAN
from holdfast.table.record_store import UNCLEAN_END, decode_record
from holdfast.table.records import Closure, RedisKey, SharedHoldGroup
from holdfast.table.steps import run_all_steps
from holdfast_coordinator.raft.storage import seeding
from holdfast_coordinator.raft.storage.journal import Journal
from holdfast_jepsen.sim.cluster import Cluster
from holdfast_jepsen.sim.node.message_engine import DATA_DIR, RESERVE_BYTES, SEGMENT_BYTES

if TYPE_CHECKING:
    from collections.abc import Iterator

    from holdfast.table.event_log import EventLog
    from holdfast.table.state import State
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.node.server import NodeSettings

CLUSTER: Final = "simulated"


@dataclass(frozen=True, slots=True)
class Backup:
    """A backup of a running cluster: the lock table's snapshot at a log index and term.

    `history` holds the verified export of the event log, and the hash to which the next block must link.
    """

    index: int
    term: int
    state: bytes
    history: tuple[verifying.Verified, str]


def take_backup(cluster: Cluster) -> Backup | None:
    """Take a backup from the first running node with a readable lock table, or return None if there is none."""
    for server in cluster.servers:
        node, engine = server.node, server.engine
        if node is not None and engine is not None and node.is_table_readable:
            machine = node.machine
            history = _verify_event_log(machine.event_log)
            return Backup(engine.applied_index, engine.term, machine.snapshot(), history)
    return None


def restore_cluster(
    old: Cluster, backup: Backup, seed: int, rng: Rng, settings: NodeSettings
) -> Cluster:
    """Stop the `old` cluster, and return a new, started cluster restored from `backup`.

    Errors in the restored state are recorded as violations of the new cluster.
    """
    for server in old.servers:
        server.kill()
    machine = Machine.restore(backup.state, settings.limits)
    before = Machine.restore(backup.state, settings.limits).state
    keep_holds = rng.chance(0.5)
    if machine.level >= STORED_RECORDS_LEVEL:
        run_all_steps(replace_limits(machine.state, settings.limits))
    begin_incarnation(machine, 1, keep_holds=keep_holds)
    check_invariants(machine)
    new = Cluster(
        old.world,
        seed + 1,
        size=len(old.servers),
        settings=settings,
        mix=replace(old.mix, clients=0),
        carry=None,
    )
    new.invariants.previous_holds = old.invariants.previous_holds
    for wrong in _find_restore_errors(before, machine.state, keep_holds=keep_holds):
        new.invariants.report_violation(f"after a restore {wrong}")
    _check_continuity(new, machine, backup.history, old.invariants.last_token)
    seed_state = seeding.InitialState(CLUSTER, backup.index, backup.term, machine.snapshot())
    small = partial(Journal, segment_bytes=SEGMENT_BYTES, reserve_bytes=RESERVE_BYTES)
    with mock.patch.object(seeding, "Journal", small):  # the shipped sizes write megabytes of zeros
        for server in new.servers:
            seeding.seed_data_directories(
                seed_state,
                {server.name: DATA_DIR},
                new.names,
                disk=server.disk,
                new_id=server.new_id,
            )
    new.start()
    return new


def _find_restore_errors(before: State, after: State, *, keep_holds: bool) -> Iterator[str]:
    """Yield a message for each piece of state that the restore wrongly kept or wrongly dropped."""
    if after.waiters:
        yield "callers wait who have gone"
    if after.holds.keys() != (before.holds.keys() if keep_holds else set()):
        yield f"tokens {list(after.holds)} hold their keys, and {list(before.holds)} did before"
    for session in after.sessions.values():
        if session.deadline_ms != after.cluster_time_ms + session.ttl_ms:
            yield "a session has not its whole lease"
    stored = {key: decode_record(key, data) for key, data in before.records}
    for key, record in stored.items():
        if isinstance(record, Closure) and after.records.find_done(key) is None:
            yield f"{key} is no longer done"
    if after.records.counts[UNCLEAN_END] >= after.limits.unclean_max:
        return  # records of unclean ends may have been evicted
    ends = {key: each for key, each in stored.items() if not isinstance(each, Closure)}
    if len(after.history.previous) < after.limits.previous_max:
        ends |= before.history.previous
    for key, last in ends.items():
        if isinstance(before.occupants.get(key), RedisKey):
            continue  # the end of the Redis key replaces this record, and counts towards `previous_max`
        known = after.history.last_hold(key)
        if known is not None and known.token in before.holds:
            continue  # the restore ended a shared hold of this key, which replaces the record
        if last.ended in UNCLEAN and (known is None or known.token < last.token):
            yield f"nobody knows that token {last.token} of {key} was {last.ended}"


def _verify_event_log(event_log: EventLog) -> tuple[verifying.Verified, str]:
    """Export and verify an event log. Return the result, and the hash that its last block will have if nothing is appended."""
    lines = b"".join(export_event_log(event_log, CLUSTER, 0)).splitlines()
    found = verifying.verify(lines)
    opened = [
        verifying._read_hashed_fields(reader, revision)
        for reader, revision in _open_records(lines, found)
    ]
    head = (
        verifying._block_hash(found.head, found.last_revision + 1 - found.uncovered, opened)
        if opened
        else found.head
    )
    return found, head


def _open_records(
    lines: list[bytes], found: verifying.Verified
) -> list[tuple[verifying._ExportReader, int]]:
    first = found.last_revision + 1 - found.uncovered
    reader = verifying._ExportReader(lines[len(lines) - 1 - found.uncovered :])
    return [(reader, first + number) for number in range(found.uncovered)]


def _check_continuity(
    new: Cluster, machine: Machine, before: tuple[verifying.Verified, str], highest: int
) -> None:
    old, head = before
    found, _ = _verify_event_log(machine.event_log)
    first = (1 << INCARNATION_BITS) + 1
    if (
        found.first_revision == first and found.before != head
    ):  # the link can be checked only while the first revision is retained
        new.invariants.report_violation(
            "the history of the restored cluster is not linked to the one before"
        )
    if found.first_revision <= old.last_revision:
        new.invariants.report_violation(
            f"revision {found.first_revision} is told a second time after a restore"
        )
    if machine.last_token <= highest:
        new.invariants.report_violation(
            f"token {highest} may be granted a second time after a restore"
        )
    for key, occupant in machine.state.occupants.items():
        if isinstance(occupant, SharedHoldGroup) and occupant.fence <= highest:
            new.invariants.report_violation(
                f"{key}: fence {occupant.fence} is shown a second time after a restore"
            )
