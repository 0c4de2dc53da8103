"""The SQL transactions for the export and import of records. `table/once/portable_records.py` has the rules.

Invariants:
* An import locks the rows of its keys as an acquire does, so it sees every attempt that was granted before it.
* The number of statements does not depend on the number of new records.
* Every imported record has a token of its own, and no row in `holdfast_locks` unless its key had one.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import ARRAY

from holdfast.errors import Unsuitable
from holdfast.protocol.views import RecordPageView
from holdfast.stores.sql.calls import attempts
from holdfast.stores.sql.calls.reads import read_clock_ms
from holdfast.stores.sql.rows import generations, once_rows, periods, token_counter
from holdfast.stores.sql.rows.once_codec import DatabaseMoment, encode_closure
from holdfast.stores.sql.rows.statements import NEVER_HELD, insert_into, session_is_alive
from holdfast.stores.sql.schema import tables
from holdfast.stores.sql.schema.migration import has_generations_table, require_records_table
from holdfast.stores.sql.schema.tables import locks, now_ms, queue, sessions
from holdfast.table.once import portable_records, verification
from holdfast.table.once.portable_records import ImportDecision
from holdfast.table.outcomes import Imported

if TYPE_CHECKING:
    from collections.abc import Sequence

    from sqlalchemy import Connection, Table

    from holdfast.protocol.record_calls import RecordsQuery
    from holdfast.table.entities import Closure
    from holdfast.table.operations import ImportRecords


def _build_listed_keys(dialect: str) -> sa.TableValuedAlias:
    """Build a SQL table expression from the JSON array parameter `some_keys`. Unlike an IN list, its SQL text never changes."""
    listed = sa.bindparam("some_keys", type_=sa.Text)
    return (
        sa.func.json_each(listed)
        if dialect == "sqlite"
        else sa.func.json_array_elements_text(sa.cast(listed, sa.JSON))
    ).table_valued("value")


def _is_listed(dialect: str, key: sa.ColumnElement[str]) -> sa.ColumnElement[bool]:
    """Build the SQL condition that column `key` is in the parameter `some_keys`. PostgreSQL gets ANY(array), to use the index."""
    listed = sa.select(_build_listed_keys(dialect).c.value)
    if dialect == "sqlite":
        return key.in_(listed)
    return key == sa.any_(sa.func.array(listed.scalar_subquery()))


def _build_key_locking(dialect: str) -> sa.Executable:
    """Build the upsert that creates or locks a `holdfast_locks` row for each key in the parameter `some_keys`, in list order."""
    each = _build_listed_keys(dialect)
    # Without WHERE, SQLite takes ON CONFLICT for the condition of a join.
    rows = sa.select(each.c.value, sa.literal(0), sa.literal(NEVER_HELD)).where(sa.true())
    statement = insert_into(dialect, locks).from_select(["key", "token", "ended"], rows)
    return statement.on_conflict_do_update(
        index_elements=[locks.c.key], set_={"key": statement.excluded.key}
    ).returning(*locks.c)


def _build_record_upsert(dialect: str) -> sa.Executable:
    """Build the upsert of many records. PostgreSQL takes an array for each column, and SQLite a list of rows."""
    table = tables.records
    statement = insert_into(dialect, table)
    if dialect == "postgresql":
        types = {each.name: sa.Text() if each.name == "key" else each.type for each in table.c}
        arrays = [sa.bindparam(f"all_{name}", type_=ARRAY(kind)) for name, kind in types.items()]
        statement = statement.from_select(list(types), sa.select(*map(sa.func.unnest, arrays)))
    values = {each.name: each for each in statement.excluded if each.name != "key"}
    return statement.on_conflict_do_update(index_elements=[table.c.key], set_=values)


_LOCK_KEYS: Final = {each: _build_key_locking(each) for each in ("sqlite", "postgresql")}
_UPSERT: Final = {each: _build_record_upsert(each) for each in ("sqlite", "postgresql")}
_AWAITED_KEYS: Final = (
    sa.select(queue.c.key)
    .join(sessions, sessions.c.id == queue.c.session)
    .where(queue.c.key.between(sa.bindparam("first"), sa.bindparam("last")))
    .where(queue.c.deadline_ms > now_ms(), session_is_alive())
)
_DELETE_KEY_ROWS: Final = {
    each: sa.delete(locks).where(_is_listed(each, locks.c.key)) for each in _LOCK_KEYS
}
_GENERATIONS: Final = {
    each: sa.select(tables.generations.c.key, tables.generations.c.generation).where(
        _is_listed(each, tables.generations.c.key)
    )
    for each in _LOCK_KEYS
}
_BLANK: Final = dict.fromkeys(tables.records.c.keys())


def _begin_transfer(connection: Connection) -> None:
    require_records_table(connection)
    periods.require_checked_store(connection)  # or the tokens could be too low
    if connection.dialect.name == "postgresql":
        # A plan that was kept from the first batches would scan the whole table, which grows faster than it is analyzed.
        connection.exec_driver_sql("SET LOCAL plan_cache_mode = force_custom_plan")


def export_records(connection: Connection, query: RecordsQuery) -> RecordPageView:
    """Return one page of `once` records for export. `query.limit` bounds the keys examined, so a page may have fewer records."""
    _begin_transfer(connection)
    renewed = []
    if has_generations_table(connection):
        renewed = _list_keys(connection, tables.generations, query)
    listed = sorted({*_list_keys(connection, tables.records, query), *renewed})
    keys = listed[: query.limit]
    found = once_rows.read_records(connection, keys) if keys else {}
    generation_by_key = generations.read_generations(connection, renewed) if renewed else {}
    page = []
    for key in keys:
        record = found.get(key)
        moment = DatabaseMoment(0 if record is None else record.now_ms)
        own = None if record is None else record.hold or record.closure
        if exported := portable_records.export_record(moment, key, own, generation_by_key.get(key)):
            page.append(exported)
    following = keys[-1] if len(listed) > query.limit else None
    return RecordPageView(page, following, token_counter.read_last_token(connection))


def _list_keys(connection: Connection, table: Table, query: RecordsQuery) -> list[str]:
    """Return the keys of `table` for one export page, plus one more key if another page follows."""
    prefix, after, limit = query
    start = table.c.key >= prefix if after is None or after < prefix else table.c.key > after
    listing = sa.select(table.c.key).where(start).order_by(table.c.key).limit(limit + 1)
    return [key for key in connection.execute(listing).scalars().all() if key.startswith(prefix)]


def import_records(connection: Connection, operation: ImportRecords) -> Imported:
    """Import `once` records from another store, raise the token counter above that store's, and start a verification period."""
    _begin_transfer(connection)
    floor = max([operation.floor, *[each.generation or 0 for each in operation.records]])
    if not token_counter.raise_token_floor(connection, floor):
        denied = token_counter.describe_denied_floor(connection, floor)
        raise Unsuitable(f"nothing was imported: {denied}")
    decisions = _import_batch(connection, operation) if operation.records else []
    token = periods.change_periods(
        connection,
        lambda present, number, now: verification.start_for_import(
            present, operation.prefix, operation.operator, number, now
        ),
    )
    return Imported(tuple([each.outcome for each in decisions]), token)


