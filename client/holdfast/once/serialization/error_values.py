"""Conversion of an exception's attributes and `args` to JSON with type tags and back, leaving out secrets.

Invariant: neither encoding nor decoding raises. A value that is unsafe, unknown or unreadable becomes None.

That includes HTTP bodies, headers and credentials. An SDK's objects come back as read-only copies, and a nested error as a plain
`Exception`. If an error exceeds the size of a result, its largest values are shortened or dropped.
"""

from __future__ import annotations

import contextlib
import itertools
import re
from collections.abc import Callable, Iterator, Mapping
from enum import Enum
from typing import Any, Final

from holdfast.once.serialization.record_classes import build_record, field_values_by_name
from holdfast.once.serialization.result_types import ResultTypes, exclusions_of
from holdfast.once.serialization.standard_types import FORMS, FORMS_BY_NAME, to_standard_type
from holdfast.once.serialization.tagged import TaggedValue, excluded_names, from_tagged
from holdfast.once.serialization.web_forms import with_all_values
from holdfast.runtime.masking import is_secret
from holdfast.wire import RESULT_BYTES_MAX

DEPTH_MAX: Final = 6
"""The maximum nesting depth of a stored attribute. The limit also ends cycles."""

PARTS_MAX: Final = RESULT_BYTES_MAX // 2
"""The most nested values that are visited in one attribute. More could not fit in a result."""

SECRET_LENGTH_MIN: Final = 6
"""The length from which a withheld text is also removed from other texts. A shorter one would match by chance."""

_CHARACTERS_PER_PART: Final = 32
_OBJECT: Final = "$object"
_EXCEPTION: Final = "$exception"
_IDENTIFYING_FIELDS: Final = ("id", "object", "status")

REDACTED: Final = "[redacted]"
"""The replacement for a secret inside a text."""

_WORD_START: Final = re.compile(r"(?<=[a-z0-9])(?=[A-Z])|[^A-Za-z0-9]+")

# An exception of another library declares no secrets, so they are recognized by the names of attributes and keys, and by the
# shape of well-known credentials in text.
_SECRET_NAME: Final = re.compile(
    r"secret|passw(or)?d|passphrase|credential"
    r"|(^|_)(token|authorization|auth|cookie|signature|jwt|dsn|cvc|cvv2?|pan|pin|iban|ssn"
    r"|(api|private|access|signing|hmac|encryption)_?key|(card|account)_?number)s?$"
)
_RAW_NAME: Final = re.compile(
    r"^raw(_|$)|(^|_)(body|headers?|request|response|req|resp|payload|environ"
    r"|(request|response|http)_(text|data|content|json|params))$"
)
"""Matches the name of an attribute or key that holds a whole request or response, or its body or headers."""

# Each alternative starts with a literal or at a word boundary, and is bounded, so that the search stays linear.
_CREDENTIAL: Final = re.compile(
    r"\b(?:[sr]k_(?:live|test)|whsec|(?:pi|seti|src|cs)_\w{1,80}?_secret)_[\w*]+"
    r"|(?<=\bBearer )[\w.~+/=-]{12,}"
    r"|(?<=\bBasic )(?=[A-Za-z]{0,80}[0-9+/=])[A-Za-z0-9+/=]{12,}"
    r"|(?<=://)[^\s/:@]{0,200}:[^\s/@]{1,200}(?=@)"
)
_ASSIGNMENT: Final = re.compile(
    r"""((?:secret|password|api[_-]?key|token|authorization)(?:=|["']\s?:\s?["']|=["']))[^\s"'&,]+""",
    re.IGNORECASE,
)


