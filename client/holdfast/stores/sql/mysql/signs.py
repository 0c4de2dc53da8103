"""Signs of a restore, a failover or emptied tables on MySQL and MariaDB. They need no privileges.

Another server shows in its `server_uuid`, or on MariaDB its `server_id`. A restart is no loss if the server flushes each commit. A
restored dump is noticed even if it has only the rows.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast.stores.sql.losses.markers import COPIED, TABLES_LOST, Loss, Server
from holdfast.stores.sql.mysql.tables import TABLES, describe_tables
from holdfast.stores.sql.schema.tables import locks, records, sessions, store

if TYPE_CHECKING:
    from collections.abc import Iterator

    from sqlalchemy import Connection

    from holdfast.stores.sql.losses.markers import Marker, StoredMarker


def list_losses(connection: Connection, stored: StoredMarker, here: Marker) -> Iterator[Loss]:
    """Yield every sign of lost data in the difference between the `stored` marker and the store as it is `here`."""
    before = stored.marker
    earlier, now = before.server or Server(0), here.server or Server(0)
    started = now.started_us // 1_000_000
    if here.records is None:
        yield TABLES_LOST
    elif here.records_path != before.records_path:
        yield COPIED
    elif here.records_file != before.records_file and earlier.timeline == now.timeline:
        # A replica has its own creation times, so on another server they show no restore.
        yield _describe_changed_table(connection, before, started)
    if earlier.timeline != now.timeline:
        yield Loss("failover", "the tables are on another server than before")
    elif earlier.started_us != now.started_us and not earlier.is_durable:
        yield Loss("failover", "the server was restarted, and it does not flush each commit")


def _describe_changed_table(connection: Connection, before: Marker, started: int) -> Loss:
    """Return the `Loss` for a `holdfast_records` that has a new creation time, but whose rows have not been through a dump.

    A copy gets its rows by INSERT. So a table with rows that was created in this run of the server, but never written, was rebuilt.
    OPTIMIZE TABLE does that, and so does ALTER TABLE with FORCE or ENGINE=InnoDB. Under load, such a table may look like a copy.
    """
    found = describe_tables(connection)
    if len(found) < len(TABLES):  # a restore is running
        return TABLES_LOST
    checked = max(before.records_file or 0, (before.loss_ms or 0) // 1000)
    never_empty = found[records.name], found[store.name]
    if any(each.created > max(started, checked) and not each.written for each in never_empty):
        return Loss(
            "restore",
            "the tables were rebuilt, as by OPTIMIZE TABLE",
            is_unlikely=True,
            may_lack_holds=False,
        )
    newest = max(found[locks.name].created, found[sessions.name].created)
    are_locks_kept = newest <= checked < found[records.name].created
    reason = "holdfast_records was altered, or replaced by a copy"
    return Loss("restore", reason, may_lack_holds=not are_locks_kept)
