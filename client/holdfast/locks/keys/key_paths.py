"""Reads the value that a dotted name such as `event.data.id` selects, for key templates and `payload`.

Invariant: an attribute that can be part of a key wins over an item of the same name, because other workers and stored records
already use that key. An item of a mapping is read only where the attribute is missing, or is a method that gives no key.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from typing import Any, Final

from holdfast.locks.keys.key_values import unstable_text_reason

_ABSENT: Final = object()


class MissingItem(ValueError, AttributeError):
    """The `ValueError` for an item that a mapping lacks. Programs may also catch it like a missing attribute."""


def read_path(argument: Any, path: str) -> Any:
    """Return what `path` selects in `argument`, for which its first name stands. Raise `MissingItem` or `AttributeError`."""
    value, names = argument, path.split(".")
    for at, name in enumerate(names[1:], 1):
        if not isinstance(value, Mapping):
            value = getattr(value, name)
        elif _is_usable(attribute := getattr(value, name, _ABSENT), names[at + 1 :]):
            value = attribute
        elif name in value:  # indexing alone would add the item to a `defaultdict`
            value = value[name]
        else:
            raise MissingItem(
                f"{path} cannot be read, because {'.'.join(names[:at])} has no item {name!r}; "
                "pass that item, or correct the name"
            )
    return value


def _is_usable(attribute: object, later_names: list[str]) -> bool:
    """Return whether an attribute of a mapping can lead to a key. A method such as `dict.items` prints its address."""
    if not inspect.isroutine(attribute):
        return attribute is not _ABSENT
    if later_names:
        return hasattr(attribute, later_names[0])
    return unstable_text_reason(attribute, str(attribute)) is None