class StoredObject(Mapping[str, Any]):
    """A read-only stand-in for an object in a stored exception whose class cannot be rebuilt. Supports `x.name` and `x["name"]`.

    An attribute that was not stored is None, so that an error handler that works for the first call also works for a duplicate.
    """

    def __init__(self, fields: dict[str, Any], class_name: str = "") -> None:
        vars(self).update(_fields=fields, _class_name=class_name)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return self._fields.get(name)

    def __setattr__(self, name: str, value: object) -> None:
        raise AttributeError(f"{name} belongs to a stored error, which is read-only")

    def __getitem__(self, name: str) -> Any:
        return self._fields[name]

    def __iter__(self) -> Iterator[str]:
        yield from self._fields

    def __len__(self) -> int:
        return len(self._fields)

    def __eq__(self, other: object) -> bool:
        fields = other if isinstance(other, Mapping) else field_values_by_name(other)
        return NotImplemented if fields is None else self._fields == dict(fields)

    def __hash__(self) -> int:
        return hash(frozenset(self._fields))

    def __repr__(self) -> str:
        if not self._class_name:
            return repr(self._fields)
        fields = ", ".join(f"{name}={each!r}" for name, each in self._fields.items())
        return f"{self._class_name}({fields})"

    def to_dict(self) -> dict[str, Any]:
        """Return the fields as a dict, with dicts for nested objects."""
        return {
            name: each.to_dict() if isinstance(each, StoredObject) else each
            for name, each in self._fields.items()
        }


class ValueWriter:
    """An encoder of one exception's attributes and `args`. A secret found in one value is also redacted from later values."""

    def __init__(self, types: ResultTypes) -> None:
        self._types = types
        self._withheld: dict[int, object] = {}
        self._secrets: set[str] = set()
        self._parts_left = 0

    def write_fields(self, owner: object, fields: dict[str, Any]) -> dict[str, Any]:
        """Return the attributes of an exception as JSON data."""
        excluded = _find_excluded(owner, fields)
        content = {}
        for name, value in fields.items():
            self._parts_left = PARTS_MAX
            content[name] = self._write_field(name, value, 0, is_excluded=name in excluded)
        return content

    def write(self, value: object) -> Any:
        """Return an unnamed value, such as one of an exception's `args`, as JSON data."""
        self._parts_left = PARTS_MAX
        return self._write(value, 0)

    def redact(self, text: str) -> str:
        """Truncate `text`, and mask the secrets seen so far and anything that looks like a credential."""
        for secret in sorted(self._secrets, key=len, reverse=True):
            text = text.replace(secret, REDACTED)
        text = _CREDENTIAL.sub(REDACTED, text[: 2 * RESULT_BYTES_MAX])
        return _ASSIGNMENT.sub(rf"\1{REDACTED}", text)

    def _write_field(self, name: object, value: Any, depth: int, *, is_excluded: bool) -> Any:
        if not isinstance(name, str) or value is None:
            return self._write(value, depth)
        is_harmless = type(value) is bool or (name == "token" and type(value) is int)  # a fence
        words = _to_snake_case(name)
        is_private = is_excluded or bool(_SECRET_NAME.search(words) and not is_harmless)
        if not (is_private or _RAW_NAME.search(words)):
            return self._write(value, depth)
        self._write(value, depth)  # finds the secrets inside it
        with contextlib.suppress(Exception):  # its text comes from the user's code
            self._withhold(value, is_private=is_private)
        return None

    def _withhold(self, value: object, *, is_private: bool) -> None:
        text = value.decode(errors="replace") if isinstance(value, bytes) else value
        # Equal texts, numbers and empty tuples may be one object by chance.
        if not (isinstance(value, str | int) or (type(value) is tuple and not value)):
            self._withheld[id(value)] = value
        if isinstance(text, Mapping | list | tuple | int):
            text = str(text)
        # A body in prose, such as "Card declined", is often the message itself.
        if isinstance(text, str) and (is_private or any(mark in text for mark in "{<=")):
            self._secrets |= {it for it in (text, repr(text)[1:-1]) if len(it) >= SECRET_LENGTH_MIN}

    def _write(self, value: Any, depth: int) -> Any:
        self._parts_left -= 1
        if depth > DEPTH_MAX or self._parts_left < 0 or id(value) in self._withheld:
            return None
        try:
            return None if is_secret(value) else self._write_by_type(value, depth + 1)
        except Exception:  # noqa: BLE001 - from the user's code; the error is stored without this part
            return None

    def _write_by_type(self, value: Any, depth: int) -> Any:
        kind = type(value)
        if kind is str:
            self._parts_left -= min(len(value), RESULT_BYTES_MAX) // _CHARACTERS_PER_PART
            return None if value in self._secrets else self.redact(value)
        if value is None or kind in (bool, int):
            return value if int(value or 0).bit_length() <= RESULT_BYTES_MAX else None
        if isinstance(value, Enum):
            if self._types.name_of(kind) is None:
                return self._write(value.value, depth)
            return TaggedValue(value, self._types).data
        if isinstance(value, BaseException):
            return [_EXCEPTION, self.redact(str(value))]
        if (fields := field_values_by_name(value)) is not None:
            name = self._types.name_of(kind) or f"{_OBJECT} {kind.__qualname__}"
            return [name, self._write_record(value, fields, depth)]
        if isinstance(value, StoredObject):
            return [_OBJECT, self._write_record(value, dict(value), depth)]
        if isinstance(value, Mapping) and (form := with_all_values(value)) is not value:
            return self._write_standard(form, depth)
        if callable(getattr(kind, "to_dict", None)):
            return [_OBJECT, self._write_record(value, _summarize(value.to_dict()), depth)]
        return self._write_standard(value, depth)

    def _write_standard(self, value: Any, depth: int) -> Any:
        kind = type(value)
        if isinstance(value, Mapping):
            pairs = [
                [self._write(key, depth), self._write_field(key, each, depth, is_excluded=False)]
                for key, each in itertools.islice(value.items(), max(self._parts_left, 0))
            ]
            return ["dict", pairs]
        if isinstance(value, list | tuple | set | frozenset) and kind in FORMS:
            items = itertools.islice(value, max(self._parts_left, 0))
            return [FORMS[kind].name, [self._write(each, depth) for each in items]]
        if isinstance(value, bytes | bytearray):
            text = value.decode(errors="replace")
            if self.redact(text) != text:
                return None
        if kind in FORMS:
            return [FORMS[kind].name, FORMS[kind].dump(value, lambda it: self._write(it, depth))]
        # Another collection may be lazy, like a query, so it is not iterated.
        if isinstance(value, (str, int, *FORMS)):
            return self._write(to_standard_type(value), depth)
        return None

    def _write_record(self, record: object, fields: dict[str, Any], depth: int) -> dict[str, Any]:
        excluded = _find_excluded(record, fields)
        return {
            name: self._write_field(name, each, depth, is_excluded=name in excluded)
            for name, each in itertools.islice(fields.items(), max(self._parts_left, 0))
            if type(name) is str
        }


