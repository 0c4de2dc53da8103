"""Reloads attributes at once, for objects that cannot load them on access, such as those of an `AsyncSession`.

One query for each class, and one for each loaded relationship, finds what differs from the database. Only that is loaded again.
Nothing is flushed. Other tasks may read the objects meanwhile, so a column is expired only when its new row has arrived.
"""

from __future__ import annotations

import enum
import itertools
import math
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import select, tuple_
from sqlalchemy.orm import aliased, attributes, exc, lazyload, undefer

from holdfast.locks.transactions.sqlalchemy.expiry import expire_relationship
from holdfast.locks.transactions.sqlalchemy.object_states import (
    AttributeNames,
    copy_values,
    list_related,
    restore_values,
    select_unchanged,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from sqlalchemy import Result, Select
    from sqlalchemy.orm import Session

    from holdfast.locks.transactions.sqlalchemy.object_states import State

_SINGLE_PRECISION: Final = 1e-6
_KEYS_PER_QUERY_MAX: Final = 10_000
_COMPOSITE_KEYS_PER_QUERY_MAX: Final = 1000
"""PostgreSQL nests the comparisons of a list of tuples, and runs out of stack at several thousand."""


def refresh_attributes(
    session: Session, instances: Iterable[object], *, only_raising: bool
) -> None:
    """Bring the loaded and unchanged attributes of `instances` up to date, or only those that refuse to load on access."""
    for batch, names in _split(session, instances):
        wanted = names.raising if only_raising else names.reloadable
        batch.refresh_columns(wanted & names.columns)
        for name in sorted(wanted & names.relationships):
            batch.refresh_relationship(name)


def find_overwritten_column(session: Session) -> str | None:
    """Name a changed attribute whose value before the change is not that of the database any more, or return None."""
    for batch, names in _split(session, session.dirty):
        if (found := batch.find_overwritten_column(names.columns)) is not None:
            return found
    return None


def _split(
    session: Session, instances: Iterable[object]
) -> Iterator[tuple[_Batch, AttributeNames]]:
    groups: dict[object, list[object]] = {}
    for each in instances:
        state = attributes.instance_state(each)
        groups.setdefault((state.mapper, state.identity_token), []).append(each)
    for group in groups.values():
        mapper = attributes.instance_state(group[0]).mapper
        names = AttributeNames(mapper)
        size = _KEYS_PER_QUERY_MAX if len(names.key) == 1 else _COMPOSITE_KEYS_PER_QUERY_MAX
        parameters_max = session.get_bind(mapper).dialect.insertmanyvalues_max_parameters
        for part in itertools.batched(
            group, min(size, parameters_max // len(names.key)), strict=False
        ):
            yield _Batch(session, part, names), names


class _Batch:
    """Objects of one class and one shard, whose keys fit into one query."""

    def __init__(
        self, session: Session, instances: Sequence[object], names: AttributeNames
    ) -> None:
        self._session = session
        self._states = [attributes.instance_state(each) for each in instances]
        self._mapper = self._states[0].mapper
        self._key_names = names.key

    def refresh_columns(self, wanted: frozenset[str]) -> None:
        """Reload the columns among `wanted` of each object in which one differs from its row."""
        states = [each for each in self._list_present() if not wanted.isdisjoint(each.dict)]
        if not states:
            return
        names = sorted(wanted & set().union(*(each.dict for each in states)))
        rows = self._fetch_rows(states, names)
        stale = [it for it in states if not _matches_row(it, names, rows.get(it.identity))]
        if stale := [each for each in stale if each.persistent and select_unchanged(each, names)]:
            self._load_columns(stale, names)

    def find_overwritten_column(self, columns: frozenset[str]) -> str | None:
        """Name a changed attribute among `columns` whose earlier value differs from the row. A version counter needs no help."""
        changes = [
            (state, name, earlier)
            for state in self._states
            for name in columns
            for earlier in state.attrs[name].history.deleted
        ]
        if not changes or self._mapper.version_id_col is not None:
            return None
        names = sorted({name for _, name, _ in changes})
        rows = self._fetch_rows(self._states, names)
        for state, name, earlier in changes:
            row = rows.get(state.identity)
            if row is not None and _certainly_differs(earlier, row[names.index(name)]):
                return f"{self._mapper.class_.__name__}.{name}"
        return None

    def _fetch_rows(self, states: list[State], names: list[str]) -> dict[object, Sequence[object]]:
        """Return the columns `names` of each object's row, by its primary key."""
        entity, width = self._mapper.class_, len(self._key_names)
        query = select(*(getattr(entity, each) for each in (*self._key_names, *names)))
        return {row[:width]: row[width:] for row in self._run(query, entity, states).all()}

    def _load_columns(self, states: list[State], names: list[str]) -> None:
        entity = self._mapper.class_
        columns = [undefer(getattr(entity, each)) for each in names]
        result = self._run(select(entity).options(lazyload("*"), *columns), entity, states)
        earlier = {each: self._expire(each, names) for each in states if each.persistent}
        try:
            result.unique().all()  # fills in the expired attributes, and leaves changed ones alone
            for state in list(earlier):
                self._load_missing_row(state, earlier[state])
                del earlier[state]
        finally:
            for state, values in earlier.items():
                restore_values(state.obj(), values)

    def _expire(self, state: State, names: Iterable[str]) -> dict[str, object]:
        """Expire the unchanged attributes among `names`, and return their values."""
        if values := copy_values(state, select_unchanged(state, names)):
            self._session.expire(state.obj(), list(values))
        return values

    def _load_missing_row(self, state: State, earlier: dict[str, object]) -> None:
        """Load an object for which the query had no row. It is deleted, or one of the application's criteria hides it."""
        instance = state.obj()
        try:
            for name in earlier.keys() - state.dict.keys():
                with self._session.no_autoflush:
                    getattr(instance, name)
        except exc.ObjectDeletedError:
            if state.modified:  # its flush will fail
                restore_values(instance, earlier)
                return
            # The session must not find the object any more, and must not try to load its attributes.
            self._expire(state, self._mapper.relationships.keys())
            self._session.expunge(instance)

    def refresh_relationship(self, name: str) -> None:
        """Reload the relationship `name` of each object for which the database now has other related rows."""
        states = [each for each in self._list_present() if select_unchanged(each, [name])]
        if not states:
            return
        relationship = self._mapper.relationships[name]
        # The query gives a table of links another name, by which the relationship's order may not be expressed.
        is_ordered = bool(relationship.order_by) and relationship.secondary is None
        found = self._fetch_related_keys(states, name, is_ordered=is_ordered)
        for state in states:
            if not (state.persistent and select_unchanged(state, [name])):
                continue
            loaded = [attributes.instance_state(it).identity for it in list_related(state, name)]
            if found is None or not _has_same_keys(
                loaded, found.get(state.identity, []), is_ordered=is_ordered
            ):
                self._load_relationship(state, name)

    def _fetch_related_keys(
        self, states: list[State], name: str, *, is_ordered: bool
    ) -> dict[object, list[object]] | None:
        """Return the primary keys of the related rows by that of each object, or None if they are in another database."""
        relationship = self._mapper.relationships[name]
        if self._session.get_bind(relationship.mapper) is not self._session.get_bind(self._mapper):
            return None
        parent, target = aliased(self._mapper.class_, flat=True), relationship.entity.entity
        columns = [getattr(parent, each) for each in self._key_names]
        columns += [getattr(target, each) for each in AttributeNames(relationship.mapper).key]
        query = select(*columns).select_from(parent).join(getattr(parent, name))
        if is_ordered and relationship.order_by:
            query = query.order_by(*relationship.order_by)
        found: dict[object, list[object]] = {}
        width = len(self._key_names)
        for row in self._run(query, parent, states):
            found.setdefault(row[:width], []).append(row[width:])
        return found

    def _load_relationship(self, state: State, name: str) -> None:
        """Load one relationship with the options of the object's own query, so that new members get what the others have."""
        instance, earlier = state.obj(), copy_values(state, [name])
        try:
            expire_relationship(self._session, state, name)
            with self._session.no_autoflush:
                self._session.refresh(instance, [name])
        finally:
            restore_values(instance, earlier)

    def _list_present(self) -> list[State]:
        return [each for each in self._states if each.persistent]

    def _run(self, query: Select[Any], entity: Any, states: list[State]) -> Result[Any]:
        """Run `query` for the rows of `states`."""
        columns = [getattr(entity, each) for each in self._key_names]
        keys: list[Any] = [each.identity for each in states]
        if len(columns) == 1:
            query = query.where(columns[0].in_([each[0] for each in keys]))
        else:
            query = query.where(tuple_(*columns).in_(keys))
        options = {"autoflush": False, "identity_token": states[0].identity_token}
        return self._session.execute(query, execution_options=options)


def _matches_row(state: State, names: list[str], row: Sequence[object] | None) -> bool:
    values = state.dict
    try:
        return row is not None and all(
            values.get(name, found) == found for name, found in zip(names, row, strict=True)
        )
    except ValueError:  # the comparison of two arrays has no truth value
        return False


def _certainly_differs(earlier: object, found: object) -> bool:
    """Return whether two values differ by more than a database's conversion of what the session has written, such as a time."""
    if isinstance(earlier, float) and isinstance(found, float):
        return not (math.isnan(earlier) or math.isclose(earlier, found, rel_tol=_SINGLE_PRECISION))
    is_exact = type(earlier) is type(found) and isinstance(earlier, int | str | Decimal | enum.Enum)
    return is_exact and earlier != found


def _has_same_keys(loaded: Sequence[object], found: Sequence[object], *, is_ordered: bool) -> bool:
    return loaded == found if is_ordered else set(loaded) == set(found)
