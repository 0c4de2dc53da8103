"""Finds the classes that a `once` function's return annotation allows, checks that they can be stored, and names them for JSON."""

from __future__ import annotations

import dataclasses
import os
import typing
from collections import abc
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import Enum
from pathlib import Path, PurePath
from types import UnionType
from typing import Any, Final

from holdfast.once.serialization import pydantic_models
from holdfast.once.serialization.annotations import evaluate_class_hint, evaluate_field_hints
from holdfast.once.serialization.record_classes import (
    RecordMismatch,
    default_factories,
    record_field_names,
)
from holdfast.once.serialization.standard_types import FORMS, FORMS_BY_NAME, LITERALS, thaw_class
from holdfast.runtime.functions import annotations_of
from holdfast.runtime.masking import is_secret_class

_NOT_DATA: Final = (abc.Iterator, abc.AsyncIterable, abc.Awaitable, abc.Callable, typing.IO)
_BOTH_WAYS: Final = frozenset({"write", "read"})


class SecretRequired(TypeError):
    """Raised if an annotation requires a secret value. Secrets are never stored, so such a value could not be restored."""


@dataclass(frozen=True)
class Exclusions:
    """The fields that one class leaves out of its serialization."""

    always: frozenset[str]
    conditions: dict[str, Callable[[Any], bool]]
    has_own_serializer: bool


class _Purpose(Enum):
    """The reason why `ResultTypes` searches an annotation for classes."""

    START = "the annotation is new"
    WRITE = "a result has an instance of a subclass that was not found at the start"
    READ = "a stored result names a class that was not found at the start"


class ResultTypes:
    """The classes that the results of one function may contain, besides the standard types.

    Invariant: if two classes share a name, the first one found is stored under the short name. Stored results contain these
    names, so the search order must never change. Any new way of finding classes must run last.
    """

    def __init__(self, annotation: Any, scope: dict[str, Any]) -> None:
        """Collect the classes of an annotation. Raise `TypeError` or `NameError` if it allows values that cannot be stored."""
        self._scope = scope
        self._classes: dict[str, type] = {}
        self.exclusions: dict[str, Exclusions] = {}
        """The exclusions of the record classes that have any, by name."""
        self.typed_dicts: dict[str, tuple[frozenset[str], Exclusions]] = {}
        """The keys and exclusions of each `TypedDict` that has any."""
        self.mentioned: set[type] = set()
        """The classes in the annotation that are stored as a standard type, or by a pydantic field."""
        self.is_validation_stable: bool = True
        """False if pydantic may later reject JSON that it accepts now."""
        self._admitted: dict[str, type] = {}
        self._search([annotation], _Purpose.START)
        self._names = {kind: name for name, kind in reversed(self._classes.items())}
        if _mentions_self(annotation):
            raise TypeError("Self does not name a class")
        _refuse_secret(annotation, "it")
        _StorabilityCheck(scope).check(annotation, None)

    def name_of(self, kind: type) -> str | None:
        """Return the name that identifies `kind` in stored results, or None if the return annotation does not allow that class."""
        if (name := self._names.get(kind)) is not None:
            return name
        name = _full_name(kind)
        if self._admitted.get(name) is not kind:
            is_subclass = any(base in self._names for base in kind.__mro__)
            if not is_subclass and self._classes.get(name) is not kind:
                return None
            self._search([kind], _Purpose.WRITE)
            self._assign(name, kind, exclusions_of(kind, self._scope))
            self._admitted[name] = kind
        return name

    def class_named(self, name: str) -> type:
        """Return the class that `name` identifies in stored results. Raise `RecordMismatch` if no such class is loaded."""
        if name not in self._classes:
            self._search(list(self._names), _Purpose.READ)
        # pydantic creates `Page[Item]` on first use, and holds its instances equal to those of `Page`.
        kind = self._classes.get(name) or self._classes.get(name.partition("[")[0])
        if kind is None:
            raise RecordMismatch(f"{name} is not a class of the return annotation")
        return kind

    def _search(self, roots: list[Any], purpose: _Purpose) -> None:
        seen: dict[int, Any] = {}
        direct, indirect, last = roots, list[Any](), list[Any]()
        while pending := direct or indirect or last:
            each = pending.pop()
            origin, arguments = typing.get_origin(each), typing.get_args(each)
            if origin is typing.Literal:
                pending += map(type, arguments)
            elif origin is typing.Annotated:
                self._note_constraints(arguments[1:], purpose)
                pending.append(arguments[0])
            elif origin not in (None, each):
                pending += (origin, *arguments)
            elif id(each) not in seen:
                seen[id(each)] = each
                if isinstance(each, typing.TypeVar):
                    last += _bounds_of(each)
                elif not isinstance(each, type):
                    pending.append(_aliased_type(each))
                else:
                    pending += self._add_class(thaw_class(each), indirect, last, purpose)

    def _add_class(
        self, kind: Any, indirect: list[Any], last: list[Any], purpose: _Purpose
    ) -> list[Any]:
        """Register a class, and return its field types. Queue related types, such as subclasses, in `indirect` or `last`."""
        self._note_constraints([kind], purpose)
        if _is_typed_dict(kind):
            hints = evaluate_field_hints(kind, self._scope)
            if purpose is not _Purpose.READ and (exclusions := _find_exclusions(kind, hints)):
                entry = {_full_name(kind): (frozenset(dict(hints)), exclusions)}
                self.typed_dicts = self.typed_dicts | entry  # another thread may be reading it
            return [hint for _, hint in hints]
        if issubclass(kind, Enum):
            hints = []
        elif record_field_names(kind) is not None:
            hints = _field_hints(kind, self._scope)
        else:
            if purpose is not _Purpose.READ:
                self.mentioned.add(kind)
            if is_secret_class(kind) or pydantic_models.is_adaptable(kind):
                last += type.__subclasses__(kind)
                self._assign(_full_name(kind), kind, None)
            return []
        self._name_class(kind, _find_exclusions(kind, hints), purpose)
        # The subclasses of a library's base class are most classes of the program.
        if purpose is _Purpose.READ or not pydantic_models.is_from_pydantic(kind):
            indirect += type.__subclasses__(kind)
        indirect += getattr(kind, "__orig_bases__", ())
        for info in pydantic_models.declared_fields(kind).values():
            self._note_constraints(info.metadata, purpose)
        if not pydantic_models.is_model(kind):
            return [hint for _, hint in hints]
        indirect += [hint for _, hint in hints]
        last.append(getattr(kind, "__pydantic_generic_metadata__", {}).get("origin"))
        last += [
            evaluate_class_hint(extra, base, self._scope)
            for base in kind.__mro__
            if not pydantic_models.is_from_pydantic(base)
            and (extra := annotations_of(base).get("__pydantic_extra__"))
        ]
        return []

    def _name_class(self, kind: type, exclusions: Exclusions | None, purpose: _Purpose) -> None:
        short_name, full_name = kind.__name__, _full_name(kind)
        is_free = short_name not in self._classes and short_name not in FORMS_BY_NAME
        if is_free and purpose is not _Purpose.WRITE:
            self._assign(short_name, kind, exclusions)
        if namesake := self._classes.get(full_name):
            if purpose is not _Purpose.START:
                return
            spare_name = f"{full_name}#{len(self._classes)}"
            self._assign(spare_name, namesake, self.exclusions.get(full_name))
        self._assign(full_name, kind, exclusions)

    def _assign(self, name: str, kind: type, exclusions: Exclusions | None) -> None:
        """Register `kind` under `name`. Set its excluded fields first, so that no other thread stores them in the meantime."""
        if exclusions is None:
            self.exclusions.pop(name, None)
        else:
            self.exclusions[name] = exclusions
        self._classes[name] = kind

    def _note_constraints(self, markers: Iterable[Any], purpose: _Purpose) -> None:
        is_unstable = any(map(pydantic_models.depends_on_time_of_reading, markers))
        if is_unstable and purpose is not _Purpose.READ:
            self.is_validation_stable = False


