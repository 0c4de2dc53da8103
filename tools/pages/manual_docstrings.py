"""A griffe extension that gives the manual the docstrings that `help()` shows.

Griffe reads source files, so it does not see what `share_docstring` and `document_lock_options` add at import.
"""

from __future__ import annotations

import inspect
from typing import Any

import griffe


class ImportedDocstrings(griffe.Extension):
    """Replaces the docstrings of the two clients with those of the imported objects."""

    def on_package(self, *, pkg: griffe.Module, **kwargs: Any) -> None:
        if pkg.name == "holdfast":
            for module in (pkg["client"], *pkg["blocking"].modules.values()):
                _import_docstrings(module)


def _import_docstrings(parent: griffe.Object) -> None:
    for member in parent.members.values():
        if isinstance(member, griffe.Alias) or member.docstring is None:
            continue
        if member.is_class or member.is_function or "property" in member.labels:
            member.docstring.value = inspect.getdoc(griffe.dynamic_import(member.path)) or ""
        if member.is_class:
            _import_docstrings(member)
