"""The SQL store on MySQL and MariaDB, which have no notifications, transactional DDL or UPDATE ... RETURNING.

Invariants:
* Tokens are AUTO_INCREMENT values of `holdfast_tokens`, so grants of different keys do not wait for each other. Each draw first
  inserts the clock's value, which lifts the counter. So tokens rise whatever has happened to the tables.
* No statement that locks or changes rows has a subquery, because InnoDB may lock the subquery's rows too. The exception is the
  release of `fast_path.py`, whose form takes no such lock.
* A transaction never deletes a key's row that it has inserted. MariaDB unlocks such a row before queries see the commit, and the
  next transaction can tell that only by the row that it has locked but cannot read (`key_rows.require_locked_rows`).
* No acquire locks its session's row, which would block the renewal. That is safe: the sweep deletes only long-ended sessions.
* Every grant compares the sentinel row of `holdfast_records` (`tables.py`). Its FLOAT, which a dump rounds, shows restored
  rows. Its time of the last loss shows that a running restore has put back an older marker.
* An exact copy of that table shows only in its creation time, which takes MySQL half a millisecond to read. So a connection reads
  it at most once in `REVIEW_SECONDS`.
"""

from __future__ import annotations

import math
import secrets
from typing import TYPE_CHECKING, Any, Final

import sqlalchemy as sa
from msgspec.structs import replace
from sqlalchemy.dialects import mysql
from sqlalchemy.schema import CreateIndex

from holdfast.runtime.clock import BootClock
from holdfast.stores.connection.transport import NotSent
from holdfast.stores.fence_recovery import FENCES_PER_MS
from holdfast.stores.sql.connections import driver_errors, engines, pipeline
from holdfast.stores.sql.connections.pipeline import Rows, first_value, send
from holdfast.stores.sql.dialect.base import (
    CONNECT_SECONDS,
    IDLE_TIMEOUT_SECONDS,
    LOCK_SECONDS,
    Dialect,
)
from holdfast.stores.sql.losses import markers
from holdfast.stores.sql.losses.markers import Loss, Server
from holdfast.stores.sql.mysql import seals, signs, tables
from holdfast.stores.sql.mysql.fast_path import MysqlLocks
from holdfast.stores.sql.mysql.flushing import require_flushed_commits
from holdfast.stores.sql.mysql.tables import token_rows
from holdfast.stores.sql.schema import statements
from holdfast.stores.sql.schema.holder_codec import NEVER_HELD, NO_FLAGS
from holdfast.stores.sql.schema.tables import due_index, holder_index, inline, locks, now_ms

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from sqlalchemy import Connection, Engine, Row
    from sqlalchemy.exc import DBAPIError

    from holdfast.stores.sql.connections.deadlines import DeadlineEnforcer
    from holdfast.stores.sql.losses.markers import Marker
    from holdfast.stores.sql.losses.witnesses import Witnesses
    from holdfast.stores.sql.schema.namespaces import Placement
    from holdfast.stores.store_address import StoreAddress


REVIEW_SECONDS: Final = 1.0
"""The shortest time between two reads of the records' creation time. A busy client may take that long to notice a copy."""

_DRAWN: Final = sa.func.last_insert_id()
_LIFT: Final = {
    "token": now_ms() * FENCES_PER_MS,
    "salt": sa.literal_column("1 + FLOOR(RAND() * 1e15)"),
}
_INSERT_TOKEN: Final = sa.insert(token_rows).values([_LIFT, {"token": sa.null(), "salt": 0}])
_READ_NUMBER: Final = sa.select(_DRAWN)
_READ_TOKEN: Final = sa.select(_DRAWN, markers.STORED_PERIODS)
_READ_TOKEN_IF_UNUSED: Final = _READ_TOKEN.where(statements.ARE_KEYS_UNUSED)
_READ_KEY_ROWS: Final = sa.select(locks).where(locks.c.key.in_(statements.SOME_KEYS))
_SETTINGS: Final = sa.text(
    f"SELECT {markers.MYSQL_IS_READ_ONLY} AS is_read_only, {engines.MYSQL_IS_DURABLE} AS is_durable"
)
_RECORDS: Final = sa.text(
    f"SELECT TIMESTAMPDIFF(SECOND, '1970-01-01', create_time), {markers.MYSQL_SENTINEL_STATE}"  # noqa: S608 - a constant
    " FROM information_schema.tables WHERE table_schema = DATABASE() AND table_name = 'holdfast_records'"
)
_HAS_DUE_INDEX: Final = sa.text(
    "SELECT 1 FROM information_schema.statistics"
    " WHERE table_schema = DATABASE() AND table_name = 'holdfast_records' AND index_name = :name"
).bindparams(name=due_index.name)
_SET_CANARY: Final = sa.text("UPDATE holdfast_records SET canary = :canary WHERE `key` = ''")
_CHECKED_FILE: Final = "holdfast_records_file"
_IS_CHECKED_DURABLE: Final = "holdfast_is_durable"
_REVIEWED_AT: Final = "holdfast_reviewed_at"


