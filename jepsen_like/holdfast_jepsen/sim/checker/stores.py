"""Checks each node's record store, which holds key records and past events, against the reference model and the node's backups.

* A search of the event history finds exactly the model's events from the oldest retained one on. An export of them verifies.
* No event is deleted within the retention period, unless the size budget is used up and the event archive reports that.
* A snapshot fails only after a disk error. Old snapshots, stores and temporary files are removed.
* A restore from a backup keeps the records and the event history.

`sim.node.observed_host` checks the records whenever a node switches to a newly written store.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, cast

from holdfast import verifying
from holdfast.protocol.history.export import export_event_log
from holdfast.protocol.history.history_search import HistorySearch
from holdfast.table.event_log import EventQuery
from holdfast_coordinator.raft.snapshot import snapshots
from holdfast_jepsen.sim import restore
from holdfast_jepsen.sim.node import stores
from holdfast_jepsen.sim.node.server import DATA_DIR
from holdfast_jepsen.units import MILLISECOND

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from holdfast.table.event_log import EventLog, EventRecord
    from holdfast.table.machine import Machine
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.node.server import Server
    from holdfast_jepsen.sim.nodes import Nodes

PAUSE_MS: Final = (100, 500)
SEARCHES_PER_CHECK: Final = 3
EXPORT_SHARE: Final = 0.1
RESTORE_SHARE: Final = 0.06
SNAPSHOTS_MAX: Final = 4
"""The snapshots that a node may have at once: the newest, and one each that it is taking, receiving and loading."""


class StoreChecker:
    """Periodically checks a random node's on-disk database of records and events. Requires the reference model checker."""

    def __init__(self, cluster: Nodes, rng: Rng) -> None:
        model_checker = cluster.invariants.model_checker
        assert model_checker is not None
        self._model = model_checker._model
        self._cluster = cluster
        self._rng = rng

    def start(self) -> None:
        """Schedule the next check after a random pause. Each check schedules another."""
        world = self._cluster.world
        world.after(self._rng.between(*PAUSE_MS) * MILLISECOND * world.pace, self._poll)

    def _poll(self) -> None:
        self.start()
        server = self._rng.choice(self._cluster.servers)
        node, engine = server.node, server.engine
        if node is None or engine is None or engine.failure or not node.is_table_readable:
            return
        if server.needs_repair:
            return
        for wrong in self._check_node(server, node.machine):
            self._cluster.invariants.report_violation(f"{server.name}: {wrong}")

    def _check_node(self, server: Server, machine: Machine) -> Iterator[str]:
        rng, log, settings = self._rng, machine.event_log, server.settings
        assert settings.store is not None
        events = self._model.event_log[: log.last_revision]
        yield from check_files(server.disk.open_directory(DATA_DIR).list_files())
        compactor = cast("Any", server.engine).compactor
        if compactor is not None and compactor.stats.failed and not server.has_disk_error:
            yield "a snapshot has failed, although the disk has not"
        yield from check_retention(machine, events, settings.store)
        if kept := events[log.find_horizon().revision - 1 :]:
            for _ in range(SEARCHES_PER_CHECK):
                yield from check_search(log, kept, _draw_query(rng, kept), rng.choice((2, 100)))
            if rng.chance(EXPORT_SHARE):
                yield from _check_export(log, kept[0].revision)
        files = server.engine and server.engine.store
        if files and files.newest and files.attached_bytes and rng.chance(RESTORE_SHARE):
            backup = stores.download_backup(files.open_reader(files.newest))
            yield from restore.rehearse_restore(backup, settings, keep_holds=rng.chance(0.5))


def check_files(names: Sequence[str]) -> Iterator[str]:
    """Yield a message if the file names of a data directory show leftover snapshots or record databases.

    At most one complete copy of each is allowed, and `SNAPSHOTS_MAX` including the temporary ones.
    """
    for prefix in (snapshots.PREFIX, snapshots.ATTACHMENTS_PREFIX):
        found = [name for name in names if name.startswith(prefix)]
        if len(found) > SNAPSHOTS_MAX or sum("." not in name for name in found) > 1:
            yield f"the data directory still has {found}"


def check_retention(
    machine: Machine, events: Sequence[EventRecord], settings: stores.StoreSettings
) -> Iterator[str]:
    """Yield a message if the history has lost one of `events` too early, or exceeds its size budget."""
    archive, horizon = machine.event_log.archive, machine.event_log.find_horizon().revision
    size, cutoff_ms = (
        archive.size_bytes if archive else 0,
        machine.cluster_time_ms - settings.retention_ms,
    )
    if size > settings.bytes_max:
        yield f"the history has {size} bytes, above its budget of {settings.bytes_max}"
    is_full = archive is not None and archive.is_cut_short and 2 * size > settings.bytes_max
    if horizon > 1 and not is_full and events[horizon - 2].cluster_ms >= cutoff_ms:
        yield f"the history has lost revision {horizon - 1} within its retention"


def _draw_query(rng: Rng, kept: Sequence[EventRecord]) -> EventQuery:
    """Draw a random search of the event history, whose revision and time bounds often fall exactly on one of the `kept` events."""
    event = rng.choice(kept)
    first, last = (
        rng.choice((event.revision, limit, rng.choice(kept).revision))
        for limit in (1, kept[-1].revision)
    )
    from_ms, to_ms = (rng.choice((None, None, event.wall_ms)) for _ in range(2))
    first, last = min(first, last), max(first, last)
    return EventQuery(event.keys[0], first, last, from_ms, to_ms, rng.chance(0.5))


def check_search(
    log: EventLog, kept: Sequence[EventRecord], query: EventQuery, limit: int
) -> Iterator[str]:
    """Yield a message unless a search finds the first `limit` events of `kept` that match `query`."""
    expected = [
        each
        for each in (reversed(kept) if query.newest_first else kept)
        if query.key in each.keys
        and query.first <= each.revision <= query.last
        and (query.from_ms is None or query.from_ms <= each.wall_ms)
        and (query.to_ms is None or each.wall_ms <= query.to_ms)
    ]
    search = HistorySearch(query, limit)
    if not any(search.scan_blocks(log) for _ in range(2 * len(kept) + 2)):
        yield f"{query} does not end"
    elif search.found != expected[:limit] or (search.following is None) != (len(expected) <= limit):
        found, wanted = ([each.revision for each in part] for part in (search.found, expected))
        yield f"{query} finds revisions {found} and not the first {limit} of {wanted}"


def _check_export(log: EventLog, horizon: int) -> Iterator[str]:
    found = verifying.verify(b"".join(export_event_log(log, stores.CLUSTER, 0)).splitlines())
    if (found.first_revision, found.last_revision) != (horizon, log.last_revision):
        yield f"the export has {found}, but the history begins at revision {horizon}"
