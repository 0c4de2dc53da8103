"""Copies the arguments of a payment, so that no step sees what another has changed, and a retry gets what the caller gave.

What is stored is copied. The rest is shared: the instance of a method, a database session, a default such as an SDK's client, and
the attributes that an object has beside its fields.
"""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Iterable, Mapping
from types import MappingProxyType

from holdfast.locks.acquiring.flows import Call
from holdfast.once.serialization.record_classes import field_values_by_name
from holdfast.once.serialization.standard_types import LITERALS


class ArgumentSnapshot:
    """The call of a payment's handler, with its arguments as they were when the snapshot was taken."""

    def __init__(self, call: Call, stored: Iterable[object], unstored: Iterable[object]) -> None:
        """Take a snapshot of `call`, which has the `stored` and `unstored` arguments. Raise `TypeError` for a database row."""
        self._shared = {id(each): each for each in unstored}
        self._is_plain = LITERALS.issuperset(map(type, (*call.args, *call.kwargs.values())))
        self._call = call
        if not self._is_plain:
            self._find_shared_parts(stored)
            self._call = self.copy_call()

    def copy_call(self) -> Call:
        """Return the call with arguments that no other copy shares."""
        call = self._call
        if self._is_plain:
            return call
        return Call(call.function, *copy.deepcopy((call.args, call.kwargs), dict(self._shared)))

    def _find_shared_parts(self, values: Iterable[object]) -> None:
        for value in values:
            if type(value) in LITERALS:
                continue
            if isinstance(value, MappingProxyType):  # read-only, and `deepcopy` refuses it
                self._shared[id(value)] = value
            elif isinstance(value, Mapping):
                self._find_shared_parts(value.values())
            elif isinstance(value, list | tuple | deque):
                self._find_shared_parts(value)
            elif (fields := field_values_by_name(value)) is not None:
                _refuse_mapped_row(value)
                attributes = getattr(value, "__dict__", {})
                self._shared |= {
                    id(it): it for name, it in attributes.items() if name not in fields
                }
                self._find_shared_parts(fields.values())


def _refuse_mapped_row(value: object) -> None:
    """Raise `TypeError` if SQLAlchemy maps `value`, as it does a table's model of SQLModel. No session would track its copy."""
    if hasattr(type(value), "__mapper__"):
        raise TypeError(
            f"a payment cannot take a {type(value).__name__}, which is a database row: `book` would change a copy that no "
            "session saves; pass the row's id, and load the row in each function"
        )
