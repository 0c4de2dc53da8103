"""Shared docstrings: the blocking API takes its documentation from the asynchronous one.

A blocking function keeps its own first line, for editors to show. `tools/pages/manual_docstrings.py` adds the rest to the manual.
"""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable


ASYNC_ONLY_PREFIX: Final = "With asyncio,"
"""The start of a paragraph that a blocking twin leaves out."""

_SECTION_TITLES: Final = ("Attributes:", "Args:", "Returns:", "Yields:", "Raises:")


def share_docstring[T](original: object) -> Callable[[T], T]:
    """Return a decorator that completes the docstring of a blocking function or class from its asynchronous `original`.

    The decorated object keeps its first line. Its other paragraphs and section entries are placed after the text of `original`.
    """

    def decorate(twin: T) -> T:
        if twin.__doc__ and original.__doc__:  # `python -OO` removes them
            summary, *own = split_paragraphs(twin.__doc__)
            shared = split_paragraphs(original.__doc__)[1:]
            shared = [each for each in shared if not each.startswith(ASYNC_ONLY_PREFIX)]
            twin.__doc__ = join_paragraphs([summary, *shared, *own])
        return twin

    return decorate


def split_paragraphs(docstring: str) -> list[str]:
    """Split a docstring into unindented paragraphs. A section such as `Args:` is one paragraph."""
    return inspect.cleandoc(docstring).split("\n\n")


def join_paragraphs(paragraphs: list[str]) -> str:
    """Join `paragraphs` into a docstring: prose first, then sections such as `Args:`, merged by title. Duplicates are dropped."""
    prose: list[str] = []
    sections: dict[str, list[str]] = {title: [] for title in _SECTION_TITLES}
    for paragraph in dict.fromkeys(paragraphs):
        title, _, entries = paragraph.partition("\n")
        if title in sections:
            sections[title].append(entries)
        else:
            prose.append(paragraph)
    merged = ["\n".join([title, *entries]) for title, entries in sections.items() if entries]
    return "\n\n".join([*prose, *merged])
