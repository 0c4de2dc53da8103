"""The SQL store on PostgreSQL: sequences as counters, LISTEN/NOTIFY for waiters, and a schema for the tables.

An old snapshot keeps dead rows. Each cycle of a key then adds about 1 page to the cost of its lock, and 2 to that of a permit or a
reader, so 10,000 cycles add milliseconds. Renewals grow likewise with the client's shared holds. New keys are hardly affected.
The tables need no ANALYZE (`schema/lookups.py`).

A transaction that only reads keeps the dead rows of its own database, but `hot_standby_feedback` keeps those of all databases.
"""

from __future__ import annotations

import json
import sys
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, Final

import sqlalchemy as sa
from sqlalchemy.dialects import postgresql
from sqlalchemy.exc import ArgumentError

from holdfast.errors import Unsuitable
from holdfast.stores.base import Refusal
from holdfast.stores.sql.connections import driver_errors, pipeline
from holdfast.stores.sql.connections.pipeline import Rows, send
from holdfast.stores.sql.dialect.base import (
    CONNECT_SECONDS,
    IDLE_TIMEOUT_SECONDS,
    LOCK_SECONDS,
    STATEMENT_SECONDS,
    Dialect,
)
from holdfast.stores.sql.losses import markers
from holdfast.stores.sql.postgresql import (
    encodings,
    notify,
    payloads,
    poolers,
    schemas,
    seals,
    signs,
    tables,
)
from holdfast.stores.sql.postgresql.borrowing import connect_like
from holdfast.stores.sql.postgresql.engine import (
    connect_to_address,
    default_libpq_parameters,
    open_postgres,
)
from holdfast.stores.sql.postgresql.fast_attempts import PostgresAttempts
from holdfast.stores.sql.postgresql.fast_path import PostgresLocks
from holdfast.stores.sql.schema import namespaces, statements
from holdfast.stores.sql.schema.holder_codec import NEVER_HELD
from holdfast.stores.sql.schema.lookups import select_by_index, unindexed
from holdfast.stores.sql.schema.namespaces import qualify_name
from holdfast.stores.sql.schema.tables import TABLE_SET, locks, numbers, records, sessions, tokens
from holdfast.stores.store_address import PREPARE_OPTION
from holdfast.wire import Code

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from sqlalchemy import Connection, Engine, Row
    from sqlalchemy.exc import DBAPIError

    from holdfast.stores.granted_holds import GrantedHolds
    from holdfast.stores.sql.connections.deadlines import DeadlineEnforcer
    from holdfast.stores.sql.dialect.base import ListenerFactory
    from holdfast.stores.sql.losses.markers import Marker
    from holdfast.stores.sql.losses.witnesses import Witnesses
    from holdfast.stores.sql.schema.namespaces import Placement
    from holdfast.stores.store_address import StoreAddress


TIMEOUTS: Final = {
    "lock_timeout": LOCK_SECONDS,
    "statement_timeout": STATEMENT_SECONDS,
    "idle_in_transaction_session_timeout": IDLE_TIMEOUT_SECONDS,
}
SWITCHED_OFF: Final = (
    "enable_seqscan",  # a plan that was prepared while a table was small would scan all of it until the next ANALYZE
    "enable_sort",  # so that an ORDER BY selects its index (`schema/lookups.py`)
    "jit",  # or the penalty for an unavoidable scan would have its statement compiled
)

_DRAW_TOKEN: Final = sa.select(tokens.next_value(), markers.STORED_PERIODS)
_DRAW_TOKEN_IF_UNUSED: Final = _DRAW_TOKEN.where(statements.ARE_KEYS_UNUSED)
_DRAW_NUMBER: Final = sa.select(numbers.next_value())
_SELECT_LAST_TOKEN: Final = sa.select(
    sa.Table(tokens.name, sa.MetaData(), sa.Column("last_value", sa.BigInteger))
)
_A_KEY: Final = sa.bindparam("a_key", type_=sa.Text)
_TOKEN_OF_RECORD: Final = select_by_index(sa.select(records.c.token), records.c.key, _A_KEY)
_TUNINGS: Final[Mapping[str, sa.Executable]] = {
    # The statements follow their indexes, whatever the statistics say.
    "sweep": sa.select(
        *(sa.func.set_config(name, "off", True) for name in (*SWITCHED_OFF, "enable_bitmapscan"))
    ),
    # A plan that was kept from the first batches would scan the whole table, which grows faster than it is analyzed.
    "transfer": sa.text("SET LOCAL plan_cache_mode = force_custom_plan"),
    # A check for lost data that timed out would repeat for ever.
    "scans": sa.text(
        "SELECT set_config('statement_timeout', '1h', true), set_config('enable_seqscan', 'on', true)"
    ),
}


