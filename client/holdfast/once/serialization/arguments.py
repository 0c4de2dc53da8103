"""JSON encoding and decoding of the arguments that `once` stores with `keep=`, so that `reconcile` can repeat the call.

Invariant: a decoded argument equals the original, and produces the same argument hash and lock key; otherwise `encode` raises.
Secrets and excluded fields are never silently dropped, as they are from results, because the repeated call would get wrong input.
Error messages never quote a value.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import re
import typing
from collections import ChainMap, deque
from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, Final, Literal

import msgspec

from holdfast.locks.keys.key_templates import ConvertedArgument, KeyTemplates
from holdfast.once.serialization.annotations import evaluate_function_hint
from holdfast.once.serialization.digest import NOT_RENAMED, check_renamed, data_parameter_names
from holdfast.once.serialization.record_classes import field_values_by_name, record_field_names
from holdfast.once.serialization.result_types import SecretRequired
from holdfast.once.serialization.results import (
    CONVERSION_ERRORS,
    TAGGED_PREFIX,
    Encoded,
    ResultCodec,
)
from holdfast.once.serialization.standard_types import LITERALS
from holdfast.once.serialization.tagged import TaggedValue
from holdfast.once.serialization.unset_fields import compact_keeping_marks
from holdfast.runtime.functions import function_name, innermost_function, signature_of
from holdfast.runtime.masking import is_secret, is_secret_class
from holdfast.wire import ARGUMENTS_BYTES_MAX

_NOTHING_SUPPLIED: Final[Mapping[str, Any]] = MappingProxyType({})
_LEAVE_OUT: Final = "list only the other arguments in keep=(...)"
_BY_HAND: Final = "or settle the key by hand with `holdfast resolve`"
_WITHHELD: Final = (
    "it has a secret, or an excluded or private field, which is never stored; pass an id instead"
)

_FIRST_TAG: Final = re.compile(re.escape(TAGGED_PREFIX) + r'\["(\w+)"')

_split_object: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


class ArgumentKeeper:
    """Encodes and decodes the arguments that one `once` function stores with its `keep=` option."""

    def __init__(
        self,
        function: Callable[..., object],
        keep: Literal[True] | str | Sequence[str],
        scope: dict[str, Any],
        *,
        renamed: Mapping[str, str] = NOT_RENAMED,
        templates: Sequence[KeyTemplates] = (),
        ignores_removed: bool = False,
    ) -> None:
        """Select the arguments to store. `keep=True` means all but `self` and `cls`. Raise `ValueError` for an unknown name.

        `renamed` maps earlier names of parameters to their current names, for decoding. `encode` refuses arguments that
        would give one of `templates` another key once they are restored. With `ignores_removed`, decoding drops a name that is no
        longer a parameter.
        """
        self._function = function
        self._scope = scope
        self._name = function_name(function)
        self._signature = signature_of(function)
        self._parameters = dict(self._signature.parameters)
        check_renamed(renamed, self._parameters)
        self._renamed = dict(renamed)
        self._templates = tuple(templates)
        self._ignores_removed = ignores_removed
        chosen = set(_choose_names(keep, self._parameters))
        chosen.update(*(each.plain_names for each in templates))
        self.names: tuple[str, ...] = tuple([each for each in self._parameters if each in chosen])
        """The kept parameters, in the order of the signature. They include each undotted placeholder of a key."""
        self.alternative: str = _LEAVE_OUT
        """The remedy that errors offer besides changing an argument."""
        self.infers_classes: bool = False
        """Whether an unannotated parameter accepts records, such as dataclasses, whose class the function's module names."""
        self._codecs: dict[str, _ParameterCodec] = {}

    def encode(self, arguments: Mapping[str, Any]) -> str:
        """Encode the arguments that `keep=` selects as one JSON object.

        Raises:
            TypeError: An argument cannot be stored, or would not decode to an equal value. If it is the default, it is omitted.
            ValueError: The text exceeds `ARGUMENTS_BYTES_MAX`.
        """
        members, composite = [], []
        for name in self.names:
            codec = self._codecs.get(name) or self._build_codec(name)
            value = arguments[name]
            try:
                member, copy = codec.encode(value)
            except _NotKeepable as reason:
                if value is not self._parameters[name].default:
                    raise TypeError(
                        f"argument {name!r} of {self._name} cannot be kept: {reason}, or {self.alternative}"
                    ) from None
            else:
                members.append(f'"{name}":{member}')
                if type(value) not in LITERALS and type(value) is not ConvertedArgument:
                    composite.append((name, copy))
        text = "{" + ",".join(members) + "}"
        if (size := len(text.encode())) > ARGUMENTS_BYTES_MAX:
            largest = max(members, key=lambda each: len(each.encode())).split('"', 2)[1]
            raise ValueError(
                f"the kept arguments of {self._name} take {size} bytes, and the limit is {ARGUMENTS_BYTES_MAX}; "
                f"pass an id instead of {largest!r}, which is the largest, or {self.alternative}"
            )
        for name, copy in composite if self._templates else ():
            self._check_keys(arguments, name, copy)
        return text

    def can_keep_default(self, name: str) -> bool:
        """Return whether `encode` would store the default of the optional parameter `name`, instead of omitting it."""
        parameter = self._parameters[name]
        if parameter.kind in _COLLECTIONS:
            return True
        try:
            (self._codecs.get(name) or self._build_codec(name)).encode(parameter.default)
        except _NotKeepable:
            return False
        return True

    def _check_keys(self, arguments: Mapping[str, Any], name: str, copy: object) -> None:
        """Raise `TypeError` if the decoded `copy` of the argument `name` would change the lock key, as with a named time zone."""
        original = dict(arguments)
        restored = original | {name: copy}
        for each in self._templates:
            keys = each.render_keys(original)
            with contextlib.suppress(AttributeError, ValueError):  # it gives no key at all
                if each.render_keys(restored) == keys:
                    continue
            raise TypeError(
                f"argument {name!r} of {self._name} cannot be kept: it would give another key once it is restored; "
                "name its class in the annotation, or use a plain id in the key"
            )

    def decode(self, text: str) -> dict[str, Any]:
        """Decode `text` to arguments by current parameter name. Raise `ValueError` if they no longer fit the signature."""
        try:
            members = _split_object(compact_keeping_marks(text))
        except CONVERSION_ERRORS:
            raise ValueError(
                f"the kept arguments of {self._name} are not a JSON object; deliver the message again, {_BY_HAND}"
            ) from None
        arguments: dict[str, Any] = {}
        for stored_name, member in members.items():
            name = self._renamed.get(stored_name, stored_name)
            if name not in self._parameters:
                if self._ignores_removed:
                    continue
                raise ValueError(
                    f"{self._name} no longer has the kept argument {name!r}; restore that parameter, set payload=(), "
                    f"declare renamed={{{name!r}: 'its_new_name'}}, {_BY_HAND}"
                )
            self._refuse_second_value(name, arguments)
            codec = self._codecs.get(name) or self._build_codec(name)
            try:
                arguments[name] = codec.decode(bytes(member).decode())
            except CONVERSION_ERRORS:
                raise ValueError(
                    f"the kept argument {name!r} no longer fits its annotation in {self._name}; let the annotation "
                    f"accept the earlier type and give new fields a default, {_BY_HAND}"
                ) from None
        return arguments

    def build_call(
        self, text: str, supplied: Mapping[str, Any] = _NOTHING_SUPPLIED
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return the positional and keyword arguments of the stored call.

        A parameter takes its stored value, or else its value in `supplied`, or else its default.

        Raises:
            ValueError: A required parameter has no value, or the stored or supplied arguments do not fit the function.
        """
        if unknown := supplied.keys() - self._parameters.keys():
            raise ValueError(
                f"{self._name} has no argument {min(unknown)!r}; choose from: {', '.join(self._parameters)}"
            )
        values = {**supplied, **self._lift_named_keywords(self.decode(text))}
        has_extra_positions = any(
            each.kind is each.VAR_POSITIONAL and values.get(name)
            for name, each in self._parameters.items()
        )
        for name, each in self._parameters.items():
            if name in values or each.kind in (each.VAR_POSITIONAL, each.VAR_KEYWORD):
                continue
            if each.default is each.empty:
                raise ValueError(
                    f"{self._name} requires the argument {name!r}, which was not kept; give it a default, "
                    f"deliver the message again, {_BY_HAND}"
                )
            if each.kind is each.POSITIONAL_ONLY or has_extra_positions:
                values[name] = each.default  # later arguments need it to keep their positions
        bound = self._signature.bind_partial()
        bound.arguments.update(values)
        return bound.args, bound.kwargs

    def _lift_named_keywords(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Move an entry out of the stored `**kwargs` if the function now has a parameter of that name."""
        last = next(reversed(self._parameters.values()), None)
        if last is None or last.kind is not last.VAR_KEYWORD:
            return arguments
        extra = arguments.get(last.name, {})
        for name, each in self._parameters.items():
            if name in extra and each.kind in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY):
                self._refuse_second_value(name, arguments)
                arguments[name] = extra.pop(name)
        return arguments

    def _refuse_second_value(self, name: str, arguments: dict[str, Any]) -> None:
        if name in arguments:
            raise ValueError(
                f"two kept arguments of {self._name} are now named {name!r}; correct renamed=, {_BY_HAND}"
            )

    def _build_codec(self, name: str) -> _ParameterCodec:
        """Build and cache a parameter's codec at first use, because its annotation may name a class defined after the function."""
        parameter = self._parameters[name]
        is_inferred = self.infers_classes and parameter.annotation is parameter.empty
        kind = _InferringCodec if is_inferred else _ParameterCodec
        codec = self._codecs[name] = kind(self._function, parameter, self._scope)
        return codec


