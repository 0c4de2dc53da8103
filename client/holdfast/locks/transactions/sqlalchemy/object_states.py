"""Tells which loaded attributes of a mapped object may be replaced by what the database has now."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from sqlalchemy.orm import attributes

if TYPE_CHECKING:
    from collections.abc import Iterable

    from sqlalchemy.orm import InstanceState, Mapper

type State = InstanceState[Any]

_RAISING_LOADERS: Final = ("raise", "raise_on_sql")
_LOADERS_WITHOUT_VALUE: Final = ("noload", None, "dynamic", "write_only")
_QUERY_EXPRESSION: Final = ("query_expression", True)


class AttributeNames:
    """The names of one mapper's attributes, by the way in which they can be loaded again."""

    def __init__(self, mapper: Mapper[Any]) -> None:
        self.key: tuple[str, ...] = tuple(
            mapper.get_property_by_column(each).key for each in mapper.primary_key
        )
        """The attributes of the primary key, which are never reloaded."""
        columns = [
            each
            for each in mapper.column_attrs
            if each.key not in self.key and _QUERY_EXPRESSION not in each.strategy_key
        ]
        related = [it for it in mapper.relationships if it.lazy not in _LOADERS_WITHOUT_VALUE]
        self.columns: frozenset[str] = frozenset(each.key for each in columns)
        self.relationships: frozenset[str] = frozenset(each.key for each in related)
        self.reloadable: frozenset[str] = self.columns | self.relationships
        self.raising: frozenset[str] = frozenset(
            [each.key for each in columns if each.raiseload]
            + [each.key for each in related if each.lazy in _RAISING_LOADERS]
        )
        """The attributes that refuse to load themselves on access."""
        self.expirable: frozenset[str] = self.reloadable - self.raising
        mapped = {each.key for each in (*mapper.column_attrs, *mapper.relationships)}
        self.irreplaceable: frozenset[str] = frozenset(mapped - self.reloadable - {*self.key})
        """The attributes whose value only the application's own query can give, such as a `query_expression`."""


def select_unchanged(state: State, names: Iterable[str]) -> list[str]:
    """Return those of `names` that are loaded, and that the application has not set.

    A changed object with a version counter has none. With a newer version, its flush would overwrite the other writer's row.
    """
    loaded = state.dict.keys() & names
    if not state.modified:
        return list(loaded)
    unchanged = state.unmodified_intersection(loaded)
    return list(unchanged) if unchanged and state.mapper.version_id_col is None else []


def list_related(state: State, name: str) -> list[object]:
    """Return the objects of the loaded and unchanged relationship `name`."""
    return [each for each in state.attrs[name].history.unchanged if each is not None]


def copy_values(state: State, names: Iterable[str]) -> dict[str, object]:
    """Return the values of loaded and unchanged attributes, for `restore_values`."""
    related, values = state.mapper.relationships, state.dict
    return {
        name: list_related(state, name)
        if name in related and related[name].uselist
        else values[name]
        for name in names
    }


def restore_values(instance: object, values: dict[str, object]) -> None:
    """Give the attributes that are still expired their earlier `values`."""
    state = attributes.instance_state(instance)
    unloaded = state.unloaded
    for name, value in values.items():
        if name in unloaded:
            attributes.set_committed_value(instance, name, value)