class PostgresDialect(Dialect):
    """The particulars of PostgreSQL."""

    read_options: ClassVar[Mapping[str, Any]] = {"isolation_level": "REPEATABLE READ"}
    # FOR KEY SHARE blocks the deletion of the session, but not its renewal.
    request_query = statements.SELECT_REQUEST.with_for_update(
        read=True, key_share=True, of=sessions
    )
    # Three indexes contain the key, and a DELETE has no order to select one of them.
    record_deletion = sa.delete(records).where(
        records.c.token == _TOKEN_OF_RECORD.correlate(None).scalar_subquery(),
        unindexed(records.c.key) == _A_KEY,
    )
    row_writer = sa.literal_column("CAST(xmin AS text)", sa.Text)

    def waits_in_c(self, driver: str) -> bool:
        if driver == "psycopg2":  # the application may set a callback at any time
            return sys.modules["psycopg2.extensions"].get_wait_callback() is None
        if driver == "psycopg":  # it chooses `wait_c` if it is imported before gevent's patches
            waiting = sys.modules["psycopg.waiting"]
            return waiting.wait is getattr(waiting, "wait_c", None)
        return False  # pg8000 uses Python's sockets, which belong to the thread that opened them

    def open_engine(
        self, address: StoreAddress, enforcer: DeadlineEnforcer, **pool_options: Any
    ) -> Engine:
        url = sa.make_url(address.url)
        may_prepare = PREPARE_OPTION not in url.query
        url = url.difference_update_query([PREPARE_OPTION])
        pool_options["enable_from_linting"] = False  # it does not see a join on `xmin`
        try:
            engine = open_postgres(url, _build_arguments(url), enforcer, **pool_options)
        except ArgumentError as error:
            raise ValueError(f"{address.shown} is not a valid address: {error}") from error
        poolers.apply_connection_settings(engine, TIMEOUTS, SWITCHED_OFF, enforcer.call_driver)
        sa.event.listen(engine, "begin", payloads.forget_payloads)
        if engine.driver == "psycopg":
            from holdfast.stores.sql.postgresql import pipeline as libpq_pipeline

            if libpq_pipeline.is_supported():
                libpq_pipeline.enable_pipelines(engine, enforcer, may_prepare=may_prepare)
        if address.engine is None:
            connect_to_address(engine, enforcer.call_driver)
        else:
            connect_like(engine, address.engine, enforcer.call_driver)
        return engine

    def prepare_listener(self, address: StoreAddress, engine: Engine) -> ListenerFactory | None:
        if engine.driver != "psycopg":
            return None
        from holdfast.stores.sql.postgresql.listener import NotificationListener

        arguments = {
            **engine.dialect.create_connect_args(engine.url)[1],
            **_build_arguments(engine.url),
        }
        if (direct := address.direct) is not None:
            arguments["host"] = direct.host
            arguments["port"] = direct.port or str(arguments.get("port", "")).partition(",")[0]
            arguments["dbname"] = direct.database or arguments.get("dbname")
        return partial(NotificationListener, arguments, given=address.engine)

    explain_refused_parameter = staticmethod(poolers.explain_refused_parameter)

    def check_server(
        self, connection: Connection, address: StoreAddress, *, is_new_place: bool
    ) -> None:
        if (
            address.requires_disk
            and is_new_place
            and connection.exec_driver_sql("SHOW fsync").scalar_one() == "off"
        ):
            raise Unsuitable(
                f"{address.shown} does not meet durability=disk: it runs with fsync=off, which no client can override, so a "
                "crash of its machine loses commits. Turn fsync on, or do not require that durability of a test server"
            )

    def create_fast_path(self) -> PostgresLocks:
        return PostgresLocks()

    def create_fast_attempts(self, granted: GrantedHolds) -> PostgresAttempts:
        return PostgresAttempts(granted)

    def build_upsert(self, table: sa.Table, rows: Any, *changed: str) -> Any:
        return statements.add_conflict_clause(postgresql.insert(table), rows, changed)

    def lock_many_rows(self, connection: Connection, keys: Sequence[str]) -> Sequence[Row[Any]]:
        blank = sa.literal(0).label("token"), sa.literal(NEVER_HELD).label("ended")
        locking = self.build_upsert(locks, _select_listed(keys).add_columns(*blank), "key")
        return connection.execute(locking.returning(*locks.c)).all()

    def is_listed(self, column: sa.Column[str], keys: Sequence[str]) -> sa.ColumnElement[bool]:
        # Comparing with an array makes the planner use the index.
        return column == sa.any_(sa.func.array(_select_listed(keys).scalar_subquery()))

    def match_in_index(self, column: sa.Column[int], value: int) -> sa.ColumnElement[bool]:
        # With `=`, the planner drops the column from the order, and may then filter another index.
        return column.between(value, value)

    bind_payloads = staticmethod(payloads.bind_payloads)
    write_records = staticmethod(payloads.write_records)
    write_many_records = staticmethod(payloads.write_many_records)

    def read_held_keys(
        self, connection: Connection, session: str, tokens: Collection[int]
    ) -> set[tuple[int, str]]:
        """Search the index once for each token. With an IN, the planner may search it by the session alone."""
        listed = sa.literal(list(tokens), postgresql.ARRAY(sa.BigInteger))
        token = sa.func.unnest(listed).column_valued("listed_token")
        keys = sa.select(locks.c.key).where(
            locks.c.session == session, locks.c.token == token, locks.c.ended.is_(None)
        )
        holds = sa.select(token, sa.func.array(keys.scalar_subquery()))
        return {(each, key) for each, held in connection.execute(holds) for key in held}

    def release_plain_hold(self, connection: Connection, session: str, token: int) -> list[str]:
        hold = {"a_session": session, "a_token": token}
        freed = send(connection, statements.RELEASE_UNLESS_ATTEMPT, hold)
        # A statement of its own, so that it sees a waiter that was queued while the release waited for its rows.
        send(connection, notify.NOTIFY_FIRST_OF_HOLD, hold)
        pipeline.commit_early(connection)
        keys = [each.key for each in freed]
        if not keys:
            pipeline.ensure_transaction(connection)
        return keys

    def notify_waiters(self, connection: Connection, keys: list[str], *, only_first: bool) -> None:
        send(
            connection,
            notify.NOTIFY_FIRST if only_first else notify.NOTIFY_ALL,
            {"some_keys": keys},
        )

    def tune_for(self, connection: Connection, work: str) -> None:
        connection.execute(_TUNINGS[work])

    def send_token_draw(self, connection: Connection) -> Rows:
        return send(connection, _DRAW_TOKEN, {})

    def send_early_token_draw(self, connection: Connection, keys: Sequence[str] | None) -> Rows:
        return send(connection, _DRAW_TOKEN_IF_UNUSED if keys else _DRAW_TOKEN, {"some_keys": keys})

    def draw_tokens(self, connection: Connection, count: int) -> Sequence[int]:
        query = sa.select(tokens.next_value()).select_from(sa.func.generate_series(1, count))
        return connection.execute(query).scalars().all()

    def send_number_draw(self, connection: Connection) -> Rows:
        return send(connection, _DRAW_NUMBER, {})

    def read_last_token(self, connection: Connection) -> int:
        sequence = qualify_name(connection, tokens.name)
        query = sa.select(
            sa.func.pg_sequence_last_value(sequence),
            sa.func.has_sequence_privilege(sequence, "SELECT, USAGE"),
        )
        last, may_read = connection.execute(query).one()
        if not may_read:
            # From PostgreSQL 18 on, the function returns null for a denial, as for an unused sequence. This raises the denial.
            last = connection.execute(_SELECT_LAST_TOKEN).scalar_one()
        return int(last or 0)

    def raise_token_floor(self, connection: Connection, floor: int) -> str | None:
        """Set the sequence while grants are blocked, because setting it after a concurrent grant could move it backwards."""
        gap = floor - self.read_last_token(connection)
        if gap <= 0:
            return None
        sequence = qualify_name(connection, tokens.name)
        if connection.execute(
            sa.select(sa.func.has_sequence_privilege(sequence, "UPDATE"))
        ).scalar():
            locking = (
                f"LOCK TABLE {qualify_name(connection, locks.name)} IN SHARE ROW EXCLUSIVE MODE"
            )
            connection.exec_driver_sql(locking, execution_options={"no_parameters": True})
            if connection.execute(sa.select(tokens.next_value())).scalar_one() < floor:
                connection.execute(
                    sa.select(sa.func.setval(sequence, sa.cast(floor, sa.BigInteger)))
                )
        elif gap <= markers.TOKENS_DRAWN_MAX:
            drawn = sa.select(sa.func.max(tokens.next_value()))
            connection.execute(drawn.select_from(sa.func.generate_series(1, gap)))
        else:
            return (
                f"this PostgreSQL role may not raise the fencing tokens above {floor}; "
                f"GRANT UPDATE ON SEQUENCE {sequence} to it"
            )
        return None

    def require_exact_keys(self, connection: Connection, keys: Collection[str]) -> None:
        if cause := encodings.explain_respelling(connection, keys):
            raise Refusal(Code.BAD_REQUEST, f"PostgreSQL cannot store this key: {cause}")

    def find_placement(
        self, connection: Connection, named: str | None, earlier: Placement | None
    ) -> Placement:
        return schemas.find_placement(connection, TABLE_SET, named, earlier)

    enter_schema = staticmethod(schemas.enter_schema)
    lock_creation = staticmethod(schemas.lock_creation)
    lock_or_await_creator = staticmethod(schemas.lock_or_await_creator)
    are_tables_ready = staticmethod(tables.are_tables_ready)
    prepare_tables = staticmethod(tables.prepare_tables)
    has_due_index = staticmethod(tables.has_due_index)
    add_due_index = staticmethod(tables.add_due_index)
    list_objects = staticmethod(tables.list_objects)
    migrate_tables = staticmethod(tables.migrate_tables)
    take_ddl_turn = staticmethod(tables.take_ddl_turn)
    list_seal_triggers = staticmethod(seals.list_triggers)
    create_seal_triggers = staticmethod(seals.create_triggers)
    drop_seal_triggers = staticmethod(seals.drop_triggers)
    require_privileges = staticmethod(tables.require_privileges)

    def explain_lasting_error(self, error: DBAPIError, placement: Placement | None) -> str | None:
        if placement is None or driver_errors.get_sqlstate(error) not in namespaces.DDL_DENIED:
            return None
        return placement.explain_denial(driver_errors.describe_driver_error(error))

    def watch(self, connection: Connection, checked: Marker, witnesses: Witnesses) -> None:
        connection.info[markers.CHECKED_STAMP] = f"{checked.writer}/{checked.records_path or ''}"

    identify_store = staticmethod(signs.identify_store)
    list_losses = staticmethod(signs.list_losses)
    were_tables_replaced = staticmethod(signs.were_tables_replaced)


def _build_arguments(url: sa.URL) -> dict[str, Any]:
    return default_libpq_parameters(
        url, connect_seconds=CONNECT_SECONDS, silence_ms=IDLE_TIMEOUT_SECONDS * 1000
    )


def _select_listed(keys: Sequence[str]) -> sa.Select[Any]:
    """Build the query for `keys` from one JSON parameter. Unlike that of an IN list, its SQL text never changes."""
    text = sa.literal(json.dumps(keys, ensure_ascii=False), sa.Text)
    listed = sa.func.json_array_elements_text(sa.cast(text, sa.JSON)).table_valued("value")
    return sa.select(listed.c.value.label("key"))
