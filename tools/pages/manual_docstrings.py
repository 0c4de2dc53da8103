"""Griffe extensions that give the manual the docstrings and the defaults that `help()` shows.

Griffe reads source files. So it does not see what `share_docstring` and `document_lock_options` add at import, and it knows
only the name of a constant, not its value.
"""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any, Final

import griffe

if TYPE_CHECKING:
    from collections.abc import Iterator

LITERAL_TYPES: Final = (bool, int, float, str, bytes, tuple, type(None))
"""The types of the constants that are shown by value. Others, such as sentinels and members of an enum, keep their names."""


class ImportedDocstrings(griffe.Extension):
    """Replaces the docstrings of the two clients with those of the imported objects."""

    def on_package(self, *, pkg: griffe.Module, **kwargs: Any) -> None:
        if pkg.name != "holdfast":
            return
        for module in (pkg["api.asynchronous"], *pkg["api.blocking"].modules.values()):
            for member in _walk(module):
                is_callable = member.is_class or member.is_function or "property" in member.labels
                if is_callable and member.docstring is not None:
                    member.docstring.value = _import_docstring(member.path)
        _refer_to_blocking_twins(
            pkg["api.asynchronous.AsyncClient"], pkg["api.blocking.client.Client"]
        )


class ValuesOfDefaults(griffe.Extension):
    """Replaces each named constant that is the default of a parameter or of a field with its value."""

    def on_package(self, *, pkg: griffe.Module, **kwargs: Any) -> None:
        for member in _walk(pkg):
            if isinstance(member, griffe.Function):
                for function in (member, *(member.overloads or ())):
                    for parameter in function.parameters:
                        parameter.default = _spell_value(parameter.default)
            elif isinstance(member, griffe.Attribute):
                member.value = _spell_value(member.value)


def _walk(parent: griffe.Object) -> Iterator[griffe.Object]:
    """Yield everything that is defined in `parent`, at any depth."""
    for member in parent.members.values():
        if not isinstance(member, griffe.Alias):
            yield member
            yield from _walk(member)


def _import_docstring(path: str) -> str:
    return inspect.getdoc(griffe.dynamic_import(path)) or ""


def _refer_to_blocking_twins(asynchronous: griffe.Class, blocking: griffe.Class) -> None:
    """Replace each docstring that only repeats that of the blocking client with a link, because both stand on one page."""
    for name, method in asynchronous.all_members.items():
        if name.startswith("_") or name not in blocking.all_members or method.docstring is None:
            continue
        if method.docstring.value == _import_docstring(f"{blocking.path}.{name}"):
            method.docstring.value = f"See [the blocking `{name}`][holdfast.Client.{name}]."


def _spell_value(expression: str | griffe.Expr | None) -> str | griffe.Expr | None:
    """Return the value of a named constant as Python source, and any other expression unchanged."""
    is_name = isinstance(expression, griffe.ExprName | griffe.ExprAttribute)
    if not is_name or not expression.canonical_name.isupper():
        return expression
    value = griffe.dynamic_import(expression.canonical_path)
    if type(value) not in LITERAL_TYPES:
        return expression
    return f"{value:_}" if type(value) in (int, float) else repr(value)
