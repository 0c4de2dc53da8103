"""The SQL store on SQLite. A transaction that writes locks the whole file, so the counters are columns of `holdfast_store`."""

from __future__ import annotations

import json
import os
from typing import TYPE_CHECKING, Any, Final

import sqlalchemy as sa
from msgspec.structs import replace
from sqlalchemy.dialects import sqlite
from sqlalchemy.schema import CreateIndex

from holdfast.runtime.logs import log
from holdfast.stores.base import Refusal
from holdfast.stores.sql.connections import pipeline
from holdfast.stores.sql.connections.pipeline import Rows, send
from holdfast.stores.sql.dialect.base import LOCK_SECONDS, Dialect
from holdfast.stores.sql.losses import inspection, markers
from holdfast.stores.sql.losses.witnesses import WitnessFile
from holdfast.stores.sql.schema import migration, statements
from holdfast.stores.sql.schema.holder_codec import NEVER_HELD
from holdfast.stores.sql.schema.statements import add_conflict_clause
from holdfast.stores.sql.schema.tables import (
    TABLES,
    due_index,
    locks,
    queue,
    records,
    requests,
    store,
)
from holdfast.stores.sql.sqlite import pool, seals, statistics, wake_sockets
from holdfast.stores.sql.sqlite.engine import (
    diagnose_open_failure,
    has_met_full_disk,
    has_same_files,
    open_sqlite,
    require_same_file,
)
from holdfast.stores.sql.sqlite.fast_path import SqliteLocks
from holdfast.stores.sql.sqlite.pipeline import SqlitePipeline
from holdfast.stores.sql.sqlite.tokens import NEXT_TOKEN
from holdfast.wire import Code

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

    from sqlalchemy import Connection, Engine, Row

    from holdfast.stores.sql.connections.deadlines import DeadlineEnforcer
    from holdfast.stores.sql.losses.markers import Loss, Marker, StoredMarker
    from holdfast.stores.sql.losses.witnesses import Witnesses
    from holdfast.stores.store_address import StoreAddress


TAG: Final = "holdfast_records_tag"
"""The name of an empty index whose absence shows that `holdfast_records` was dropped."""

INDEXED_BYTES_MAX: Final = 256 << 20
"""The largest file to which a client adds an index. That blocks all writers, here for well under `LOCK_SECONDS`."""

_HAS_TAG: Final = f"SELECT 1 FROM sqlite_master WHERE name = '{TAG}'"  # noqa: S608 - a constant
_SURPLUS_OF_SCHEMA_CHANGES: Final = (
    "SELECT (SELECT schema_version FROM pragma_schema_version) - count(*) FROM sqlite_master"
    " WHERE substr(name, 1, 7) <> 'sqlite_'"
)
_STATE: Final = sa.text(
    f"SELECT (SELECT token FROM {store.name}), ({_HAS_TAG}), (SELECT outcome FROM {requests.name}"  # noqa: S608 - constants
    f" WHERE session = '{markers.RESERVED_SESSION}' AND request_id = {markers.MARKER_ROW})"
)
_VERSION: Final = "holdfast_file_version"
_WAITERS_TO_WAKE: Final = "holdfast_waiters_to_wake"
_DROP_CACHE: Final = sa.text("PRAGMA shrink_memory")
_DRAW_TOKEN: Final = (
    sa.update(store).values(token=NEXT_TOKEN).returning(store.c.token, markers.STORED_PERIODS)
)
_DRAW_TOKEN_IF_UNUSED: Final = _DRAW_TOKEN.where(statements.ARE_KEYS_UNUSED)
_DRAW_NUMBER: Final = sa.update(store).values(number=store.c.number + 1).returning(store.c.number)
_IS_AWAITED: Final = locks.c.key.in_(sa.select(queue.c.key))
# Unlike the general release, this sorts no rows, and does not rewrite a page of the index on `session`.
_RELEASE_UNLESS_ATTEMPT: Final = (
    sa.update(locks)
    .where(
        statements.IS_THE_HOLD,
        locks.c.ended.is_(None),
        statements.IS_HOLDER_ALIVE,
        ~statements.IS_ATTEMPT,
    )
    .values(ended="released")
    .returning(locks.c.key, _IS_AWAITED.label("is_awaited"))
)


