"""The SQL transactions for the export and import of records. `table/once/portable_records.py` has the rules.

Invariants:
* An import locks the rows of its keys as an acquire does, so it sees every attempt that was granted before it.
* The number of round trips does not depend on the number of new records.
* Every imported record has a token of its own, and no row in `holdfast_locks` unless its key had one. On MySQL and MariaDB
  the row stays until the sweep, because only by that row can an acquire tell that it does not see the import's commit yet.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import sqlalchemy as sa

from holdfast.errors import Unsuitable
from holdfast.protocol.views import RecordPageView
from holdfast.stores.base import convert_table_refusal
from holdfast.stores.sql.calls import loss_checks
from holdfast.stores.sql.calls.reads import read_clock_ms
from holdfast.stores.sql.dialect import get_dialect
from holdfast.stores.sql.rows import attempts, generations, key_rows, move_rows, once_rows, periods
from holdfast.stores.sql.rows.once_codec import DatabaseMoment, encode_closure, spell_payloads
from holdfast.stores.sql.schema import tables
from holdfast.stores.sql.schema.holder_codec import NEVER_HELD
from holdfast.stores.sql.schema.key_walk import build_page_start
from holdfast.stores.sql.schema.statements import LIVE_WAITERS
from holdfast.stores.sql.schema.tables import locks, queue
from holdfast.table.once import portable_records, verification
from holdfast.table.once.portable_records import ImportDecision
from holdfast.table.outcomes import Imported
from holdfast.table.rules.refusals import check_move_admits_import

if TYPE_CHECKING:
    from collections.abc import Iterator

    from sqlalchemy import Connection

    from holdfast.protocol.record_calls import RecordsQuery
    from holdfast.table.operations import ImportRecords


_AWAITED_KEYS: Final = (
    sa.select(queue.c.key)
    .select_from(LIVE_WAITERS)
    .where(queue.c.key.between(sa.bindparam("first"), sa.bindparam("last")))
)


def _begin_transfer(connection: Connection) -> None:
    periods.require_checked_store(connection)  # or the tokens could be too low
    get_dialect(connection).tune_for(connection, "transfer")


def export_records(connection: Connection, query: RecordsQuery) -> RecordPageView:
    """Return one page of `once` records for export. `query.limit` bounds the keys examined, so a page may have fewer records."""
    _begin_transfer(connection)
    floor = 0 if query.after else loss_checks.read_token_ceiling(connection)
    listed = _list_keys(connection, query)
    keys = listed[: query.limit]
    found = once_rows.read_records(connection, keys) if keys else {}
    renewed = _list_renewed_keys(connection, keys[0], keys[-1]) if keys else []
    generation_by_key = generations.read_generations(connection, renewed) if renewed else {}
    page = []
    for key in sorted(keys):
        record = found.get(key)
        moment = DatabaseMoment(0 if record is None else record.now_ms)
        own = None if record is None else record.hold or record.closure
        if exported := portable_records.export_record(moment, key, own, generation_by_key.get(key)):
            page.append(exported)
    following = keys[-1] if len(listed) > query.limit else None
    last_token = get_dialect(connection).read_last_token(connection)
    return RecordPageView(page, following, max(floor, last_token))


def _list_keys(connection: Connection, query: RecordsQuery) -> list[str]:
    """Return the keys of one export page, plus one more key if another page follows.

    They are in the database's order, in which the next page goes on. With an encoding such as WIN1252, that is not Python's order.
    """
    prefix, after, limit = query
    firsts = [
        sa.select(key).where(build_page_start(key, prefix, after)).order_by(key).limit(limit + 1)
        for key in (tables.records.c.key, tables.generations.c.key)
    ]
    merged = sa.union(*[each.subquery().select() for each in firsts]).subquery()
    listing = sa.select(merged.c.key).order_by(merged.c.key).limit(limit + 1)
    return [key for key in connection.execute(listing).scalars().all() if key.startswith(prefix)]


def _list_renewed_keys(connection: Connection, first: str, last: str) -> list[str]:
    key = tables.generations.c.key
    return list(connection.scalars(sa.select(key).where(key.between(first, last))))


def import_records(connection: Connection, operation: ImportRecords) -> Imported:
    """Import `once` records from another store, raise the token counter above that store's, and start a verification period."""
    get_dialect(connection).require_durable_records(connection, is_holder=False)
    get_dialect(connection).bind_payloads(connection, _spell_imported_payloads(operation))
    _begin_transfer(connection)
    if refused := check_move_admits_import(move_rows.lock_move(connection), operation.move):
        raise convert_table_refusal(refused)
    floor = max([operation.floor, *[each.generation or 0 for each in operation.records]])
    if denied := get_dialect(connection).raise_token_floor(connection, floor):
        raise Unsuitable(f"nothing was imported: {denied}")
    decisions = _import_batch(connection, operation) if operation.records else []
    token = periods.change_periods(
        connection,
        lambda present, number, now: verification.start_for_import(
            present, operation.prefix, operation.operator, number, now
        ),
    )
    return Imported(tuple([each.outcome for each in decisions]), token)


def _spell_imported_payloads(operation: ImportRecords) -> Iterator[bytes]:
    for record in operation.records:
        yield from spell_payloads(result=record.result)
        if (doubt := record.doubt) is not None:
            texts = doubt.arguments, doubt.error, doubt.later_error
            yield from spell_payloads(texts=texts, notes=[doubt.note])


def _import_batch(connection: Connection, operation: ImportRecords) -> list[ImportDecision]:
    keys = sorted(each.key for each in operation.records)
    dialect = get_dialect(connection)
    rows = key_rows.lock_many_rows(connection, keys)
    _, _, free, found = attempts.read_locked_keys(connection, rows)
    awaited = set(connection.scalars(_AWAITED_KEYS, {"first": keys[0], "last": keys[-1]}))
    generation_by_key = generations.read_generations(connection, keys)
    drawn, now = dialect.draw_tokens(connection, len(keys)), read_clock_ms(connection)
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
        writes = [once_rows.build_write(each.key, encode_closure(each)) for each in closures]
        dialect.write_many_records(connection, writes)
    unused = [key for key, row in rows.items() if row.ended == NEVER_HELD]
    if unused and not dialect.may_show_commits_late:
        dialect.delete_rows(connection, locks.c.key, unused)
    return decisions
