"""SQL expressions that leave a planner only one way to a table's rows, so that no plan depends on the table's statistics.

To a planner that believes a table to be tiny, all plans cost the same. PostgreSQL has its sequential scans turned off, but then
reads a whole index instead, and keeps that plan while the table grows. So its sorts are turned off too, and each statement of a
call follows these rules:

    the planner may                                          so the statement
    read an index for its order                              sorts by `unindexed(column)`
    search an index by a column that is not its first        compares `unindexed(column)`
    join in either direction, or by reading both tables      joins with `look_up`, and tests other tables with `has_row`
    take either of two indexes that contain the column       selects with `select_by_index`

`tests/stores/sql/test_plans.py` counts what each statement reads.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import sqlalchemy as sa
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql.functions import FunctionElement

if TYPE_CHECKING:
    from sqlalchemy import ColumnElement, Select

_ONE: Final = sa.literal_column("1", sa.Integer)


class unindexed(FunctionElement[Any]):
    """The value of a column, in a form for which no index is used. On MySQL, which keeps no plans, it is the column itself."""

    inherit_cache = True

    def __init__(self, column: ColumnElement[Any]) -> None:
        super().__init__(column)
        self.type = column.type


@compiles(unindexed)
def _compile_unindexed(element: unindexed, compiler: Any, **options: Any) -> str:
    forms = {
        "postgresql": "({} + 0)" if isinstance(element.type, sa.Integer) else "({} || '')",
        "sqlite": "(+{})",
        "mysql": "{}",
    }
    return forms[compiler.dialect.name].format(compiler.process(element.clauses, **options))


class steering(FunctionElement[Any]):
    """A term of ORDER BY that only leads a planner to an index, and on which the result does not depend.

    MySQL is told the index, and gets a constant. It would sort all rows by a column that the query requires to be null.
    """

    inherit_cache = True


@compiles(steering)
def _compile_steering(element: steering, compiler: Any, **options: Any) -> str:
    is_mysql = compiler.dialect.name == "mysql"
    return "NULL" if is_mysql else str(compiler.process(element.clauses, **options))


class _Lookup(sa.BinaryExpression[bool]):
    """An `=` or an `IN` that PostgreSQL gets as a comparison with an array."""

    inherit_cache = True


@compiles(_Lookup, "postgresql")
def _compile_lookup(element: _Lookup, compiler: Any, **options: Any) -> str:
    column, values = (compiler.process(each, **options) for each in (element.left, element.right))
    if isinstance(element.right, sa.ScalarSelect):
        return f"{column} = ANY (ARRAY{values})"
    if isinstance(element.right, sa.BindParameter) and element.right.expanding:
        values = values.removeprefix("(").removesuffix(")")
    return f"{column} = ANY (ARRAY[{values}])"


def look_up(column: ColumnElement[Any], values: Any) -> ColumnElement[bool]:
    """Build the condition that `column` is one of `values`: an expression, a query, or a list parameter that is never empty.

    PostgreSQL can only evaluate `values` first, and then search the index of `column` for them.
    """
    is_list = isinstance(values, sa.BindParameter) and values.expanding
    plain: Any = (
        column.in_(values) if is_list or isinstance(values, sa.Select) else column == values
    )
    return _Lookup(plain.left, plain.right, plain.operator, type_=plain.type)


def select_by_index[Query: Select[Any]](
    query: Query, column: ColumnElement[Any], values: Any
) -> Query:
    """Limit `query` to the rows that `look_up` finds, by the index that begins with `column`. Others would need a sort."""
    return query.where(look_up(column, values)).order_by(column)


def select_newest[Query: Select[Any]](
    query: Query, column: ColumnElement[Any], value: Any
) -> Query:
    """Limit `query` to the row with `value` in the unique `column`.

    The search runs backwards and stops at that row, so it usually passes none of the versions that a long transaction keeps.
    """
    return query.where(look_up(column, value)).order_by(column.desc()).limit(_ONE)


def has_row(query: Select[Any]) -> ColumnElement[bool]:
    """Build the condition that `query`, which selects a constant, has a row. Unlike EXISTS, it never becomes a join."""
    return query.limit(_ONE).scalar_subquery().isnot(None)
