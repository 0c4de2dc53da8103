"""The layout and the format level of each operation, as they follow from `FIELD_LEVELS`.

This is apart from `levels.py`, because it inspects every operation at import, and the clients of a store need only the numbers.
"""

from __future__ import annotations

import functools
from dataclasses import dataclass
from itertools import groupby
from typing import TYPE_CHECKING, Any, Final, get_args

from msgspec import Struct
from msgspec.structs import astuple, fields

from holdfast.table.formats.levels import FIELD_LEVELS, HIGHEST_LEVEL, LOWEST_LEVEL
from holdfast.table.operations import DEFAULT_TERMS, Acquire

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping


@dataclass(frozen=True, slots=True)
class Layout:
    """What `FIELD_LEVELS` implies for one struct type.

    Attributes:
        level: The level of the type itself.
        optional: For each later group, last first: the index of its first field, its default values, and its level.
        nested: The indexes of the fields whose structs may have later groups or a higher level.
        is_array: Whether the type is encoded as an array rather than as a map.
        tag: The first item of that array, if the type is an operation.
    """

    level: int
    optional: tuple[tuple[int, tuple[Any, ...], int], ...]
    nested: tuple[int, ...]
    is_array: bool
    tag: int | str | None

    @property
    def is_fixed(self) -> bool:
        """Whether all values of the type have the same level, and are encoded with all their fields."""
        return not (self.optional or self.nested)

    def select_fields(self, value: Struct) -> tuple[tuple[Any, ...], int]:
        """Return the field values that must be encoded, and the level of their last group."""
        values = astuple(value)
        for start, defaults, level in self.optional:
            if values[start:] != defaults:
                return values, level
            values = values[:start]
        return values, self.level


_UNLISTED: Final = "?"
"""The group of the fields that are missing in `FIELD_LEVELS`."""


def list_struct_types(annotation: Any) -> Iterator[type[Struct]]:
    """Yield the struct types that a type annotation names."""
    if isinstance(annotation, type) and issubclass(annotation, Struct):
        yield annotation
    for each in get_args(annotation):
        yield from list_struct_types(each)


@functools.cache
def derive_layout(kind: type[Struct]) -> Layout:
    """Derive the layout of a struct type from `FIELD_LEVELS`."""
    groups, members = FIELD_LEVELS.get(kind, {}), fields(kind)
    group_of = {name: group for group in groups for name in group.split()}
    first = next(iter(groups), _UNLISTED)
    level, start, optional = groups.get(first, HIGHEST_LEVEL), 0, []
    for group, grouped in groupby(members, lambda each: group_of.get(each.name, _UNLISTED)):
        defaults = tuple(each.default for each in grouped)
        if group != first:
            optional.append((start, defaults, groups.get(group, HIGHEST_LEVEL)))
        start += len(defaults)
    nested = {
        index
        for index, member in enumerate(members)
        for inner in map(derive_layout, list_struct_types(member.type))
        if inner.level > level or not inner.is_fixed
    }
    config = kind.__struct_config__
    return Layout(
        level, tuple(optional[::-1]), tuple(sorted(nested)), config.array_like, config.tag
    )


OPERATION_LEVELS: Final[Mapping[type[Struct], int]] = {
    kind: layout.level for kind in FIELD_LEVELS if (layout := derive_layout(kind)).is_fixed
}
"""The level of each type whose level does not depend on its values."""


def required_level(operation: Struct) -> int:
    """Return the minimum format level that supports an operation, or a struct in one."""
    if (level := OPERATION_LEVELS.get(type(operation))) is not None:
        return level
    if type(operation) is Acquire and astuple(operation)[-1] is DEFAULT_TERMS:
        return LOWEST_LEVEL  # the usual acquire, unless a field has been appended after its terms
    layout = derive_layout(type(operation))
    values, level = layout.select_fields(operation)
    for index in layout.nested:
        if index < len(values) and (inner := values[index]) is not None:
            for each in inner if type(inner) is tuple else (inner,):
                level = max(level, required_level(each))
    return level