def _import_batch(connection: Connection, operation: ImportRecords) -> list[ImportDecision]:
    keys = sorted(each.key for each in operation.records)
    dialect, listed = connection.dialect.name, {"some_keys": json.dumps(keys, ensure_ascii=False)}
    locked = connection.execute(_LOCK_KEYS[dialect], listed)
    rows = {each.key: each for each in locked.all()}
    _, free, found = attempts.read_locked_keys(connection, rows)
    awaited = set(connection.scalars(_AWAITED_KEYS, {"first": keys[0], "last": keys[-1]}))
    renewed = []
    if has_generations_table(connection):
        renewed = [*connection.execute(_GENERATIONS[dialect], listed)]
    generation_by_key = {each.key: each.generation for each in renewed}
    drawn, now = token_counter.draw_tokens(connection, len(keys)), read_clock_ms(connection)
    decisions = []
    for record, token in zip(operation.records, drawn, strict=True):
        key = record.key
        if key in awaited or key not in free:
            decisions.append(ImportDecision("held"))
            continue
        present = found[key].closure if key in found else None
        decision = portable_records.decide_import(
            record, present, generation_by_key.get(key), token, now
        )
        if record.generation is not None and decision.outcome in portable_records.CHANGES:
            generations.start_generation(connection, key, record.generation)
        decisions.append(decision)
    if closures := [each.closure for each in decisions if each.closure is not None]:
        _write_closures(connection, closures)
    if unused := [key for key, row in rows.items() if row.ended == NEVER_HELD]:
        connection.execute(
            _DELETE_KEY_ROWS[dialect], {"some_keys": json.dumps(unused, ensure_ascii=False)}
        )
    return decisions


def _write_closures(connection: Connection, closures: Sequence[Closure]) -> None:
    rows = [{**_BLANK, "key": each.key, **encode_closure(each)} for each in closures]
    dialect = connection.dialect.name
    if dialect == "sqlite":
        connection.execute(_UPSERT[dialect], rows)
    else:
        columns = {f"all_{name}": [row[name] for row in rows] for name in _BLANK}
        connection.execute(_UPSERT[dialect], columns)
