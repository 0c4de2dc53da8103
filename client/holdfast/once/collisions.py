"""Detects key collisions, where two different `once` calls render the same key and one would get the other's result."""

from __future__ import annotations

import contextlib
import itertools
import sys
import weakref
from collections import OrderedDict
from typing import TYPE_CHECKING, Any, Final

from holdfast.runtime.functions import function_name, innermost_function
from holdfast.runtime.logs import log

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.locks.keys.key_templates import KeyTemplates


TEMPLATES_MAX: Final = 4096
"""The most key templates that are remembered for each client. A program may decorate a new function for each request."""

KEYS_MAX: Final = 10_000
"""The most ambiguous keys that are remembered for each function. They take about 2 MiB."""


type _Templates = OrderedDict[tuple[str, ...], tuple[object, str]]
"""The place and the name of the function that uses each key template, by the template's literal texts."""

_templates: Final[weakref.WeakKeyDictionary[object, _Templates]] = weakref.WeakKeyDictionary()


def share_templates(owner: object, client: object) -> None:
    """Make `client` and `owner` (such as a Celery app) share one key template registry, to detect duplicates across both."""
    _templates[client] = _templates.setdefault(owner, OrderedDict())


def register_template(
    owner: object, function: Callable[..., object], templates: KeyTemplates
) -> None:
    """Register a function's key template with a client or app, or raise `ValueError` if another function has an equivalent one."""
    known = _templates.setdefault(owner, OrderedDict())
    inner = innermost_function(function)
    name, code = function_name(inner), getattr(inner, "__code__", None)
    # The place of the definition, which a second decoration or a reload keeps. Each cell of a notebook has its own file name.
    file = getattr(sys.modules.get(getattr(inner, "__module__", "")), "__file__", None)
    place = (name, file, code and "<lambda>" in name and code.co_firstlineno)
    texts = templates.literal_texts
    first_place, first_name = remember(known, texts, (place, name), TEMPLATES_MAX)
    if first_place != place:
        raise ValueError(
            f"{first_name} and {name} have the same key template {'{...}'.join(texts)!r}, so a call of one would return the "
            "stored result of the other. If they do different work, give the newer one a template of its own; "
            "otherwise decorate one function, and call it from both places"
        )


class AmbiguousKeys:
    """A detector of different arguments that render the same key, as ("a-b", "c") and ("a", "b-c") do with `{x}-{y}`."""

    def __init__(self, name: str, templates: KeyTemplates) -> None:
        self._name = name
        self._templates = templates
        between = templates.literal_texts[1:-1]
        self._separators = frozenset("".join(between))
        self._has_adjacent = "" in between
        self._lengths: OrderedDict[int, tuple[int, ...]] = OrderedDict()
        self.is_watching: bool = bool(between)
        """Whether the template has several placeholders, and no warning was logged yet."""

    def warn_of_collision(self, key: str, arguments: dict[str, Any]) -> None:
        """Remember a call's `key`, and log a warning if an earlier call produced the same key from different arguments."""
        values = self._templates.render_values(arguments)
        if not self._has_adjacent and self._separators.isdisjoint("".join(values)):
            return
        lengths = tuple(map(len, values))
        if (earlier := remember(self._lengths, hash(key), lengths, KEYS_MAX)) != lengths:
            self.is_watching = False
            self._lengths.clear()
            log.warning(
                "%s renders the same key %r from %r and from %r, so one call counts as a duplicate of the other; "
                "separate the placeholders by a character that no value contains",
                self._name,
                key,
                self._split(key, earlier),
                tuple(values),
            )

    def _split(self, key: str, lengths: tuple[int, ...]) -> tuple[str, ...]:
        steps = map(sum, zip(map(len, self._templates.literal_texts), lengths, strict=False))
        ends = itertools.accumulate(steps)
        return tuple(key[end - length : end] for end, length in zip(ends, lengths, strict=True))


def remember[K, V](entries: OrderedDict[K, V], name: K, value: V, count_max: int) -> V:
    """Return `entries.setdefault(name, value)`, and evict the oldest entry if there are more than `count_max`."""
    first = entries.setdefault(name, value)
    if len(entries) > count_max:
        with contextlib.suppress(KeyError):  # another thread has emptied it
            entries.popitem(last=False)
    return first
