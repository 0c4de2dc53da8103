"""JSON encoding and decoding of the exceptions that `once` stores in place of a result, as listed in its `final=` option.

The JSON is `{"$holdfast":["$error",name,content]}`. Invariant: no successful result has this form, because a tagged result has
two items in that array. So no release reads an error as a success.

Decoding imports nothing: it selects only among the `final=` classes and their loaded subclasses. An exception's constructor
runs only if the error was stored without Python's class names, by an operator or by a client in another language.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import itertools
import json
import sys
from collections.abc import Iterator, Mapping
from enum import Enum
from types import BuiltinFunctionType, MemberDescriptorType
from typing import Any, Final

from holdfast.errors import name_error_class
from holdfast.once.serialization.annotations import evaluate_field_hints, evaluate_function_hint
from holdfast.once.serialization.error_values import ValueWriter, read_value
from holdfast.once.serialization.pydantic_models import cache_by_class
from holdfast.once.serialization.record_classes import default_factories
from holdfast.once.serialization.result_types import ResultTypes
from holdfast.once.serialization.unset_fields import apply_unset, list_unset
from holdfast.runtime.functions import signature_of
from holdfast.wire import ERROR_RESULT_PREFIX, RESULT_BYTES_MAX

ITEMS_MAX: Final = 100
"""The most attributes, and the most `args`, that are stored for an exception."""

BASES_MAX: Final = 6
"""The most class names stored from an error's hierarchy, most specific first. The class that `final` lists is always stored too."""

NAME_BYTES_MAX: Final = 200
"""The maximum size of a stored class or attribute name. A text is never shortened below this size, but dropped instead."""

_MESSAGE: Final = "__stored_message__"
_ELLIPSIS: Final = "..."


class FinalErrorCodec:
    """Encodes and decodes the exceptions that one `once` function stores with its `final=` option."""

    def __init__(
        self,
        classes: tuple[type[Exception], ...],
        names: Mapping[str, type[Exception]] | None = None,
    ) -> None:
        """Create a codec for the exception `classes` and their subclasses.

        `names` maps the names under which errors are stored to their classes. A class with several names is stored under the first.
        """
        self._classes = classes
        self._classes_by_name = dict(names or {})

    def encode(self, error: Exception) -> str:
        """Encode `error` as JSON within the result size limit. This never fails: values that cannot be stored are left out."""
        kind = type(error)
        bases = [each for each in kind.__mro__ if issubclass(each, Exception)]
        listed = [each for each in bases if each in self._classes]
        names = dict.fromkeys(map(_full_name, bases[:BASES_MAX] + listed[:1]))
        content: dict[str, Any] = {"message": None, "args": [], "attributes": {}}
        with contextlib.suppress(Exception):  # the class alone is still a final answer
            content = _describe(error)
        content["classes"] = list(names)
        explicit = [name for name, each in self._classes_by_name.items() if each in listed[:1]]
        name = explicit[0] if explicit else _shorten(name_error_class(kind), NAME_BYTES_MAX)
        start = f"{ERROR_RESULT_PREFIX}{_to_json(name)},"
        _shrink(content, RESULT_BYTES_MAX - len(start.encode()) - len("]}"))
        return start + _to_json(content) + "]}"

    def decode(self, text: str) -> Exception:
        """Rebuild an exception from the stored JSON `text`.

        Raises:
            ValueError: `text` is not a stored error, or `final=` has neither the error's name, nor its class or a base class.
        """
        try:
            _, name, given = json.loads(text)["$holdfast"]
            # An operator, or a program in another language, gives only the name, and perhaps a message and attributes.
            content = {"classes": [name], **given}
            content.setdefault("args", [content.get("message") or name])
            names = [each.rpartition(":")[::2] for each in content["classes"]]
            attributes = dict(content.get("attributes") or {})
            content |= {"args": list(content["args"]), "attributes": attributes}
            named = self._classes_by_name.get(name)
        except ValueError, TypeError, LookupError, AttributeError, RecursionError:
            raise ValueError(
                "the result is not a stored error that this version can read; correct it with `holdfast resolve`"
            ) from None
        if is_foreign := "classes" not in given:
            content["is_exact"] = bool(content.get("message"))
        kinds = list(self._find_classes(names))
        if named is not None:
            kinds = [*(each for each in kinds if not is_foreign and issubclass(each, named)), named]
        for kind in kinds:
            if (error := (_build_foreign if is_foreign else _build)(kind, content)) is not None:
                return _with_message(error, content)
        raise ValueError(
            f"the stored error is a {name}, which is not among the classes of final=; add that class or a base class of it, "
            f"or map the name to a class, as in final={{{name!r}: YourError}}"
        )

    def _find_classes(self, names: list[tuple[str, str]]) -> Iterator[type[Exception]]:
        """Yield the loaded exception classes that match a stored error's (module, name) pairs, most specific first."""
        known = self._list_known_classes()
        exact = [known.get(f"{module}:{name}") for module, name in names]
        for at, (_, name) in enumerate(names):
            if (kind := exact[at]) is not None:
                yield kind
                continue
            # A class that moved keeps its name and its bases.
            bases = [each for each in exact[at:] if each is not None]
            moved = [
                each
                for each in known.values()
                if each.__name__ == name.rpartition(".")[2]
                and each not in bases
                and all(issubclass(each, base) for base in bases)
            ]
            moved = [each for each in moved if each in self._classes] or moved
            if len(moved) == 1:
                yield moved[0]

    def _list_known_classes(self) -> dict[str, type[Exception]]:
        """Return the `final` classes and their subclasses by full name.

        If names collide, prefer a class listed in `final`, then the newest class: a `slots=True` dataclass is created twice.
        """
        found, seen = list(self._classes), set(self._classes)
        for kind in found:
            new = [each for each in type.__subclasses__(kind) if each not in seen]
            seen.update(new)
            found += [each for each in new if _MESSAGE not in vars(each)]
        return {_full_name(each): each for each in (*found, *self._classes)}


