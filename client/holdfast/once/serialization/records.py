"""Field access for record classes: dataclasses, named tuples, and classes of attrs, msgspec and pydantic."""

from __future__ import annotations

import copy
import dataclasses
import inspect
from typing import Any

import msgspec


def record_field_names(kind: Any) -> tuple[str, ...] | None:
    """Return the field names of a record class, or None for any other class."""
    if dataclasses.is_dataclass(kind):
        return tuple([each.name for each in dataclasses.fields(kind)])
    if hasattr(kind, "__attrs_attrs__"):
        return tuple([each.name for each in kind.__attrs_attrs__])
    if issubclass(kind, msgspec.Struct):
        return tuple(kind.__struct_fields__)
    if issubclass(kind, tuple):
        return getattr(kind, "_fields", None)
    return tuple(kind.model_fields) if hasattr(kind, "model_construct") else None


def field_values_by_name(value: object) -> dict[str, Any] | None:
    """Return the fields of a record by name, or None for any other value."""
    names = record_field_names(type(value))
    if names is None:
        return None
    extra: dict[str, Any] = getattr(value, "model_extra", None) or {}
    return {name: getattr(value, name) for name in names} | extra


def build_record(kind: Any, fields: dict[str, Any]) -> object:
    """Rebuild a record with exactly these field values, even if its constructor converts them."""
    if hasattr(kind, "model_construct"):
        return kind.model_construct(**fields)
    if issubclass(kind, tuple | msgspec.Struct):
        return kind(**fields)
    try:
        # The constructor supplies derived attributes, and the defaults of fields that were added since.
        accepted = inspect.signature(kind).parameters
        record = kind(**copy.deepcopy({name: fields[name] for name in fields if name in accepted}))
    except Exception:  # it may reject values that it has already converted
        if not fields.keys() >= set(record_field_names(kind) or ()):
            raise
        record = object.__new__(kind)
    for name, value in fields.items():
        object.__setattr__(record, name, value)
    return record
