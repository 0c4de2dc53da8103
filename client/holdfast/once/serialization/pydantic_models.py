"""Pydantic support for stored results: inspection of models, and JSON conversion of the types that only pydantic can convert.

Invariant: pydantic is never imported here. It is taken from `sys.modules` for classes that were built with it.
"""

from __future__ import annotations

import copy
import functools
import sys
import typing
from collections.abc import Callable
from typing import Any, Final

from holdfast.once.serialization.standard_types import LITERALS

CLASSES_CACHED_MAX: Final = 1024
"""The number of classes whose description is kept. The limit matters only to programs that create classes without end."""

_SCHEMA_HOOK: Final = "__get_pydantic_core_schema__"
_SERIALIZERS: Final = ("PlainSerializer", "WrapSerializer")
_PARSERS: Final = ("BeforeValidator", "PlainValidator", "WrapValidator", "ValidateAs")


def cache_by_class[T](function: Callable[[Any], T]) -> Callable[[Any], T]:
    """Cache the results of `function`, whose only argument is a class."""
    return functools.lru_cache(maxsize=CLASSES_CACHED_MAX)(function)


def is_model(kind: Any) -> bool:
    """Return whether `kind` is a subclass of pydantic's `BaseModel`."""
    return hasattr(kind, "model_construct")


def is_from_pydantic(kind: Any) -> bool:
    """Return whether pydantic itself defines the class."""
    return kind.__module__.partition(".")[0] in ("pydantic", "pydantic_core")


def declared_fields(kind: Any) -> dict[str, Any]:
    """Return the `FieldInfo` of each field of a pydantic model or dataclass, by name. Return {} for any other class."""
    return kind.model_fields if is_model(kind) else getattr(kind, "__pydantic_fields__", {})


def is_field_info(candidate: object) -> bool:
    """Return whether `candidate` was made by `pydantic.Field`."""
    return hasattr(type(candidate), "from_annotated_attribute")


def is_adaptable(kind: type) -> bool:
    """Return whether `kind` comes from pydantic, as the URL types do, or defines its own pydantic schema."""
    return is_from_pydantic(kind) or (hasattr(kind, _SCHEMA_HOOK) and "pydantic" in sys.modules)


def lacks_serializer(kind: type) -> bool:
    """Return whether a third-party class with a pydantic schema has instances that pydantic cannot serialize."""
    has_instances = kind.__init__ is not object.__init__  # type: ignore[misc]  # only compared
    if is_from_pydantic(kind) or issubclass(kind, str | int | float | bytes | list | dict | tuple):
        return False
    try:
        schema = repr(_adapter_for(kind).core_schema)
    except Exception:  # noqa: BLE001 - the user's hook may need type arguments or a model around it
        return False
    return (has_instances or "'is-instance'" in schema) and "'serialization'" not in schema


def depends_on_time_of_reading(marker: Any) -> bool:
    """Return whether `marker` is a pydantic type or constraint, such as a future date, whose valid values can become invalid."""
    kind = marker if isinstance(marker, type) else type(marker)
    return kind.__name__ in ("FutureDate", "FutureDatetime", "PathType") and is_from_pydantic(kind)


def conversions_of_metadata(metadata: Any) -> frozenset[str]:
    """Return a set with "write" if `Annotated` metadata has a custom serializer, and "read" if it has a custom parser."""
    found = set()
    for each in metadata:
        kind = each if isinstance(each, type) else type(each)
        is_schema = kind.__name__ == "GetPydanticSchema" or (
            hasattr(kind, _SCHEMA_HOOK) and not is_from_pydantic(kind)
        )
        if is_schema or kind.__name__ in _SERIALIZERS:
            found.add("write")
        if is_schema or kind.__name__ in _PARSERS:
            found.add("read")
    return frozenset(found)


def conversions_of_field(kind: Any, name: str) -> frozenset[str]:
    """Return a set with "write" if a pydantic class has a custom serializer for a field, and "read" if it has a custom parser."""
    decorators = kind.__pydantic_decorators__

    def applying(*groups: dict[str, Any]) -> list[Any]:
        infos = [each.info for group in groups for each in group.values()]
        return [each for each in infos if {name, "*"} & set(getattr(each, "fields", ("*",)))]

    found = set(conversions_of_metadata(declared_fields(kind)[name].metadata))
    config = getattr(kind, "model_config", None) or getattr(kind, "__pydantic_config__", {})
    serializers = applying(decorators.field_serializers, decorators.model_serializers)
    if serializers or config.get("json_encoders") or _overrides(kind, "model_dump"):
        found.add("write")
    validators = applying(
        decorators.field_validators,
        decorators.model_validators,
        decorators.validators,
        decorators.root_validators,
    )
    if any(each.mode != "after" for each in validators) or (
        is_model(kind) and (_overrides(kind, "__init__") or _overrides(kind, "model_validate"))
    ):
        found.add("read")
    return frozenset({"write", "read"} if _overrides(kind, _SCHEMA_HOOK) else found)


def _overrides(kind: type, method: str) -> bool:
    return any(method in vars(base) and not is_from_pydantic(base) for base in kind.__mro__[:-1])


def has_own_serializer(kind: Any) -> bool:
    """Return whether the pydantic class `kind` has a model serializer, or overrides `model_dump` or `model_dump_json`."""
    decorators = getattr(kind, "__pydantic_decorators__", None)
    return decorators is not None and bool(
        decorators.model_serializers
        or _overrides(kind, "model_dump")
        or _overrides(kind, "model_dump_json")
    )