class _NotKeepable(Exception):
    """Raised if an argument cannot be stored for `keep=`. The message gives the reason and a remedy."""


class _ParameterCodec:
    """The JSON codec of one argument that `keep=` stores. An unsupported annotation is treated as `Any`."""

    def __init__(
        self, function: Callable[..., object], parameter: inspect.Parameter, scope: dict[str, Any]
    ) -> None:
        self._collection = _COLLECTIONS.get(parameter.kind, object)
        self._remedy = "name its class in the annotation, pass plain data"
        self._requires_secret = False
        hint: Any = Any
        try:
            if parameter.annotation is not parameter.empty:
                hint = evaluate_function_hint(parameter.annotation, function, scope)
            self._codec = ResultCodec(self._collect(hint), scope, is_strict=True)
        except (NameError, TypeError) as error:
            self._codec = ResultCodec(self._collect(Any), scope, is_strict=True)
            self._requires_secret = isinstance(error, SecretRequired)
            self._remedy = (
                f"import the names of its annotation at run time ({error})"
                if isinstance(error, NameError)
                else "pass plain data or a dataclass of it"
            )
        self._allows_secret = _names_secret(hint)

    def _collect(self, hint: Any) -> Any:
        """Wrap `hint` in a tuple type for `*args` or a dict type for `**kwargs`, whose annotations describe only one item."""
        if self._collection is object:
            return hint
        if typing.get_origin(hint) is typing.Unpack:
            return typing.get_args(hint)[0]
        return tuple[hint, ...] if self._collection is tuple else dict[str, hint]

    def encode(self, value: Any, *, is_tagged: bool = False) -> Encoded:
        """Return the JSON text of an argument with its decoded copy, or raise `_NotKeepable`."""
        converted = None
        if type(value) is ConvertedArgument:
            value, converted = value.sent, value.converted
        if self._requires_secret and value is not None:
            raise _NotKeepable(_WITHHELD)
        plain = None if is_tagged else self._codec.to_plain(value)
        if plain is not None and type(value) in LITERALS:
            return plain
        try:
            return self._encode_checked(value, plain, converted)
        except _NotKeepable:
            raise
        except Exception as error:  # noqa: BLE001 - from the user's classes, whose messages might quote a value
            raise _NotKeepable(
                f"converting it raised {type(error).__name__}; {self._remedy}"
            ) from None

    def _encode_checked(self, value: object, encoded: Encoded | None, converted: object) -> Encoded:
        has_withheld = False
        if encoded is None:
            tagged = TaggedValue(value, self._codec.types)
            has_withheld = tagged.withheld > 0
            if tagged.unstorable:
                raise _NotKeepable(
                    f"{tagged.unstorable[0].__name__} is neither plain data nor a class of its annotation; {self._remedy}"
                )
            if self._stands_for_secret(value, converted):
                raise _NotKeepable(_WITHHELD)
            encoded = self._codec.to_tagged(value)
        changed = _find_changed(value, encoded.copy, has_withheld=has_withheld)
        if changed is not None:
            raise _NotKeepable(
                _WITHHELD
                if has_withheld
                else f"its {changed.__name__} would not come back equal; {self._remedy}"
            )
        return encoded

    def _stands_for_secret(self, value: object, converted: object) -> bool:
        """Return whether `value` would contain a secret once converted to its annotated type, such as from a dict to a model."""
        if not isinstance(value, str | bytes | dict | list | tuple):
            return False
        if converted is None:
            try:
                converted = self._codec.decode(msgspec.json.encode(value).decode())
            except CONVERSION_ERRORS:
                return self._allows_secret
        if not TaggedValue(converted, self._codec.types).withheld:
            return False
        copy = self._codec.to_tagged(converted).copy
        return _find_changed(converted, copy, has_withheld=True) is not None

    def decode(self, text: str) -> Any:
        """Decode an argument from the JSON `text`, or raise one of `CONVERSION_ERRORS`."""
        value = self._codec.decode(text)
        if not isinstance(value, self._collection):
            raise TypeError(f"the argument is not a {self._collection.__name__}")
        return value