def _find_excluded(record: object, fields: dict[str, Any]) -> set[str]:
    try:
        exclusions = exclusions_of(type(record), {})
        return set() if exclusions is None else excluded_names(record, fields, exclusions)
    except Exception:  # noqa: BLE001 - from the user's conditions; any field may be excluded
        return set(fields)


def _summarize(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return an SDK object's `fields`. Reduce nested API resources to `id`, `object` and `status`, to leave out personal data."""

    def reduce(value: Any) -> Any:
        if isinstance(value, list | tuple):
            return [reduce(each) for each in value[:PARTS_MAX]]
        if callable(getattr(type(value), "to_dict", None)):
            value = value.to_dict()
        if isinstance(value, Mapping):
            return StoredObject({it: value[it] for it in _IDENTIFYING_FIELDS if it in value})
        return value

    return {name: reduce(each) for name, each in fields.items()}


def read_value(data: Any, types: ResultTypes) -> Any:
    """Rebuild a value that `ValueWriter` wrote."""
    if type(data) is not list:
        return data
    try:
        return _read_tagged(data, types, lambda part: read_value(part, types))
    except Exception:  # noqa: BLE001 - its class has changed; the error is raised without this part
        return None


def _read_tagged(data: list[Any], types: ResultTypes, read: Callable[[Any], Any]) -> Any:
    name, content = data
    if name == _EXCEPTION:
        return Exception(content)
    if name in FORMS_BY_NAME:
        return FORMS_BY_NAME[name].load(content, read)
    if type(content) is not dict:
        return from_tagged(data, types)
    fields = {field: read(each) for field, each in content.items()}
    if not name.startswith(_OBJECT):
        with contextlib.suppress(
            Exception
        ):  # the class has changed, but its fields are still useful
            kind = types.class_named(name)
            return (
                from_tagged(data, types) if issubclass(kind, Enum) else build_record(kind, fields)
            )
    return StoredObject(fields, name.removeprefix(_OBJECT).strip())


def _to_snake_case(name: str) -> str:
    return _WORD_START.sub("_", name).strip("_").lower()