def _full_name(kind: type) -> str:
    return _shorten(f"{kind.__module__}:{kind.__qualname__}", NAME_BYTES_MAX)


def _describe(error: Exception) -> dict[str, Any]:
    """Return the message, `args` and attributes of `error` as JSON data, without applying the result size limit."""
    kind = type(error)
    writer = ValueWriter(_types_of(kind))
    attributes = _read_attributes(error)
    args = _ARGS.__get__(error)[:ITEMS_MAX]
    for _ in range(2):  # the first pass finds the secrets, which any other value may repeat
        content: dict[str, Any] = {
            "message": None,
            "args": [writer.write(each) for each in args],
            "attributes": writer.write_fields(error, attributes),
        }
    copy = _build(kind, content)
    with contextlib.suppress(Exception):  # from the user's classes; the values are stored even so
        if unset := _list_unset_fields(error, copy):
            content["unset"] = unset
    message, rebuilt = _text_of(error), _text_of(copy)
    if kind.__str__ is BaseException.__str__ and content["args"] != [None]:
        message = rebuilt  # the original shows every one of `args`, also the withheld ones
    if message is not None:
        stored = writer.redact(message)
        if (
            rebuilt == message
        ):  # the duplicate prints it by itself, so operators need only its start
            stored = _shorten(stored, NAME_BYTES_MAX)
        content |= {"message": stored, "is_exact": stored == message}
    return content


def _list_unset_fields(error: Exception, copy: Any) -> dict[str, Any]:
    """Return the unset fields of the pydantic models in `error`, as a tree for each attribute or position in `args`."""
    types, copied = _types_of(type(error)), _name_values(copy)
    values = _name_values(error).items()
    return {name: it for name, each in values if (it := list_unset(each, copied.get(name), types))}


def _name_values(error: Exception) -> dict[str, Any]:
    return {str(at): each for at, each in enumerate(_ARGS.__get__(error))} | _read_attributes(error)


_ARGS: Final[Any] = vars(BaseException)["args"]
"""The descriptor of `args`, which a subclass may hide or freeze."""


def _slots_of(kind: type) -> dict[str, Any]:
    """Return the descriptors of `__slots__` and of built-in attributes such as `errno`."""
    return {
        name: each
        for base in reversed(kind.__mro__)
        for name, each in vars(base).items()
        if type(each) is MemberDescriptorType and not name.startswith("__")
    }