def fields_omitted_by_serializer(record: Any, values: dict[str, Any]) -> set[str]:
    """Return the names of the fields that the custom serializer of the pydantic object `record` leaves out.

    If the serializer also renames or changes fields, a missing field may only have moved, and does not count as left out.
    """
    kind = type(record)
    names = {name: name for name in values} | {
        info.serialization_alias: name
        for name, info in declared_fields(kind).items()
        if name in values
    }
    computed = kind.__pydantic_decorators__.computed_fields.keys()
    omitted = set()
    dumps: tuple[Callable[[], Any], ...] = (
        lambda: record.model_dump(warnings=False),
        lambda: _adapter_for(Any).validate_json(record.model_dump_json(warnings=False)),
        lambda: _adapter_for(kind).dump_python(record, warnings=False),
    )
    for dump in dumps:
        try:
            dumped = dict(dump().items())
        except Exception:  # noqa: BLE001 - no dict is written this way, so it omits nothing
            dumped = values
        written = {names[key]: each for key, each in dumped.items() if key in names}
        is_reshaped = dumped.keys() - names.keys() - computed or any(
            not _is_same_value(values[name], each) for name, each in written.items()
        )
        if not is_reshaped:
            omitted |= values.keys() - written.keys()
    return omitted


def _is_same_value(value: object, written: object) -> bool:
    """Return whether a serializer's output `written` is the field's unchanged `value`. Nested objects always count as unchanged."""
    if isinstance(written, dict | list) and type(value) not in LITERALS:
        return True
    try:
        return bool(written in (value, _adapter_for(Any).dump_python(value, mode="json")))
    except ValueError, TypeError:  # only the field's own serializer can write the value
        return True


@cache_by_class
def _adapter_for(kind: Any) -> Any:
    return sys.modules["pydantic"].TypeAdapter(kind)


def dump_adaptable(value: object) -> Any:
    """Convert `value` to JSON data with its pydantic schema. Raise if the data would not decode to an equal value."""
    kind = type(value)
    data = _adapter_for(kind).dump_python(value, mode="json", warnings=False)
    restored = load_adaptable(kind, data)
    if type(restored) is not kind or restored != value:
        raise ValueError(f"{kind.__name__} changes when it is stored and read back")
    return data


def load_adaptable(kind: type, data: Any) -> Any:
    """Convert the JSON `data` to an instance of `kind`, using the pydantic schema of that class."""
    return _adapter_for(kind).validate_python(data, strict=False)


def dump_model(model: Any) -> Any:
    """Convert a pydantic model to JSON data. Suppress pydantic's warnings, because they could reveal field values."""
    return model.model_dump(mode="json", by_alias=True, warnings=False)


def dump_whole_model(model: Any) -> Any:
    """Convert a pydantic model to JSON data. Raise if the data would not decode to an equal model."""
    data = dump_model(model)
    if vars(type(model).model_validate(copy.deepcopy(data))) != vars(model):
        raise ValueError(f"{type(model).__name__} changes when it is stored and read back")
    return data


def resolve_fields(kind: Any) -> dict[str, Any]:
    """Return the annotations of a model's fields. Resolve forward references first, as the model's first use would."""
    if any(_has_forward_reference(info.annotation) for info in kind.model_fields.values()):
        kind.model_rebuild(raise_errors=False)
    return {name: info.annotation for name, info in kind.model_fields.items()}


def _has_forward_reference(hint: Any) -> bool:
    if typing.get_origin(hint) is typing.Literal:
        return False
    is_reference = isinstance(hint, str | typing.ForwardRef)
    return is_reference or any(map(_has_forward_reference, typing.get_args(hint)))


def dump_field(record: object, name: str) -> Any:
    """Serialize the field `name` of the pydantic object `record` to JSON data."""
    if name not in declared_fields(type(record)):
        raise TypeError(f"{name} is not a field of a pydantic class")
    is_root = getattr(record, "__pydantic_root_model__", False)
    data = _adapter_for(type(record)).dump_python(
        record,
        mode="json",
        include=None if is_root else {name},
        by_alias=False,
        round_trip=True,
        warnings=False,
    )
    return data if is_root else data[name]


def load_field(record: Any, name: str, data: Any) -> Any:
    """Parse the JSON data of one field with the validators of the record's pydantic class."""
    kind = type(record)
    try:
        scratch = copy.deepcopy(record)
        kind.__pydantic_validator__.validate_assignment(scratch, name, data, strict=False)
    except Exception:  # noqa: BLE001 - the field is frozen, or a validator of the whole rejects it
        return _load_field_alone(kind, name, data)
    return getattr(scratch, name)


def _load_field_alone(kind: Any, name: str, data: Any) -> Any:
    pydantic, info = sys.modules["pydantic"], declared_fields(kind)[name]
    validators = {
        method: pydantic.field_validator("value", mode=each.info.mode)(staticmethod(each.func))
        for method, each in kind.__pydantic_decorators__.field_validators.items()
        if {name, "*"} & set(each.info.fields)
    }
    holder = pydantic.create_model(
        "Holder",
        __config__={"arbitrary_types_allowed": True},
        __validators__=validators,
        value=(info.rebuild_annotation(), ...),
    )
    return holder.model_validate({"value": data}, strict=False).value
