"""A JSON form that names the type of each value, for results that plain JSON would change: a Decimal in a dict, for example.

Text, integers, booleans and null stand for themselves; everything else is `[type, content]`. Invariants: stored text can only
select among the standard types and the classes of the return annotation, so nothing is imported by name. Neither the content
of a secret nor the value of an excluded field is ever part of this form.
"""

from __future__ import annotations

import re
from enum import Enum
from typing import Any, Final

from holdfast.once.serialization import pydantic_models
from holdfast.once.serialization.record_classes import (
    EXTRA_PREFIX,
    build_record,
    default_factories,
    field_values_by_name,
    record_field_names,
)
from holdfast.once.serialization.result_types import Exclusions, ResultTypes
from holdfast.once.serialization.standard_types import (
    AMBIGUOUS_DATETIME,
    FORMS,
    FORMS_BY_NAME,
    LITERALS,
    SURROGATE_TEXT,
    is_ambiguous,
    thaw_class,
    to_standard_type,
)
from holdfast.runtime.masking import is_secret, is_secret_class

_PYDANTIC_JSON: Final = "$pydantic"
"""The tag of a field, or of the content of a model, that is stored as its pydantic class writes it."""

_SURROGATE: Final = re.compile("[\ud800-\udfff]")


class TaggedValue:
    """A value encoded as JSON data with type tags. Encoding continues past an unstorable part, so that every secret is found."""

    __slots__ = ("_types", "data", "unstorable", "withheld")

    def __init__(self, value: object, types: ResultTypes) -> None:
        self._types = types
        self.withheld: int = 0
        """The number of secrets and excluded fields that `data` leaves out."""
        self.unstorable: list[type] = []
        """The classes of the parts that have no tagged form. `data` is usable only if there are none."""
        self.data: Any = self._tag(value)

    def _tag(self, value: Any) -> Any:
        kind = type(value)
        if kind in LITERALS:
            is_plain = kind is not str or value.isascii() or not _SURROGATE.search(value)
            if is_plain or str not in self._types.mentioned:
                return value
            form = SURROGATE_TEXT
        elif kind in FORMS:
            is_unclear = kind is AMBIGUOUS_DATETIME.kind and is_ambiguous(value)
            form = AMBIGUOUS_DATETIME if is_unclear else FORMS[kind]
            if kind is dict and self._types.typed_dicts:
                value = self._without_excluded_keys(value)
        elif thaw_class(kind) is not kind:
            return self._tag(to_standard_type(value))
        else:
            return self._tag_instance(value, kind)
        return [form.name, form.dump(value, self._tag)]

    def _tag_instance(self, value: Any, kind: type) -> Any:
        name = self._types.name_of(kind)
        if name is not None and isinstance(value, Enum):
            return [name, self._tag_member(value)]
        if is_secret(value):
            self.withheld += 1
            return [name, None] if name is not None and is_secret_class(kind) else None
        fields = field_values_by_name(value, EXTRA_PREFIX)
        if name is not None and fields is not None:
            return [name, self._tag_record(value, fields, self._types.exclusions.get(name))]
        if name is not None:
            try:
                return [name, pydantic_models.dump_adaptable(value)]
            except Exception:  # noqa: BLE001 - from the user's conversion; the field around it may do better
                return self._report_unstorable(kind, None)
        if (fields is None or isinstance(value, tuple)) and self._fits_standard_type(value):
            standard = to_standard_type(value)
            if standard is not None:
                return self._tag(standard)
        return self._report_unstorable(kind, fields)

    def _report_unstorable(self, kind: type, fields: dict[str, Any] | None) -> None:
        self.unstorable.append(kind)
        self._tag(fields)

    def _fits_standard_type(self, value: object) -> bool:
        """Return whether the return annotation names a standard base class of `value`, such as `Mapping`, but not its own class."""
        mentioned = self._types.mentioned
        return type(value) not in mentioned and any(
            isinstance(value, each)
            for each in list(mentioned)
            if each in LITERALS
            or each in FORMS
            or each.__module__.startswith(("collections.abc", "pathlib"))
        )

    def _tag_member(self, member: Enum) -> Any:
        """Encode an enum member by its value. Use the member's name instead if the value would not decode to the same member."""
        tagged = TaggedValue(member.value, self._types)
        if not (tagged.unstorable or tagged.withheld):
            try:
                if type(member)(from_tagged(tagged.data, self._types)) is member:
                    return tagged.data
            except ValueError, TypeError:
                return {"name": member.name}
        self.withheld += tagged.withheld
        return {"name": member.name}

    def _tag_record(
        self, record: object, fields: dict[str, Any], exclusions: Exclusions | None
    ) -> Any:
        unstorable, withheld = len(self.unstorable), self.withheld
        content = self._tag_fields(record, fields, exclusions)
        if len(self.unstorable) == unstorable or self.withheld > withheld:
            return content
        try:
            whole = [_PYDANTIC_JSON, pydantic_models.dump_whole_model(record)]
        except Exception:  # noqa: BLE001 - it is no model, or its own code fails; the part stays reported
            return content
        del self.unstorable[unstorable:]
        return whole

    def _tag_fields(
        self, record: object, fields: dict[str, Any], exclusions: Exclusions | None
    ) -> dict[str, Any]:
        content: dict[str, Any] = {}
        excluded = () if exclusions is None else excluded_names(record, fields, exclusions)
        if private := getattr(record, "__pydantic_private__", None):
            # A computed field or a serializer could write it.
            self.withheld += any(map(is_secret, private.values()))
        for name, value in fields.items():
            if name in excluded:
                self.withheld += 1
                if name not in default_factories(type(record)):
                    content[name] = None
            elif type(value) in LITERALS and (type(value) is not str or value.isascii()):
                content[name] = value
            else:
                self._tag_field(record, name, value, content)
        return content

    def _tag_field(self, record: object, name: str, value: Any, content: dict[str, Any]) -> None:
        """Encode `value` into `content[name]`. If its type is unsupported, omit a default value, and otherwise try pydantic."""
        unstorable, withheld = len(self.unstorable), self.withheld
        content[name] = self._tag(value)
        if len(self.unstorable) == unstorable or self.withheld > withheld:
            return
        try:
            make_default = default_factories(type(record)).get(name)
            if make_default is not None and make_default() is value:
                del content[name]
            else:
                data = pydantic_models.dump_field(record, name)
                restored = TaggedValue(pydantic_models.load_field(record, name, data), self._types)
                if restored.unstorable != self.unstorable[unstorable:]:
                    return
                content[name] = [_PYDANTIC_JSON, data]
        except Exception:  # noqa: BLE001 - from the user's code; the part stays reported
            return
        del self.unstorable[unstorable:]

    def _without_excluded_keys(self, value: dict[Any, Any]) -> dict[Any, Any]:
        """Replace excluded fields of `value` with None. Every `TypedDict` with matching keys applies, as dicts are untyped."""
        for keys, exclusions in self._types.typed_dicts.values():
            if value.keys() <= keys and (excluded := excluded_names(value, value, exclusions)):
                self.withheld += 1
                value = {key: None if key in excluded else each for key, each in value.items()}
        return value