class _InferringCodec(_ParameterCodec):
    """The JSON codec of an unannotated parameter. It stores the class name of a dataclass or model, so decoding finds the class."""

    def __init__(
        self, function: Callable[..., object], parameter: inspect.Parameter, scope: dict[str, Any]
    ) -> None:
        super().__init__(function, parameter, scope)
        self._names = ChainMap(scope, getattr(innermost_function(function), "__globals__", {}))
        self._codec_for: Callable[[type], _ParameterCodec] = functools.cache(
            lambda kind: _ParameterCodec(function, parameter.replace(annotation=kind), scope)
        )

    def encode(self, value: Any, *, is_tagged: bool = False) -> Encoded:
        """Return the JSON text of an argument with its decoded copy, or raise `_NotKeepable`."""
        if self._find_class(type(value).__name__) is type(value):
            return self._codec_for(type(value)).encode(value, is_tagged=True)
        return super().encode(value, is_tagged=is_tagged)

    def decode(self, text: str) -> Any:
        """Decode an argument from the JSON `text`, or raise one of `CONVERSION_ERRORS`."""
        tag = _FIRST_TAG.match(text)
        kind = tag and self._find_class(tag[1])
        return super().decode(text) if kind is None else self._codec_for(kind).decode(text)

    def _find_class(self, name: str) -> type | None:
        found = self._names.get(name)
        is_record = issubclass(type(found), type) and record_field_names(found) is not None
        return found if is_record else None