class MysqlDialect(Dialect):
    """The particulars of MySQL and MariaDB."""

    has_token_rows = True
    may_show_commits_late = True
    required_objects = Dialect.required_objects | {token_rows.name}
    loss_of_new_store = Loss(
        "missing_tables",
        "the store is new, or all its tables were dropped",
        is_unlikely=True,
        may_lack_holds=False,
    )

    def waits_in_c(self, driver: str) -> bool:
        return False  # PyMySQL uses Python's sockets

    def open_engine(
        self, address: StoreAddress, enforcer: DeadlineEnforcer, **pool_options: Any
    ) -> Engine:
        from holdfast.stores.sql.mysql.engine import open_mysql, takes_batches
        from holdfast.stores.sql.mysql.pipeline import MysqlPipeline

        timeouts = {
            "connect_seconds": CONNECT_SECONDS,
            "lock_seconds": LOCK_SECONDS,
            "idle_seconds": IDLE_TIMEOUT_SECONDS,
        }
        engine = open_mysql(
            sa.make_url(address.url),
            address.engine,
            enforcer,
            is_assumed_safe=address.is_assumed_safe,
            **timeouts,
            **pool_options,
        )
        pipeline.enable_pipelines(
            engine,
            enforcer,
            lambda it, watch: MysqlPipeline(it, watch) if takes_batches(it) else None,
        )
        return engine

    def check_server(
        self, connection: Connection, address: StoreAddress, *, is_new_place: bool
    ) -> None:
        self.require_writable(connection)
        if address.requires_disk:
            require_flushed_commits(connection, f"{address.shown} does not meet durability=disk")

    def require_durable_records(self, connection: Connection, *, is_holder: bool) -> None:
        if not (is_holder and connection.info.get(_IS_CHECKED_DURABLE)):
            require_flushed_commits(
                connection, "a crash could lose records, and finished work would run again"
            )

    def require_writable(self, connection: Connection) -> None:
        if connection.execute(_SETTINGS).one().is_read_only:
            connection.invalidate()  # the same name may lead to the new primary by now
            raise NotSent(driver_errors.READ_ONLY_SERVER)

    def create_fast_path(self) -> MysqlLocks:
        return MysqlLocks(self)

    def build_upsert(self, table: sa.Table, rows: Any, *changed: str) -> Any:
        statement = mysql.insert(table).values(rows)
        values = {name: statement.inserted[name] for name in changed}
        return statement.on_duplicate_key_update(
            values or {each.name: each for each in table.primary_key}
        )

    def send_row_locks(self, connection: Connection, keys: Sequence[str]) -> Rows:
        self.send_locking(connection, keys)
        return send(connection, _READ_KEY_ROWS, {"some_keys": keys})

    def send_locking(self, connection: Connection, keys: Sequence[str]) -> None:
        """Create or lock the rows of `keys`, without reading them."""
        locking = self._build_once(len(keys), lambda: self._build_row_locks(len(keys)))
        send(connection, locking, {f"key_{at}": key for at, key in enumerate(sorted(keys))})

    def lock_many_rows(self, connection: Connection, keys: Sequence[str]) -> Sequence[Row[Any]]:
        locking = self.build_upsert(locks, {}, "key")
        connection.execute(locking, [{"key": key, "token": 0, "ended": NEVER_HELD} for key in keys])
        return connection.execute(_READ_KEY_ROWS, {"some_keys": keys}).all()

    def delete_rows(self, connection: Connection, key: sa.Column[str], keys: Sequence[str]) -> None:
        """Delete row by row. For a list of keys MySQL scans a small table, whatever the hints, and waits for each locked row."""
        deleting = self._build_once(
            key.table.name, lambda: sa.delete(key.table).where(key == sa.bindparam("a_key"))
        )
        for each in keys:
            send(connection, deleting, {"a_key": each})

    def clear_former_holders(self, connection: Connection, keys: Sequence[str]) -> None:
        """Update row by row, for the reason of `delete_rows`, and skip a row whose entry in the index of holders is locked.

        A closing session locks that entry first and the row second, so waiting for the entry would be a deadlock.
        """
        reading = sa.select(locks.c.key, locks.c.session, locks.c.token)
        entries = [
            send(
                connection,
                _LOCK_HOLDER_ENTRY,
                {"a_key": key, "a_session": session, "a_token": token},
            )
            for key, session, token in connection.execute(
                reading.where(locks.c.key.in_(keys))
            ).all()
        ]
        for key in [each.key for rows in entries for each in rows]:
            send(connection, _CLEAR_FORMER_HOLDER, {"a_key": key})

    def release_holds(
        self, connection: Connection, session: str, token: int | None
    ) -> list[Row[Any]]:
        locking, reading = _RELEASE_ALL_HOLDS if token is None else _RELEASE_ONE_HOLD
        hold = {"a_session": session, "a_token": token}
        locked, found = send(connection, locking, hold), send(connection, reading, hold)
        keys = {each.key for each in locked}
        freed = [each for each in found if each.key in keys]
        for each in freed:
            ending = {
                "a_key": each.key,
                "a_token": each.token,
                "an_end": "released",
                "details": each.session,
            }
            send(connection, statements.SET_LAST_HOLD, ending)
        return freed

    def select_for_write(self, connection: Connection, query: sa.Select[Any]) -> Any:
        return [tuple(each) for each in connection.execute(query)]

    def flush_earlier_commits(self, connection: Connection) -> None:
        """Write a row. Without a binary log, InnoDB shows a commit to others before it has flushed it."""
        send(connection, _INSERT_TOKEN, {})

    def send_token_draw(self, connection: Connection) -> Rows:
        return self.send_early_token_draw(connection, None)

    def send_early_token_draw(self, connection: Connection, keys: Sequence[str] | None) -> Rows:
        query = _READ_TOKEN_IF_UNUSED if keys else _READ_TOKEN
        return self.send_draw_with_query(connection, query, {"some_keys": keys})

    def send_draw_with_query(
        self, connection: Connection, query: sa.Executable, values: Mapping[str, Any]
    ) -> Rows:
        """Draw a fencing token, and return the rows of `query`, in which `last_insert_id()` is that token.

        Raises:
            LossSuspected: A periodic check has found that the table `holdfast_records` was replaced.
        """
        send(connection, _INSERT_TOKEN, {})
        rows = send(connection, query, values)
        info, now = connection.info, BootClock.now()
        if _CHECKED_FILE in info and now - info.get(_REVIEWED_AT, -math.inf) >= REVIEW_SECONDS:
            if first_value(send(connection, _RECORDS, {})) != info[_CHECKED_FILE]:
                raise markers.LossSuspected
            info[_REVIEWED_AT] = now
        return rows

    def draw_tokens(self, connection: Connection, count: int) -> Sequence[int]:
        ((first,),) = self.send_number_draw(connection)
        salt = -secrets.randbits(62) - 1
        if count == 1:
            return [first]
        connection.execute(sa.insert(token_rows), [{"salt": salt}] * count)
        drawn = sa.select(token_rows.c.token).where(
            token_rows.c.token > first, token_rows.c.salt == salt
        )
        return connection.scalars(drawn.order_by(token_rows.c.token)).all()

    def send_number_draw(self, connection: Connection) -> Rows:
        send(connection, _INSERT_TOKEN, {})
        return send(connection, _READ_NUMBER, {})

    def read_last_token(self, connection: Connection) -> int:
        return int(connection.scalar(sa.select(sa.func.max(token_rows.c.token))) or 0)

    def raise_token_floor(self, connection: Connection, floor: int) -> None:
        if floor > self.read_last_token(connection):
            connection.execute(sa.insert(token_rows).values(_LIFT | {"token": floor}))

    def delete_token_rows(self, connection: Connection, count: int) -> bool:
        """Delete the lowest rows. The highest always stays, so that a dump or a replica has the counter."""
        lowest = connection.scalars(
            sa.select(token_rows.c.token).order_by(token_rows.c.token).limit(count + 1)
        ).all()
        if lowest:
            connection.execute(sa.delete(token_rows).where(token_rows.c.token < lowest[-1]))
        return len(lowest) > count

    list_objects = staticmethod(tables.list_objects)
    are_tables_ready = staticmethod(tables.are_tables_ready)
    prepare_tables = staticmethod(tables.prepare_tables)
    migrate_tables = staticmethod(tables.migrate_tables)
    take_ddl_turn = staticmethod(tables.take_ddl_turn)
    list_seal_triggers = staticmethod(seals.list_triggers)
    create_seal_triggers = staticmethod(seals.create_triggers)
    drop_seal_triggers = staticmethod(seals.drop_triggers)

    def require_privileges(self, connection: Connection, placement: Placement | None) -> None:
        tables.require_privileges(connection)

    def has_due_index(self, connection: Connection) -> bool:
        return connection.execute(_HAS_DUE_INDEX).first() is not None

    def add_due_index(self, connection: Connection) -> str:
        """Add nothing, because every worker would take the changed table for a restored one."""
        creation = CreateIndex(due_index).compile(connection)
        return f"run `{creation}` at a quiet time, and end the verification period that this starts"

    def explain_lasting_error(self, error: DBAPIError, placement: Placement | None) -> str | None:
        state, reason = (
            driver_errors.get_sqlstate(error),
            driver_errors.describe_driver_error(error),
        )
        if state == "42501":
            return (
                f"this account cannot create or use the lock tables ({reason}). Have an administrator run, in this "
                "database, the SQL that `holdfast sql-schema --mysql --role USER@HOST` prints"
            )
        return f"{reason} Set binlog_format to ROW or MIXED" if state == "0A000" else None

    def watch(self, connection: Connection, checked: Marker, witnesses: Witnesses) -> None:
        is_durable = checked.server is not None and checked.server.is_durable
        stamp = f"{checked.loss_ms or 0}/{checked.records_path}/0/{is_durable:d}"
        connection.info[markers.CHECKED_STAMP] = stamp
        connection.info[_IS_CHECKED_DURABLE] = is_durable
        connection.info[_CHECKED_FILE] = checked.records_file

    def identify_store(self, connection: Connection, marker: Marker) -> Marker:
        name, started_seconds = connection.info[engines.PLACE]
        is_durable = bool(connection.execute(_SETTINGS).one().is_durable)
        server = Server(started_seconds * 1_000_000, timeline=name, is_durable=is_durable)
        return _identify_records(connection, replace(marker, server=server))

    list_losses = staticmethod(signs.list_losses)

    def leave_traces(
        self, connection: Connection, marker: Marker, witnesses: Witnesses
    ) -> tuple[Marker, int]:
        connection.execute(self.record_upsert, tables.SENTINEL | {"recovering": marker.loss_ms})
        connection.execute(_SET_CANARY, {"canary": markers.MYSQL_CANARY})
        return _identify_records(connection, marker), marker.loss_token


