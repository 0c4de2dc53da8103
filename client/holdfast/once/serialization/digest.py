"""Hashes a call's arguments, so that `once` can tell a duplicate call from a different request that reuses the key.

Invariant: digests are stored for weeks, so the encoding below never changes. It depends on values only: not on the process, the
order of a dict or set, or the name of a class. docs/reference/once-protocol.md specifies the encoding, with test vectors.
"""

from __future__ import annotations

import hashlib
import inspect
import itertools
import math
from collections.abc import Callable, Mapping, Sequence, Set
from datetime import UTC, date, datetime, time, timedelta
from decimal import Context, Decimal
from enum import Enum
from functools import partial
from pathlib import PurePath
from types import MappingProxyType
from typing import Any, Final
from uuid import UUID

from holdfast.locks.keys.key_paths import read_path
from holdfast.locks.keys.key_templates import ConvertedArgument
from holdfast.once.serialization.record_classes import field_values_by_name
from holdfast.once.serialization.web_forms import read_several_values, with_all_values
from holdfast.runtime.functions import signature_of
from holdfast.runtime.masking import is_secret

DIGEST_CHARACTERS: Final = 32
"""The length of an argument digest in hexadecimal characters: 128 bits of SHA-256."""

LEGACY_DIGESTS_MAX: Final = 63
"""The most digests under earlier parameter names that one call may have: enough for six renamed parameters."""

NOT_RENAMED: Final[Mapping[str, str]] = MappingProxyType({})
"""The default of `renamed`."""


def data_parameter_names(parameters: Mapping[str, inspect.Parameter]) -> list[str]:
    """Return the names of all parameters but a leading `self` or `cls`."""
    return [name for at, name in enumerate(parameters) if at or name not in ("self", "cls")]


def check_renamed(renamed: Mapping[str, str], parameters: Mapping[str, inspect.Parameter]) -> None:
    """Raise `ValueError` unless `renamed` maps names that are no longer in use to current parameters."""
    for old, new in renamed.items():
        if new not in parameters:
            raise ValueError(
                f"renamed maps {old!r} to {new!r}, which is not an argument; choose from: {', '.join(parameters)}"
            )
        if old in parameters:
            raise ValueError(
                f"renamed maps {old!r} to {new!r}, but {old!r} is still an argument, so a stored {old!r} "
                "could mean either; give that argument another name"
            )


class ArgumentHasher:
    """A callable that hashes the selected arguments of one function.

    An argument that equals its default is left out, so that a new optional parameter does not change stored digests.
    """

    def __init__(
        self,
        function: Callable[..., object],
        payload: str | Sequence[str] | None,
        renamed: Mapping[str, str] = NOT_RENAMED,
    ) -> None:
        """Select the arguments to hash: `payload`, or all but `self` and `cls`. Raise `ValueError` for an unknown name.

        `renamed` maps earlier names of parameters to their current names.
        """
        parameters = signature_of(function).parameters
        check_renamed(renamed, parameters)
        if payload is None:
            payload = data_parameter_names(parameters)
        self._paths: list[tuple[str, str, Callable[[Any], Any] | None, object, str | None]] = []
        for path in sorted({payload} if isinstance(payload, str) else set(payload)):
            name, _, attributes = path.partition(".")
            if name not in parameters:
                raise ValueError(
                    f"payload names {name!r}, which is not an argument; choose from: {', '.join(parameters)}"
                )
            parameter = parameters[name]
            if isinstance(function, partial) and name in function.keywords:
                parameter = parameter.replace(default=parameter.empty)  # an argument, not a default
            getter = partial(_read_compared, path=path) if attributes else None
            omitted = None if attributes else _encode_parameter_default(parameter)
            self._paths.append((path, name, getter, parameter.default, omitted))
        self.compares_nothing: bool = not self._paths
        """Whether the payload is empty, so that all calls have the same digest."""
        self.has_required_part: bool = any(
            default is inspect.Parameter.empty and omitted is None
            for *_, default, omitted in self._paths
        )
        """Whether some argument is part of every digest, so that no call has `EMPTY_DIGEST`."""
        self.compared_names: set[str] = {each[1] for each in self._paths}
        self._earlier_namings = _list_earlier_namings(renamed, self.compared_names)

    def __call__(self, arguments: Mapping[str, Any]) -> str:
        """Return the digest of bound arguments. Raise `TypeError` for a value that has no stable encoding."""
        return _hash_parts(self._encode_parts(arguments))

    def legacy_digests(self, arguments: Mapping[str, Any]) -> tuple[str, ...]:
        """Return the hashes that `arguments` would have had under the earlier parameter names listed in `renamed`."""
        if not self._earlier_namings:
            return ()
        parts = self._encode_parts(arguments)
        digests = [_hash_parts(parts)]
        for naming in self._earlier_namings:
            earlier = [(_rename_path(path, naming), encoded) for path, encoded in parts]
            digests.append(_hash_parts(sorted(earlier)))
        return tuple(dict.fromkeys(digests))[1:]

    def _encode_parts(self, arguments: Mapping[str, Any]) -> list[tuple[str, str]]:
        parts = []
        for path, name, getter, default, omitted in self._paths:
            value = arguments[name]
            if type(value) is ConvertedArgument:
                value = value.sent if getter is None else value.converted
            if value is default:
                continue
            try:
                encoded = _encode_for_hashing(value if getter is None else getter(value))
            except (TypeError, RecursionError) as error:
                raise TypeError(
                    f"argument {path!r} cannot be compared between calls: {error}; "
                    "list the arguments that identify the request in payload=(...)"
                ) from None
            if encoded != omitted:
                parts.append((path, encoded))
        return parts