class _StorabilityCheck:
    """A check that an annotation has only storable types. Subclasses and the bounds of type variables are not checked."""

    def __init__(self, scope: dict[str, Any]) -> None:
        self._scope = scope
        self._seen: dict[tuple[int, frozenset[str] | None], Any] = {}

    def check(self, hint: Any, conversions: frozenset[str] | None) -> None:
        """Raise `TypeError` or `NameError` if `hint` has an unstorable type. `conversions` is None outside pydantic classes."""
        if conversions == _BOTH_WAYS or (id(hint), conversions) in self._seen:
            return
        self._seen[id(hint), conversions] = hint
        origin, arguments = typing.get_origin(hint), typing.get_args(hint)
        if isinstance(hint, Exception):
            if conversions is None:  # pydantic sees the names of more scopes
                raise hint
        elif origin is typing.Annotated:
            if conversions is not None:
                conversions |= pydantic_models.conversions_of_metadata(arguments[1:])
            self.check(arguments[0], conversions)
        elif origin not in (None, hint):
            for each in map(type, arguments) if origin is typing.Literal else (origin, *arguments):
                self.check(each, conversions)
        elif not isinstance(hint, type):
            self.check(_aliased_type(hint), conversions)
        elif not issubclass(hint, Enum):
            if _is_typed_dict(hint) or record_field_names(hint) is not None:
                self._check_fields(hint, conversions)
            elif not _is_storable_class(thaw_class(hint), conversions):
                raise TypeError(f"{hint.__name__} cannot be stored")

    def _check_fields(self, kind: Any, conversions: frozenset[str] | None) -> None:
        is_typed_dict = _is_typed_dict(kind)
        hints = (evaluate_field_hints if is_typed_dict else _field_hints)(kind, self._scope)
        exclusions = _find_exclusions(kind, hints)
        for name, hint in dict(reversed(hints)).items():
            if exclusions is not None and name in exclusions.always:
                continue
            own = conversions
            if name in pydantic_models.declared_fields(kind):
                own = pydantic_models.conversions_of_field(kind, name) | (conversions or set())
            is_required = (
                name in kind.__required_keys__
                if is_typed_dict
                else name not in default_factories(kind)
            )
            if is_required and "write" not in (own or ()):
                _refuse_secret(hint, f"{kind.__name__}.{name}")
            self.check(hint, own)