def _identify_records(connection: Connection, marker: Marker) -> Marker:
    created, state = connection.execute(_RECORDS).one()
    if state is None:
        return replace(marker, records=None, records_file=None, records_path=None)
    return replace(marker, records=1, records_file=created, records_path=str(state))


def _build_release_queries(which: sa.ColumnElement[bool]) -> tuple[sa.Select[Any], sa.Select[Any]]:
    """Build the query that locks the holds that match `which`, and the one that reads how their release leaves them."""
    reading = sa.select(
        locks.c.key, locks.c.token, statements.DETAILS_AFTER_RELEASE.label("session")
    )
    return statements.build_hold_locking(which), reading.where(
        which, locks.c.ended.is_(None), statements.IS_HOLDER_ALIVE
    )


_LOCK_HOLDER_ENTRY: Final = (
    sa.select(locks.c.key)
    .with_hint(locks, f"FORCE INDEX ({holder_index.name})", "mysql")
    .where(
        locks.c.session == sa.bindparam("a_session"),
        locks.c.token == sa.bindparam("a_token"),
        locks.c.key == sa.bindparam("a_key"),
    )
    .with_for_update(skip_locked=True)
)
_CLEAR_FORMER_HOLDER: Final = (
    sa.update(locks).where(locks.c.key == sa.bindparam("a_key")).values(session=inline(NO_FLAGS))
)
_RELEASE_ALL_HOLDS: Final = _build_release_queries(statements.IS_HELD_BY_SESSION)
_RELEASE_ONE_HOLD: Final = _build_release_queries(statements.IS_THE_HOLD)
