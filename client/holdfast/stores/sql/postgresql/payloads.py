"""The writing of records without their *payloads* in the SQL text. Payloads are arguments, results, errors and outcomes.

PostgreSQL shows the text of a statement in `pg_stat_activity`, and logs it if the statement fails. But a transaction that has a row
must not bind a value (`whole_requests.py`), and a record has values that are known only once its key's row is locked. So the
statement has a *template* of each column, into which the server splices the payloads. They come from two places:

    the setting `holdfast.payloads`   the transaction binds it before its first row lock, with the payloads that the call brings
    the row that is replaced          it has the payloads that the record keeps, such as the arguments of a running attempt

A payload that is in neither place, such as the result of a key that is reopened, raises `PayloadsNotBound`. The transaction is then
repeated, and binds that payload too.

The fast path has no transaction between its round trips. It *stages* the payloads in a setting of the session, which only it reads.

Invariant: a template only replaces bytes with a reference to equal bytes, so a column has the same value as on other databases.
A reference that the server cannot resolve fails the statement.
"""

from __future__ import annotations

import secrets
from typing import TYPE_CHECKING, Any, Final, cast

import sqlalchemy as sa
from sqlalchemy.dialects import postgresql
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql.functions import FunctionElement

from holdfast.stores.sql.connections import pipeline
from holdfast.stores.sql.connections.engines import BINDS_OPTION
from holdfast.stores.sql.dialect.base import PayloadsNotBound, RecordWrite
from holdfast.stores.sql.rows.once_codec import find_payloads
from holdfast.stores.sql.schema.lookups import select_by_index
from holdfast.stores.sql.schema.statements import (
    RECORD_VALUES,
    add_conflict_clause,
    bind_all_columns,
)
from holdfast.stores.sql.schema.tables import inline, records

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from holdfast.stores.sql.connections.prebuilt import BatchPipeline

_SETTING: Final = inline("holdfast.payloads")
"""The name of the PostgreSQL setting that has a transaction's payloads, in hexadecimal and separated by commas."""
_BOUND: Final = "holdfast_bound_payloads"
"""The key in `Connection.info` of the position of each payload in the setting, counted from 1."""
_UTF8: Final = inline("UTF8")


class _splice(FunctionElement[bytes]):
    """The bytes of a template in hexadecimal, in which `%3$s` stands for the third item of an array."""

    type = sa.LargeBinary()
    inherit_cache = True


@compiles(_splice)
def _compile_splice(element: _splice, compiler: Any, **options: Any) -> str:
    template, parts = (compiler.process(each, **options) for each in element.clauses)
    return f"decode(format({template}, VARIADIC {parts}), 'hex')"


def _splice_columns(digest: Any, result: Any, parts: Any) -> dict[str, sa.ColumnElement[Any]]:
    """Return the SQL for the two columns that can have payloads, given that for their templates."""
    return {
        "digest": sa.func.convert_from(_splice(digest, parts), _UTF8),
        "result": _splice(result, parts),
    }


def _bind_numbers(name: str) -> sa.ColumnElement[Any]:
    return sa.cast(sa.bindparam(name, type_=sa.Text), postgresql.ARRAY(sa.Integer))


def _build_binding(setting: sa.ColumnElement[str], *, is_local: bool) -> sa.Select[bool]:
    """Build the query that binds payloads. It reads no table: a query that has waited for one may be logged with its parameters."""
    payloads = sa.bindparam("payloads", type_=sa.Text)
    binding = sa.func.set_config(setting, payloads, sa.true() if is_local else sa.false())
    # IS NULL keeps the payloads out of the response. PgDog would also take a bare `set_config` for a SET, and repeat it as text.
    return sa.select(binding.is_(None)).execution_options(**{BINDS_OPTION: True})


_BIND: Final = _build_binding(_SETTING, is_local=True)
_BOUND_PARTS: Final = sa.select(
    sa.func.string_to_array(sa.func.current_setting(_SETTING, sa.true()), inline(","))
).scalar_subquery()

_old: Final = records.alias("replaced")
_OLD_BYTES: Final = _old.c.result.op("||")(
    sa.func.convert_to(sa.func.coalesce(_old.c.digest, inline("")), _UTF8)
)
"""The SQL form of `once_codec.join_payload_columns`."""
_replaced: Final = select_by_index(
    sa.select(_OLD_BYTES.label("bytes")).where(_old.c.result.isnot(None)),
    _old.c.key,
    sa.bindparam("key", type_=records.c.key.type),
).subquery("replaced_row")
_slices: Final = (
    sa.func.unnest(_bind_numbers("starts"), _bind_numbers("lengths"))
    .table_valued("start", "length", with_ordinality="place")
    .render_derived("slices")
)
_SLICE: Final = sa.func.substr(_replaced.c.bytes, _slices.c.start, _slices.c.length)
_KEPT_PARTS: Final = sa.func.array(
    sa.select(sa.func.encode(_SLICE, inline("hex")))
    .select_from(_slices.join(_replaced, sa.true()))
    .order_by(_slices.c.place)
    .scalar_subquery()
)
_TEMPLATES: Final = (
    sa.bindparam("digest_template", type_=sa.Text),
    sa.bindparam("result_template", type_=sa.Text),
)
_UPSERT: Final = add_conflict_clause(
    postgresql.insert(records),
    bind_all_columns(records)
    | _splice_columns(*_TEMPLATES, sa.func.array_cat(_BOUND_PARTS, _KEPT_PARTS)),
    RECORD_VALUES,
)