class SqliteDialect(Dialect):
    """The particulars of SQLite."""

    threads = 2
    rows_per_batch = 1_000

    def waits_in_c(self, driver: str) -> bool:
        return True

    def open_engine(
        self, address: StoreAddress, enforcer: DeadlineEnforcer, **pool_options: Any
    ) -> Engine:
        engine = open_sqlite(
            sa.make_url(address.url),
            lock_ms=LOCK_SECONDS * 1000,
            refuse=_build_refusal,
            on_replaced=lambda: log.warning(
                "%s was removed or replaced; locks that were held in it may be lost", address.shown
            ),
            creation_refusal=address.creation_refusal,
            call_driver=enforcer.call_driver,
            **pool_options,
        )
        pipeline.enable_pipelines(engine, enforcer, SqlitePipeline)
        if address.engine is not None:
            require_same_file(engine, address.engine, enforcer.call_driver)
        return engine

    def create_wakeup_receiver(self, wake: Callable[[int], None]) -> wake_sockets.WakeSockets:
        return wake_sockets.WakeSockets(wake)

    diagnose_open_failure = staticmethod(diagnose_open_failure)
    has_met_full_disk = staticmethod(has_met_full_disk)
    set_aside = staticmethod(pool.pause_use)

    def try_reuse(self, connection: Connection) -> bool:
        pool.resume_use(connection)
        return has_same_files(connection.info)

    def create_fast_path(self) -> SqliteLocks:
        return SqliteLocks(self.release_plain_hold)

    def build_upsert(self, table: sa.Table, rows: Any, *changed: str) -> Any:
        return add_conflict_clause(sqlite.insert(table), rows, changed)

    def lock_many_rows(self, connection: Connection, keys: Sequence[str]) -> Sequence[Row[Any]]:
        # Without WHERE, SQLite takes ON CONFLICT for the condition of a join.
        rows = _select_listed(keys).add_columns(
            sa.literal(0).label("token"), sa.literal(NEVER_HELD).label("ended")
        )
        return connection.execute(
            self.build_upsert(locks, rows.where(sa.true()), "key").returning(*locks.c)
        ).all()

    def is_listed(self, column: sa.Column[str], keys: Sequence[str]) -> sa.ColumnElement[bool]:
        return column.in_(_select_listed(keys))

    def release_plain_hold(self, connection: Connection, session: str, token: int) -> list[str]:
        hold = {"a_session": session, "a_token": token}
        freed = list(send(connection, _RELEASE_UNLESS_ATTEMPT, hold))
        awaited = [each.key for each in freed if each.is_awaited]
        self.notify_waiters(connection, awaited, only_first=True)
        return [each.key for each in freed]

    def notify_waiters(self, connection: Connection, keys: list[str], *, only_first: bool) -> None:
        """Choose only the first waiter of each key for `send_wakeups`. If that one is refused, it wakes the next."""
        for key in keys:
            first = send(connection, statements.READ_FIRST_WAITER, {"a_key": key})
            connection.info.setdefault(_WAITERS_TO_WAKE, set()).update(first)

    def send_wakeups(self, connection: Connection) -> None:
        for waiter in connection.info.pop(_WAITERS_TO_WAKE, ()):
            wake_sockets.send_wakeup(waiter.session, waiter.number)

    def read_alone(
        self, connection: Connection, query: sa.Select[Any], values: Mapping[str, Any]
    ) -> list[Row[Any]]:
        return list(send(connection, query, values))

    def send_token_draw(self, connection: Connection) -> Rows:
        return send(connection, _DRAW_TOKEN, {})

    def send_early_token_draw(self, connection: Connection, keys: Sequence[str] | None) -> Rows:
        if keys is None:
            return ()
        return send(connection, _DRAW_TOKEN_IF_UNUSED, {"some_keys": keys})

    def draw_tokens(self, connection: Connection, count: int) -> Sequence[int]:
        drawing = sa.update(store).values(token=NEXT_TOKEN + (count - 1)).returning(store.c.token)
        last = connection.execute(drawing).scalar_one()
        return range(last - count + 1, last + 1)

    def send_number_draw(self, connection: Connection) -> Rows:
        return send(connection, _DRAW_NUMBER, {})

    def read_last_token(self, connection: Connection) -> int:
        return int(connection.scalar(sa.select(store.c.token)) or 0)

    def raise_token_floor(self, connection: Connection, floor: int) -> None:
        connection.execute(sa.update(store).where(store.c.token < floor).values(token=floor))

    prepare_tables = staticmethod(migration.prepare_tables)
    list_seal_triggers = staticmethod(seals.list_triggers)
    create_seal_triggers = staticmethod(seals.create_triggers)
    drop_seal_triggers = staticmethod(seals.drop_triggers)

    def list_objects(self, connection: Connection) -> frozenset[str]:
        column = connection.exec_driver_sql(migration.SQLITE_DETAILS_IN_CATALOG).scalars()
        return migration.list_tables(connection).union(column)

    def migrate_tables(self, connection: Connection, missing: Collection[str]) -> None:
        migration.add_column_and_shares(connection, missing)

    def has_due_index(self, connection: Connection) -> bool:
        query = "SELECT 1 FROM sqlite_master WHERE name = ?"
        return connection.exec_driver_sql(query, (due_index.name,)).first() is not None

    def add_due_index(self, connection: Connection) -> str | None:
        creation = CreateIndex(due_index, if_not_exists=True)
        with connection.begin():
            size = "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size"
            if connection.exec_driver_sql(size).scalar_one() > INDEXED_BYTES_MAX:
                return f"stop the workers, and run `{creation.compile(connection)}`"
            connection.execute(creation)
        return None

    def watch(self, connection: Connection, checked: Marker, witnesses: Witnesses) -> None:
        """Compare the store with its marker and its witnesses at once, because a file can be replaced unnoticed at any time."""
        file = witnesses.file
        copies = witnesses.list_seen()  # before the snapshot, which must not be older
        if file is not None:
            in_file = file.read()
            if in_file is not None:
                copies.append(in_file)
            elif checked.has_witness_file and not os.access(file.path, os.F_OK):
                raise markers.LossSuspected
            version = file.read_database_version()
            if connection.info.get(_VERSION) != version:
                # After a copy over the file, the cache would still show the former pages.
                send(connection, _DROP_CACHE, {})
                connection.info[_VERSION] = version
        token, has_tag, marker = tuple(*send(connection, _STATE, {}))
        if (
            token is None
            or (has_tag, marker) != (checked.records, markers.encode_marker(checked))
            or any(each.token > token for each in copies)
        ):
            raise markers.LossSuspected
        statistics.remove_statistics_if_due(connection)

    def find_witness_file(self, connection: Connection) -> WitnessFile | None:
        path = connection.exec_driver_sql("PRAGMA database_list").all()[0].file
        if not path:
            return None
        file = WitnessFile(path)
        if denial := file.diagnose_denial():
            raise _build_refusal(denial)
        return file

    def is_new_file(self, connection: Connection) -> bool:
        """Compare the changes of the schema, which SQLite counts, with its objects. Dropped tables leave a surplus of changes."""
        surplus = connection.exec_driver_sql(_SURPLUS_OF_SCHEMA_CHANGES).scalar_one()
        has_had_store = connection.exec_driver_sql(_HAS_TAG).scalar() is not None
        return not has_had_store and surplus < len(TABLES)

    def identify_store(self, connection: Connection, marker: Marker) -> Marker:
        has_tag = connection.exec_driver_sql(_HAS_TAG).scalar()
        of_servers = dict.fromkeys(("records_file", "records_path", "server", "database"))
        return replace(marker, records=has_tag, **of_servers)

    def list_losses(
        self, connection: Connection, stored: StoredMarker, here: Marker
    ) -> Iterator[Loss]:
        if stored.is_copy:
            yield markers.COPIED
        if stored.marker.records != here.records:
            yield inspection.describe_lost_records(connection)

    def leave_traces(
        self, connection: Connection, marker: Marker, witnesses: Witnesses
    ) -> tuple[Marker, int]:
        connection.exec_driver_sql(
            f"CREATE INDEX IF NOT EXISTS {TAG} ON {records.name} (token) WHERE 0"
        )
        has_file = witnesses.file is not None and witnesses.file.create(marker.id)
        return replace(marker, records=1, has_witness_file=has_file), self.read_last_token(
            connection
        )


def _build_refusal(why: str) -> Refusal:
    return Refusal(Code.CONFLICT, why, field="endpoints")


def _select_listed(keys: Sequence[str]) -> sa.Select[Any]:
    """Build the query for `keys` from one JSON parameter. Unlike that of an IN list, its SQL text never changes."""
    listed = sa.func.json_each(json.dumps(keys, ensure_ascii=False)).table_valued("value")
    return sa.select(listed.c.value.label("key"))
