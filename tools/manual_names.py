"""Finds the Python names that the manual shows to users, which are the names that a release promises to keep."""

from __future__ import annotations

import inspect
import pkgutil
import re
from typing import TYPE_CHECKING, Final, ParamSpec, TypeVar

if TYPE_CHECKING:
    from pathlib import Path
    from types import ModuleType

PACKAGE: Final = r"holdfast(?:_ledger|_coordinator)?"
ENTRY: Final = re.compile(rf"^::: ({PACKAGE}\S*)", re.MULTILINE)
ENTRY_WITHOUT_MEMBERS: Final = re.compile(
    rf"{ENTRY.pattern}\n(?: .*\n)*? +members: false", re.MULTILINE
)


def read_manual(root: Path) -> str:
    """Return the README and the users' pages of the repository at `root`, as one text."""
    files = [root / "README.md", *root.glob("docs/**/*.md"), *root.glob("docs/**/*.py")]
    pages = [each for each in files if not each.is_relative_to(root / "docs" / "internals")]
    return "\n".join(page.read_text() for page in pages)


def find_names(manual: str) -> set[str]:
    """Return the dotted names in the `:::` entries, imports and text of `manual`, but not files such as `holdfast.env`.

    The entry of a module stands for all its public names.
    """
    names = set(ENTRY.findall(manual))
    for entry in ENTRY.findall(manual):
        if inspect.ismodule(module := pkgutil.resolve_name(entry)):
            names |= {f"{entry}.{name}" for name in _list_public_names(module)}
    imports = re.findall(rf"from ({PACKAGE}[\w.]*) import (\([^)]*\)|[\w, ]+)", manual)
    for module_name, imported in imports:
        names |= {f"{module_name}.{name}" for name in re.findall(r"(\w+)(?: as \w+)?", imported)}
    return names | set(filter(exists, set(re.findall(rf"\b{PACKAGE}(?:\.\w+)+", manual))))


def find_opaque_classes(manual: str) -> set[str]:
    """Return the classes whose entry shows no members. Programs do not construct them, and use only members with an entry."""
    return set(ENTRY_WITHOUT_MEMBERS.findall(manual))


def exists(name: str) -> bool:
    """Return whether a dotted name leads to a module or an object of the installed version."""
    try:
        pkgutil.resolve_name(name)
    except AttributeError, ImportError, ValueError:
        return False
    return True


def _list_public_names(module: ModuleType) -> list[str]:
    """Return the `__all__` of a module, or else the public names that it defines."""
    listed = getattr(module, "__all__", None)
    if listed is not None:
        return list(listed)
    constants = inspect.get_annotations(module)
    return [
        name
        for name, value in vars(module).items()
        if not name.startswith("_")
        and (name in constants or getattr(value, "__module__", None) == module.__name__)
        and not isinstance(value, (TypeVar, ParamSpec))
    ]