_STAGE_SETTING: Final = inline("holdfast.staged_payloads")
_STAGED: Final = sa.func.current_setting(_STAGE_SETTING, sa.true())
STAGE: Final = _build_binding(_STAGE_SETTING, is_local=False)
"""The query that stages the payloads of `StagedPayloads.bind`."""
ARE_STAGED: Final = sa.func.strpos(_STAGED, sa.bindparam("stage_id", type_=sa.Text)) == inline(1)
"""The condition that the server's session has the payloads to which the templates refer."""
STAGED_COLUMNS: Final = _splice_columns(*_TEMPLATES, sa.func.string_to_array(_STAGED, inline(",")))
"""The SQL for the columns `digest` and `result`, given the values of `StagedPayloads.build_templates`."""


def forget_payloads(connection: sa.Connection) -> None:
    """Note that a transaction begins, which has no payloads yet."""
    connection.info.pop(_BOUND, None)


def bind_payloads(connection: sa.Connection, payloads: Iterable[bytes]) -> None:
    """Do what `Dialect.bind_payloads` describes. It takes a round trip, unless the transaction has all of `payloads` already."""
    bound = connection.info.get(_BOUND, {})
    wanted = dict.fromkeys([*bound, *payloads])
    if len(wanted) == len(bound):
        return
    values = {"payloads": ",".join([each.hex() for each in wanted])}
    batches = cast("BatchPipeline | None", pipeline.get_pipeline(connection))
    if batches is None:
        connection.execute(_BIND, values)
    else:
        batches.run_bound(connection, _BIND, values)
    connection.info[_BOUND] = {each: place for place, each in enumerate(wanted, 1)}


class TemplatedRow:
    """The parameters that write one record. `bound` has the position of each payload of the transaction.

    Attributes:
        values: The columns, with `digest_template` and `result_template` in place of those two.
        slices: The start, counted from 1, and the length of each payload that is taken from the replaced row.
        missing: The payloads that are in neither place. If there are any, the row cannot be written.
    """

    def __init__(self, write: RecordWrite, bound: Mapping[bytes, int]) -> None:
        self._bound = bound
        self._replaced = write.replaced
        self.slices: list[tuple[int, int]] = []
        self.missing: list[bytes] = []
        self.values = dict(write.columns)
        digest, result = self.values.pop("digest"), self.values.pop("result")
        in_digest, in_result = find_payloads(write.columns)
        self.values["digest_template"] = digest and self._build_template(digest.encode(), in_digest)
        self.values["result_template"] = (
            None if result is None else self._build_template(result, in_result)
        )

    def _build_template(self, column: bytes, payloads: Sequence[bytes]) -> str:
        """Return `column` with references in place of `payloads`. The longest is cut out first, because it may contain another."""
        present = [each for each in payloads if each in column]
        if not present:
            return column.hex()
        longest = max(present, key=len)
        pieces = [self._build_template(each, present) for each in column.split(longest)]
        return f"%{self._find_position(longest)}$s".join(pieces)

    def _find_position(self, payload: bytes) -> int:
        if payload in self._bound:
            return self._bound[payload]
        if payload in self._replaced:
            self.slices.append((self._replaced.index(payload) + 1, len(payload)))
        else:
            self.missing.append(payload)
        return len(self._bound) + len(self.slices)


class StagedPayloads:
    """The payloads of one step of the fast path. A random id precedes them, so that no write can take those of another step."""

    def __init__(self, payloads: Iterable[bytes]) -> None:
        self._id = secrets.token_hex(8)
        self._places = {each: place for place, each in enumerate(dict.fromkeys(payloads), 2)}

    def bind(self) -> dict[str, object]:
        """Return the value of the parameter of `STAGE`."""
        return {"payloads": ",".join([self._id, *[each.hex() for each in self._places]])}

    def build_templates(self, columns: Mapping[str, object]) -> dict[str, object] | None:
        """Return the values that write a record's `columns`, or None if those have a payload that is not staged."""
        row = TemplatedRow(RecordWrite({"expires_ms": None, **columns}), self._places)
        return None if row.missing else row.values | {"stage_id": self._id}


def _build_rows(connection: sa.Connection, writes: Iterable[RecordWrite]) -> list[TemplatedRow]:
    bound = connection.info.get(_BOUND, {})
    rows = [TemplatedRow(each, bound) for each in writes]
    if missing := [payload for row in rows for payload in row.missing]:
        raise PayloadsNotBound([*bound, *missing])
    return rows


def _format_numbers(numbers: Iterable[int]) -> str:
    return "{" + ",".join(map(str, numbers)) + "}"


def write_records(connection: sa.Connection, writes: Sequence[RecordWrite]) -> None:
    """Replace rows of `holdfast_records`, with a statement for each."""
    for row in _build_rows(connection, writes):
        starts = _format_numbers(start for start, _ in row.slices)
        lengths = _format_numbers(length for _, length in row.slices)
        pipeline.send(connection, _UPSERT, {**row.values, "starts": starts, "lengths": lengths})


def write_many_records(connection: sa.Connection, writes: Sequence[RecordWrite]) -> None:
    """Replace many rows with one statement, which takes an array for each column. No payload comes from a replaced row."""
    rows = _build_rows(connection, [each._replace(replaced=b"") for each in writes])

    def unnest(name: str, kind: Any) -> sa.ColumnElement[Any]:
        items = [each.values[name] for each in rows]
        return sa.func.unnest(sa.literal(items, postgresql.ARRAY(kind)))

    templates = unnest("digest_template", sa.Text), unnest("result_template", sa.Text)
    columns = _splice_columns(*templates, _BOUND_PARTS)
    for column in records.c:
        if column.name not in columns:
            columns[column.name] = unnest(
                column.name, sa.Text if column.primary_key else column.type
            )
    query = sa.select(*(value.label(name) for name, value in columns.items()))
    connection.execute(add_conflict_clause(postgresql.insert(records), query, RECORD_VALUES))
