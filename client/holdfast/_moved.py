"""Aliases that keep the import paths of earlier releases working, such as `holdfast.sync`.

A module is listed if it defined a public name, or a class in the pickle of a handler, and has moved.
Both paths give the same module object.
"""

from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Sequence
    from types import ModuleType

MOVED: Final = {
    "holdfast.clock": "holdfast.runtime.clock",
    "holdfast.closed": "holdfast.results.closed",
    "holdfast.credentials": "holdfast.connection.credentials",
    "holdfast.decorator": "holdfast.locking.decorator",
    "holdfast.explanation": "holdfast.results.explanation",
    "holdfast.held": "holdfast",
    "holdfast.once.transaction_locks": "holdfast.transactions.locks",
    "holdfast.once.transactions": "holdfast.transactions.frameworks",
    "holdfast.records": "holdfast.results.records",
    "holdfast.reports": "holdfast.results.reports",
    "holdfast.sync": "holdfast.blocking",
    "holdfast.sync_services": "holdfast.blocking",
    "holdfast.terms": "holdfast.options",
    "holdfast.transport": "holdfast.connection.http",
    "holdfast.views": "holdfast.results.locks",
}
"""The current module path for each old import path."""


class _AliasFinder:
    """An import finder for old module paths. It is consulted last, so other imports cost nothing extra."""

    @staticmethod
    def find_spec(
        name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        return ModuleSpec(name, _AliasLoader()) if name in MOVED else None  # type: ignore[arg-type]


class _AliasLoader:
    @staticmethod
    def create_module(spec: ModuleSpec) -> None:
        """Let Python create a default module, which `exec_module` then replaces."""

    @staticmethod
    def exec_module(module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(MOVED[module.__name__])


def install_alias_finder() -> None:
    """Register the import hook that resolves the old module paths."""
    sys.meta_path.append(_AliasFinder)