def _read_compared(argument: Any, path: str) -> Any:
    """Return what the dotted `path` selects in `argument`. For a field of a form, that is all its values."""
    parent_path, _, name = path.rpartition(".")
    return read_several_values(read_path(argument, parent_path), name) or read_path(argument, path)


def _hash_parts(parts: list[tuple[str, str]]) -> str:
    text = "".join(map("=".join, parts))
    return hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()[:DIGEST_CHARACTERS]


EMPTY_DIGEST: Final = _hash_parts([])
"""The digest of a call that has no compared arguments."""


def _list_earlier_namings(renamed: Mapping[str, str], compared: set[str]) -> list[dict[str, str]]:
    """Return a {current name: old name} map for every combination of renames, as each may have been deployed separately."""
    choices: dict[str, list[str]] = {}
    for old, new in renamed.items():
        if new in compared:
            choices.setdefault(new, [new]).append(old)
    if (count := math.prod(map(len, choices.values())) - 1) > LEGACY_DIGESTS_MAX:
        raise ValueError(
            f"renamed allows {count} earlier combinations of names, and the limit is {LEGACY_DIGESTS_MAX}; "
            "remove the names that no stored key uses any more"
        )
    combinations = itertools.product(*choices.values())
    return [dict(zip(choices, names, strict=True)) for names in combinations][1:]


def _rename_path(path: str, naming: dict[str, str]) -> str:
    name, dot, attributes = path.partition(".")
    return naming.get(name, name) + dot + attributes


def _encode_parameter_default(parameter: inspect.Parameter) -> str | None:
    if parameter.kind is parameter.VAR_POSITIONAL:
        return _encode_for_hashing(())
    if parameter.kind is parameter.VAR_KEYWORD:
        return _encode_for_hashing({})
    try:
        return _encode_for_hashing(parameter.default)
    except TypeError:  # no default, or one that can only be recognised by identity
        return None


def _encode_for_hashing(value: Any) -> str:
    """Encode a value as self-delimiting text for hashing. As in JSON, tuples equal lists and UUIDs equal their text."""
    kind = type(value)
    if kind is str:
        return f"s{len(value)}:{value}"
    if kind is int:
        return f"i{value};"
    for kinds, encode in _ENCODERS:
        if isinstance(value, kinds):
            return encode(value)
    fields = field_values_by_name(value)
    if fields is None:
        if is_secret(value):  # a short secret can be found from its digest by trying all values
            raise TypeError(f"{kind.__name__} is a secret, and its digest would be stored")
        raise TypeError(f"{kind.__name__} has no stable encoding")
    for name in getattr(
        kind, "_holdfast_undigested_fields", ()
    ):  # added to a released class of ours
        fields.pop(name, None)
    return _encode_mapping(fields)


def _encode_mapping(value: Mapping[Any, Any]) -> str:
    items = [_encode_for_hashing(key) + _encode_for_hashing(each) for key, each in value.items()]
    return "{" + "".join(sorted(items)) + "}"


def _encode_text(value: str | UUID | PurePath) -> str:
    if issubclass(type(value), str) and is_secret(value):  # by its content, not by its mask
        value = str.__str__(value)
    return f"s{len(str(value))}:{value}"


def _encode_decimal(value: Decimal) -> str:
    exact = Context(prec=len(value.as_tuple().digits) or 1, capitals=1)
    return f"d{exact.to_sci_string(value.normalize(exact)) if value else 0};"


def _encode_datetime(value: datetime) -> str:
    return f"t{(value if value.utcoffset() is None else value.astimezone(UTC)).isoformat()};"


_ENCODERS: Final[tuple[tuple[Any, Callable[[Any], str]], ...]] = (
    (bool | None, lambda value: f"{value};"),
    (Enum, lambda value: _encode_for_hashing(value.value)),
    (Mapping, lambda value: _encode_mapping(with_all_values(value))),
    (list | tuple, lambda value: "[" + "".join(map(_encode_for_hashing, value)) + "]"),
    (str | UUID | PurePath, _encode_text),
    (int, lambda value: f"i{int(value)};"),
    (float, lambda value: f"f{(value + 0.0).hex()};"),
    (Decimal, _encode_decimal),
    (bytes | bytearray, lambda value: f"b{value.hex()};"),
    (Set, lambda value: "<" + "".join(sorted(map(_encode_for_hashing, value))) + ">"),
    (datetime, _encode_datetime),
    (date | time, lambda value: f"t{value.isoformat()};"),
    (timedelta, lambda value: f"p{value // timedelta(microseconds=1)};"),
)