def _read_attributes(error: Exception) -> dict[str, Any]:
    attributes = {}
    for name, slot in _slots_of(type(error)).items():
        with contextlib.suppress(AttributeError):  # it was never set
            value = slot.__get__(error)
            # A built-in attribute that is unset reads as None, but `OSError` would print a None that is set.
            if value is not None or slot.__objclass__.__module__ != "builtins":
                attributes[name] = value
    attributes |= object.__getattribute__(error, "__dict__")
    named = (
        (name, value)
        for name, value in attributes.items()
        if type(name) is str and name != _MESSAGE and _size_of(name) <= NAME_BYTES_MAX
    )
    return dict(itertools.islice(named, ITEMS_MAX))


@cache_by_class
def _types_of(kind: Any) -> ResultTypes:
    """Return the classes allowed in stored attributes of the exception class `kind`: its annotated types and its module's enums."""
    hints: list[Any] = []
    with contextlib.suppress(Exception):  # an annotation is any expression
        hints += [hint for _, hint in evaluate_field_hints(kind, {})]
    for base in kind.__mro__:
        with contextlib.suppress(ValueError, TypeError, KeyError):  # no constructor in Python
            constructor = vars(base)["__init__"]
            for each in signature_of(constructor).parameters.values():
                with contextlib.suppress(Exception):  # only type checkers can evaluate it
                    hints.append(evaluate_function_hint(each.annotation, constructor, {}))
    module = getattr(sys.modules.get(kind.__module__), "__dict__", {})
    hints += [each for each in (*module.values(), *vars(kind).values()) if type(each) is type(Enum)]
    usable = []
    for hint in hints:
        with contextlib.suppress(Exception):  # such a value is stored without its class
            ResultTypes(hint, {})
            usable.append(hint)
    return ResultTypes(tuple[(Any, *usable)], {})  # type: ignore[valid-type]  # made at run time


def _text_of(error: Exception | None) -> str | None:
    try:
        return None if error is None else str.__str__(str(error))
    except Exception:  # noqa: BLE001 - from the user's `__str__`
        return None


def _to_json(data: object) -> str:
    """Return compact JSON. Unlike msgspec, this escapes lone surrogates."""
    text = json.dumps(data, ensure_ascii=False, separators=(",", ":"))
    return text.encode(errors="backslashreplace").decode()


def _size_of(data: object) -> int:
    return len(_to_json(data).encode())


