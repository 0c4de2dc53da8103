"""The templates from which `locked`, `once` and the Celery tasks build lock keys.

Templates are checked at decoration, so a misspelled argument fails at import. Only `locked` also reads a placeholder from
`**kwargs`, which is checked at each call. An argument value is refused if unrelated calls would share a key (None, an empty
string), or if the key would differ between processes. Inside a container, None, empty strings and bytes are accepted.
`key_values.py` has further checks, and `protocol/key_twins.py` makes equal values with different texts exclude each other.
"""

from __future__ import annotations

import enum
import functools
import re
import string
import sys
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Final

from holdfast import wire
from holdfast.errors import BadRequest
from holdfast.locks.keys.key_paths import read_path
from holdfast.locks.keys.key_values import unstable_text_reason
from holdfast.locks.keys.plain_forms import PLAIN_TYPES, NoPlainText, find_plain_text
from holdfast.locks.keys.templated_keys import TemplateSource
from holdfast.protocol.key_twins import add_twins
from holdfast.protocol.key_validation import TOO_LONG, invalid_key_reason, is_too_long
from holdfast.runtime.functions import function_name, signature_of

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

_FIELD: Final = re.compile(r"[A-Za-z_]\w*(\.[A-Za-z]\w*)*")


class ValueTooLong(BadRequest, ValueError):
    """The error for a value that cannot fit into a key. Programs catch it like an unfit value, or like a key that is too long."""


@dataclass(frozen=True)
class ConvertedArgument:
    """An argument that a framework converts on its way to the function, such as a dict that becomes a model.

    In key templates and argument digests, a plain name (order) reads `sent`, and a dotted name (order.id) reads `converted`.
    """

    sent: Any
    converted: Any