def excluded_names(record: object, fields: dict[str, Any], exclusions: Exclusions) -> set[str]:
    """Return the names of a record's fields that must not be stored. Conditional exclusions do not apply to empty values."""
    sometimes = {
        name
        for name, condition in exclusions.conditions.items()
        if name in fields and condition(fields[name])
    }
    if exclusions.has_own_serializer:
        sometimes |= pydantic_models.fields_omitted_by_serializer(record, fields)
    return (fields.keys() & exclusions.always) | {name for name in sometimes if fields[name]}


def from_tagged(tagged: Any, types: ResultTypes) -> Any:
    """Rebuild a value from JSON data with type tags."""
    if type(tagged) in LITERALS:
        return tagged
    name, content = tagged
    if name in FORMS_BY_NAME:
        return FORMS_BY_NAME[name].load(content, lambda part: from_tagged(part, types))
    kind: Any = types.class_named(name)
    if issubclass(kind, Enum):
        return kind[content["name"]] if type(content) is dict else kind(from_tagged(content, types))
    if content is None and is_secret_class(kind):
        return _make_empty_secret(kind)
    if record_field_names(kind) is None:
        return pydantic_models.load_adaptable(kind, content)
    if type(content) is list:
        return kind.model_validate(content[1])
    written = {
        field: each[1]
        for field, each in content.items()
        if type(each) is list and each[0] == _PYDANTIC_JSON
    }
    fields = {
        field: None if field in written else from_tagged(each, types)
        for field, each in content.items()
    }
    record = build_record(kind, fields)
    for field, data in written.items():
        fields[field] = pydantic_models.load_field(record, field, data)
        record = build_record(kind, fields)
    return record


def _make_empty_secret(kind: type) -> object:
    names = {base.__name__ for base in kind.__mro__}
    content = b"" if "SecretBytes" in names else "" if names & {"SecretStr", "str"} else None
    try:
        return kind(content)
    except Exception:  # noqa: BLE001 - the user's class has no empty value
        return None