def _is_storable_class(kind: Any, conversions: frozenset[str] | None) -> bool:
    """Return whether instances of `kind` can be stored in a result. The caller handles dataclasses, models and enums itself."""
    if kind in LITERALS or kind in FORMS or kind in (object, UnionType, Path, PurePath):
        return True
    if kind.__module__ in ("typing", "typing_extensions", "collections.abc"):
        # pydantic turns the value of an `Iterable` field into an iterator.
        is_lazy = kind is abc.Iterable and conversions is not None
        return not (is_lazy or issubclass(kind, _NOT_DATA))  # type: ignore[arg-type]  # classes at run time
    if is_secret_class(kind):
        return True
    if conversions is None:
        return pydantic_models.is_from_pydantic(kind) and kind.__name__ != "ImportString"
    if pydantic_models.is_adaptable(kind):
        return "write" in conversions or not pydantic_models.lacks_serializer(kind)
    is_written = "write" in conversions or issubclass(kind, (*LITERALS, *FORMS))
    is_read = "read" in conversions or hasattr(kind, "__get_validators__")
    return kind is os.PathLike or (is_written and is_read)


def _refuse_secret(hint: Any, subject: str) -> None:
    while typing.get_origin(hint) in (typing.Annotated, typing.Required, typing.Final):
        hint = typing.get_args(hint)[0]
    kind = typing.get_origin(hint) or hint
    if isinstance(kind, type) and is_secret_class(kind):
        raise SecretRequired(
            f"{subject} is a secret, which is never stored, so a duplicate cannot get it (make it optional)"
        )


def _full_name(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def _is_typed_dict(kind: type) -> bool:
    return hasattr(kind, "__required_keys__")


def _mentions_self(hint: Any) -> bool:
    return hint is typing.Self or any(map(_mentions_self, typing.get_args(hint)))


def _aliased_type(hint: Any) -> Any:
    """Return the type behind a `NewType` or type alias, or None for any other `hint`. Return the `NameError` if it is undefined."""
    try:
        return getattr(hint, "__supertype__", None) or getattr(hint, "__value__", None)
    except NameError as error:
        return error


def _bounds_of(variable: Any) -> list[Any]:
    try:
        return [
            variable.__bound__,
            *variable.__constraints__,
            getattr(variable, "__default__", None),
        ]
    except NameError:  # the bound is deferred, and names an import that only type checkers see
        return []


def _field_hints(kind: Any, scope: dict[str, Any]) -> list[tuple[str, Any]]:
    """Return the annotations of a record's fields. If a field is declared again in a subclass, that annotation comes first."""
    if pydantic_models.is_model(kind):
        return list(pydantic_models.resolve_fields(kind).items())
    names = record_field_names(kind) or ()
    hints = [(name, hint) for name, hint in evaluate_field_hints(kind, scope) if name in names]
    return hints + [
        (each.name, evaluate_class_hint(each.type, kind, scope))
        for each in getattr(kind, "__attrs_attrs__", ())
        if each.type is not None and each.name not in dict(hints)
    ]


def exclusions_of(kind: type, scope: dict[str, Any]) -> Exclusions | None:
    """Return the fields that the dataclass or model `kind` excludes from serialization, or None if there are none."""
    is_record = not issubclass(kind, Enum) and record_field_names(kind) is not None
    return _find_exclusions(kind, _field_hints(kind, scope)) if is_record else None


def _find_exclusions(kind: Any, hints: list[tuple[str, Any]]) -> Exclusions | None:
    """Return the fields of `kind` that have a pydantic-style exclusion, or None. `kind` need not be a pydantic class."""
    candidates = list(pydantic_models.declared_fields(kind).items())
    for name, hint in dict(reversed(hints)).items():
        candidates += [(name, each) for each in _metadata_of(hint)]
    always = set()
    if dataclasses.is_dataclass(kind):
        candidates += [(each.name, each.default) for each in dataclasses.fields(kind)]
        always = {it.name for it in dataclasses.fields(kind) if it.metadata.get("exclude") is True}
    infos = [(name, each) for name, each in candidates if pydantic_models.is_field_info(each)]
    always |= {name for name, info in infos if info.exclude}
    conditions = {name: it.exclude_if for name, it in infos if getattr(it, "exclude_if", None)}
    has_own_serializer = pydantic_models.has_own_serializer(kind)
    if always or conditions or has_own_serializer:
        return Exclusions(frozenset(always), conditions, has_own_serializer)
    return None


def _metadata_of(hint: Any) -> list[Any]:
    """Return the `Annotated` metadata of a field, also below `NotRequired`, `Optional` and the like."""
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if origin is typing.Annotated:
        return [*arguments[1:], *_metadata_of(arguments[0])]
    is_wrapper = origin in (typing.Union, UnionType) or not isinstance(origin, type)
    return [each for argument in arguments if is_wrapper for each in _metadata_of(argument)]