_COLLECTIONS: Final[dict[Any, type]] = {
    inspect.Parameter.VAR_POSITIONAL: tuple,
    inspect.Parameter.VAR_KEYWORD: dict,
}


def _choose_names(keep: object, parameters: Mapping[str, inspect.Parameter]) -> tuple[str, ...]:
    if keep is True:
        return tuple(data_parameter_names(parameters))
    names = (keep,) if isinstance(keep, str) else keep
    if not isinstance(names, Sequence | set | frozenset):
        raise TypeError(f"keep takes True or names of arguments, not {keep!r}")
    for name in names:
        if name not in parameters:
            raise ValueError(
                f"keep names {name!r}, which is not an argument; choose from: {', '.join(parameters)}"
            )
    return tuple([name for name in parameters if name in names])


def _names_secret(hint: Any) -> bool:
    return is_secret_class(typing.get_origin(hint) or hint) or any(
        map(_names_secret, typing.get_args(hint))
    )


def _find_changed(value: Any, copy: Any, *, has_withheld: bool) -> type | None:
    """Compare `value` with its decoded `copy`, and return the class of the first nested value that differs, or None.

    Comparing their JSON would miss omitted secrets, private attributes, and a subclass that was decoded as its base class.
    """
    kind = type(value)
    if kind is not type(copy):
        is_equal = not is_secret(value) and value == copy and str(value) == str(copy)
        return None if is_equal else kind
    parts, copied_parts = _list_parts(value), _list_parts(copy)
    if parts is None or copied_parts is None:
        return kind if has_withheld and value is not copy and value != copy else None
    if len(parts) != len(copied_parts) or _private_state(value) != _private_state(copy):
        return kind
    for part, copied in zip(parts, copied_parts, strict=True):
        if (changed := _find_changed(part, copied, has_withheld=has_withheld)) is not None:
            return changed
    return None


def _list_parts(value: Any) -> list[Any] | None:
    if type(value) in LITERALS:
        return None
    if isinstance(value, list | tuple | deque):
        return list(value)
    items = value if isinstance(value, Mapping) else field_values_by_name(value)
    return None if items is None else [*items.keys(), *items.values()]


def _private_state(value: object) -> object:
    return getattr(value, "__pydantic_private__", None)