class KeyTemplates:
    """Templates such as `"customers/{customer}"` that build lock keys from the arguments of a function."""

    def __init__(
        self,
        function: Callable[..., object],
        templates: str | Sequence[str],
        to_text: Callable[[Any], str] = str,
        *,
        reads_kwargs: bool = False,
    ) -> None:
        """Parse the templates. With `reads_kwargs`, a placeholder that names no parameter is read from `**kwargs`."""
        self._to_text = to_text
        self._name = function_name(function)
        self._signature = signature_of(function)
        parameters = self._signature.parameters
        is_simple = all(each.kind is each.POSITIONAL_OR_KEYWORD for each in parameters.values())
        self._simple_names = parameters.keys() if is_simple else None
        collectors = (each.name for each in parameters.values() if each.kind is each.VAR_KEYWORD)
        self._kwargs_name = next(collectors, None) if reads_kwargs else None
        texts = [templates] if isinstance(templates, str) else list(templates)
        self._templates = [self._parse_template(each) for each in texts]
        self.source: Final = TemplateSource(self._name, ", ".join(texts))
        if not self._templates:
            raise ValueError("no template was given; pass at least one key template")

    def __call__(self, args: tuple[object, ...], kwargs: dict[str, Any]) -> list[str]:
        """Return the printed keys for one call, or raise `ValueError` if an argument cannot be part of a key."""
        return self.render_keys(self.bind_arguments(args, kwargs))

    def bind_arguments(self, args: tuple[object, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
        """Return all arguments of a call by name, including defaults."""
        names = self._simple_names
        if names is not None and len(args) + len(kwargs) == len(names):
            arguments = dict(zip(names, args, strict=False), **kwargs)
            if arguments.keys() == names:
                return arguments
        bound = self._signature.bind(*args, **kwargs)
        bound.apply_defaults()
        return bound.arguments

    def render_keys(self, arguments: dict[str, Any]) -> list[str]:
        """Return the keys in the order of their templates. A key that several templates give is listed once."""
        keys: list[str] = []
        for template in self._templates:
            key = ""
            for text, path in template:
                key += text if path is None else text + self._render_placeholder(path, arguments)
            if key not in keys:
                keys.append(key)
        return keys

    def render_with_twins(self, arguments: dict[str, Any]) -> tuple[str, ...]:
        """Return the keys to lock: those of `render_keys`, and then their twins."""
        twin_by_key: dict[str, str] = {}
        has_twin = False
        for template in self._templates:
            key = twin = ""
            for literal, path in template:
                text = plain = ""
                if path is not None:
                    value = self._read_placeholder(path, arguments)
                    text = plain = self._render_value(path, value)
                    if type(value) not in PLAIN_TYPES:
                        plain, has_twin = _render_plain_text(path, value, text), True
                key += literal + text
                twin += literal + plain
            if twin_by_key.get(key, key) == key:  # "1.0" and 1.0 give one key, but only one twin
                twin_by_key[key] = twin
        return add_twins(twin_by_key) if has_twin else tuple(twin_by_key)

    def render_values(self, arguments: dict[str, Any]) -> list[str]:
        """Return the string that `arguments` puts into each placeholder of the first key template."""
        return [self._render_placeholder(path, arguments) for path in self.paths]

    @functools.cached_property
    def paths(self) -> list[str]:
        """The placeholders of the first template, such as "order.id"."""
        return [path for _, path in self._templates[0] if path is not None]

    @functools.cached_property
    def literal_texts(self) -> tuple[str, ...]:
        """The texts before, between and after the placeholders of the first template."""
        texts = [""]
        for text, path in self._templates[0]:
            texts[-1] += text
            texts += [] if path is None else [""]
        return tuple(texts)

    @property
    def prefix(self) -> str:
        """The literal text before the first placeholder of the first key template, such as "orders/" for "orders/{id}"."""
        return self.literal_texts[0]

    @property
    def plain_names(self) -> set[str]:
        """The names of the arguments that a template uses directly, as in `{order}` but not `{order.id}`."""
        return {path for each in self._templates for _, path in each if path and "." not in path}

    def parse_key(self, key: str) -> dict[str, str] | None:
        """Extract the first template's placeholder values from `key`. Return None if `key` does not match or is ambiguous.

        A key is ambiguous if a value contains a slash (a longer template may match too) or the separator between two placeholders.
        """
        if (values := self.split_key(key)) is None:
            return None
        between = [text for text, path in self._templates[0][1:] if path is not None]
        if any(each in value for value in values for each in ("/", *between)):
            return None
        return dict(zip(self.paths, values, strict=True))

    def split_key(self, key: str) -> list[str] | None:
        """Match `key` against the first template in linear time. Return the shortest non-empty placeholder values, or None."""
        texts = self.literal_texts
        if len(texts) == 1:
            return [] if key == texts[0] else None
        if not (key.startswith(texts[0]) and key.endswith(texts[-1])):
            return None
        values, start, end = [], len(texts[0]), len(key) - len(texts[-1])
        for text in texts[1:-1]:
            if (found := key.find(text, start + 1, end)) < 0:
                return None
            values.append(key[start:found])
            start = found + len(text)
        return [*values, key[start:end]] if start < end else None

    def _parse_template(self, template: str) -> list[tuple[str, str | None]]:
        """Split a template into pairs of literal text and the placeholder that follows it."""
        pieces: list[tuple[str, str | None]] = []
        for text, path, spec, conversion in string.Formatter().parse(template):
            if path is None:
                pieces.append((text, None))
                continue
            if spec or conversion:
                raise ValueError(
                    f"{template!r}: values are rendered by str(), without !r and :formats"
                )
            if not _FIELD.fullmatch(path):
                raise ValueError(
                    f"{template!r}: {{{path}}} must be an argument's name, optionally followed by dotted attributes or items"
                )
            self._check_placeholder_name(template, path.partition(".")[0])
            pieces.append((text, path))
        return pieces

    def _check_placeholder_name(self, template: str, name: str) -> None:
        parameter = self._signature.parameters.get(name)
        if parameter is None:
            if self._kwargs_name is not None:
                return
            known = ", ".join(self._signature.parameters) or "none"
            raise ValueError(
                f"{template!r}: {self._name} has no argument {name!r} (it has: {known})"
            )
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            raise ValueError(f"{template!r}: {name!r} of {self._name} is a collection of arguments")

    def _read_from_kwargs(self, name: str, arguments: dict[str, Any]) -> Any:
        if self._kwargs_name is None:
            raise KeyError(name)
        kwargs = arguments[self._kwargs_name]
        if name not in kwargs:
            raise TypeError(
                f"the lock key of {self._name} needs the keyword argument {name!r}, but the call's **{self._kwargs_name} "
                f"has {', '.join(kwargs) or 'none'}; pass {name}= by name, or correct the key template"
            )
        return kwargs[name]

    def _render_placeholder(self, path: str, arguments: dict[str, Any]) -> str:
        return self._render_value(path, self._read_placeholder(path, arguments))

    def _read_placeholder(self, path: str, arguments: dict[str, Any]) -> Any:
        name, _, attributes = path.partition(".")
        value = arguments[name] if name in arguments else self._read_from_kwargs(name, arguments)
        if type(value) is ConvertedArgument:
            value = value.converted if attributes else value.sent
        return read_path(value, path) if attributes else value

    def _render_value(self, path: str, value: Any) -> str:
        if type(value) is str and value and invalid_key_reason(value) is None:
            return value
        kind = value.__class__  # for a lazy object or a proxy, the class of what it stands for
        if kind is type(None):
            raise ValueError(f"{path} is None: every such call would share one lock")
        if kind in (bytes, bytearray, memoryview):
            raise ValueError(
                f"{path} is bytes, which would be another lock than the same text: decode it first"
            )
        if kind.__str__ is object.__str__ and kind.__repr__ is object.__repr__:
            raise ValueError(
                f"{path} is a {kind.__name__} that has no str() of its own: it would be rendered as its address in memory"
            )
        text = self._to_text(value)
        if is_too_long(text):
            message = f"{path} {TOO_LONG}, the size of a key: use an id or a hash of it instead"
            raise ValueTooLong(message, detail=TOO_LONG, field="key")
        if "freezegun" in sys.modules:  # a tuple or a dataclass prints the class of its dates
            text = re.sub(r"\bFakeDate(time)?(?=\(\d)", r"datetime.date\1", text)
        if (why_not := unstable_text_reason(value, text)) is not None:
            raise ValueError(f"{path} {why_not}: use an id in the template instead")
        if not text:
            raise ValueError(f"{path} is empty: every such call would share one lock")
        if (why_not := invalid_key_reason(text)) is not None:
            raise ValueError(f"{path} {why_not}")
        return text


def _render_plain_text(path: str, value: object, text: str) -> str:
    """Return what `value`, which prints as `text`, puts into the twin of a key."""
    try:
        plain = find_plain_text(value, text)
    except NoPlainText as error:
        raise ValueError(f"{path} {error}") from None
    # An enum's value may be "", which no caller can pass. A long text is shortened with its key.
    is_usable = plain and (is_too_long(plain) or invalid_key_reason(plain) is None)
    return plain if is_usable else text


def canonical_key_text(value: object) -> str:
    """Render a value for a key, so that arguments with the same digest also give the same key."""
    if isinstance(value, enum.Enum):
        value = value.value
    if isinstance(value, Decimal):
        if abs(value.adjusted()) > wire.KEY_BYTES_MAX:  # "1E+999999999" would fill a gigabyte
            # Every such number but zero is still too long for a key.
            value = Decimal(10**wire.KEY_BYTES_MAX if value else 0).copy_sign(value)
        return f"{value:f}".rstrip("0").rstrip(".") if "." in f"{value:f}" else f"{value:f}"
    return str(value.astimezone(UTC) if isinstance(value, datetime) and value.tzinfo else value)