def _shorten(text: str, bytes_max: int) -> str:
    """Truncate `text` with an ellipsis if its JSON encoding exceeds `bytes_max`."""
    while (size := _size_of(text)) > bytes_max:
        text = text[: len(text) * bytes_max // size - len(_ELLIPSIS) - 1] + _ELLIPSIS
    return text


def _shrink(content: dict[str, Any], bytes_max: int) -> None:
    """Shorten or drop the largest values of the encoded exception `content` until it fits in `bytes_max`. Class names are kept."""
    args, attributes = content["args"], content["attributes"]
    if _size_of(content) > bytes_max:
        content.pop("unset", None)
    while (excess := _size_of(content) - bytes_max) > 0:
        places: list[tuple[Any, Any]] = [
            *([(content, "message")] if _size_of(content["message"]) > NAME_BYTES_MAX else []),
            *((args, at) for at in range(len(args))),
            *((attributes, name) for name in attributes),
        ]
        holder, key = max(places, key=lambda it: _size_of(it[0][it[1]]))
        size = _size_of(holder[key])
        if size > NAME_BYTES_MAX and type(holder[key]) is str:
            holder[key] = _shorten(holder[key], max(size - excess, size // 2, NAME_BYTES_MAX))
            content["is_exact"] = holder is not content and content.get("is_exact", False)
        elif size > _size_of(None):
            holder[key] = None
        elif attributes:
            del attributes[max(attributes, key=_size_of)]
        else:
            args.pop()


def _construct(kind: type[Exception], args: list[Any]) -> Exception | None:
    """Call an exception class with `args`, and None for each further required parameter. Return None if the constructor fails."""
    try:
        parameters = signature_of(kind.__init__).parameters.values()
        required = [each for each in parameters if each.default is each.empty][1:]
        positional = [each for each in required if each.kind <= each.POSITIONAL_OR_KEYWORD]
        named = {each.name: None for each in required if each.kind is each.KEYWORD_ONLY}
        return kind(*args, *[None] * (len(positional) - len(args)), **named)
    except Exception:  # noqa: BLE001 - from the user's constructor; the caller does without it
        return None


def _build_foreign(kind: type[Exception], content: dict[str, Any]) -> Exception | None:
    """Create a `kind` exception from `content` that an operator or another language has stored, or return None.

    The constructor runs first, because `content` lacks the attributes that the class's own methods need.
    """
    plain = {name: each for name, each in content["attributes"].items() if _is_field(kind, name)}
    if (error := _construct(kind, content["args"])) is None:
        return _build(kind, content | {"attributes": plain})
    types = _types_of(kind)
    _set_attributes(error, {name: read_value(each, types) for name, each in plain.items()})
    return error


def _is_field(kind: type[Exception], name: object) -> bool:
    """Return whether an instance of `kind` can take the attribute `name` without hiding a method, a property or a special name."""
    if type(name) is not str or name.startswith("__"):
        return False
    found = inspect.getattr_static(kind, name, None)
    return type(found) is MemberDescriptorType or not (callable(found) or hasattr(found, "__get__"))


def _build(kind: type[Exception], content: dict[str, Any]) -> Exception | None:
    """Create a `kind` exception with the `args` and attributes in `content`. Return None if the class cannot be instantiated."""
    types = _types_of(kind)
    attributes = {name: read_value(each, types) for name, each in content["attributes"].items()}
    with contextlib.suppress(Exception):  # from the user's factory for a field that is new
        defaults = default_factories(kind)
        attributes |= {name: defaults[name]() for name in defaults.keys() - attributes.keys()}
    error = _assemble(kind, tuple([read_value(it, types) for it in content["args"]]), attributes)
    if error is not None and "unset" in content:
        with contextlib.suppress(Exception):  # any client may have written it
            for name, value in _name_values(error).items():
                apply_unset(content["unset"].get(name, {}), value, types)
    return error


def _assemble(kind: Any, args: tuple[Any, ...], attributes: dict[str, Any]) -> Exception | None:
    required: tuple[Any, ...] = ()
    if issubclass(kind, BaseExceptionGroup):
        members = [it or Exception() for it in attributes.get("exceptions") or (None,)]
        required = (str(attributes.get("message")), members)
    for base in kind.__mro__:
        if type(base.__new__) is not BuiltinFunctionType:
            continue
        try:
            error: Exception = base.__new__(kind, *required)
        except TypeError:  # another base decides the layout of an instance
            continue
        _ARGS.__set__(error, args)
        _set_attributes(error, attributes)
        return error
    return None


def _set_attributes(error: Exception, attributes: dict[str, Any]) -> None:
    slots = _slots_of(type(error))
    for name, value in attributes.items():
        if name in slots:
            with contextlib.suppress(AttributeError, TypeError):  # read-only, or of one type
                slots[name].__set__(error, value)
        else:
            object.__getattribute__(error, "__dict__")[name] = value


def _with_message(error: Exception, content: dict[str, Any]) -> Exception:
    """Return `error`, adjusted if necessary so that `str(error)` is the message stored in `content`.

    A stored message that was shortened or redacted is used only if the error's own `__str__` fails.
    """
    kind, message, own = type(error), content.get("message"), _text_of(error)
    is_trusted = own is not None and (
        not content.get("is_exact") or isinstance(error, BaseExceptionGroup)
    )
    if type(message) is not str or own == message or is_trusted:
        return error
    if kind.__str__ is BaseException.__str__:
        _ARGS.__set__(error, (message,))
        return error
    with contextlib.suppress(Exception):  # the class forbids subclasses
        return (
            _build_printing(kind, _ARGS.__get__(error), _read_attributes(error), message) or error
        )
    return error


def _build_printing(
    kind: type, args: tuple[Any, ...], attributes: dict[str, Any], message: str
) -> Exception | None:
    return _assemble(_printing_subclass(kind), args, attributes | {_MESSAGE: message})


@cache_by_class
def _printing_subclass(kind: Any) -> Any:
    """Return a same-named subclass of `kind` that prints the stored message. Used if `__str__` needs an unstored attribute."""

    def reduce(error: Any) -> tuple[Any, ...]:
        state = (_ARGS.__get__(error), _read_attributes(error), str(error))
        return functools.partial(_build_printing, kind), state

    namespace = {
        _MESSAGE: "",
        "__module__": kind.__module__,
        "__qualname__": kind.__qualname__,
        "__str__": lambda error: getattr(error, _MESSAGE),
        "__reduce__": reduce,
    }
    return type(kind)(kind.__name__, (kind,), namespace)
