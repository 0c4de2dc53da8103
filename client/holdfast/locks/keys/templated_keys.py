"""The keys of a call together with their template, by which metrics and spans are labelled.

Keys are given their template only while the client is instrumented. Otherwise they stay an ordinary tuple.
"""

from __future__ import annotations

from typing import NamedTuple

from holdfast.protocol.key_twins import TwinnedKeys


class TemplateSource(NamedTuple):
    """The key templates of a decorated function, as its author wrote them."""

    function: str
    text: str
    """The templates, separated by commas."""


class TemplatedKeys(tuple[str, ...]):
    """Keys without twins that know their template."""

    def __reduce__(self) -> tuple[type[tuple[str, ...]], tuple[list[str]]]:
        """Pickle the keys as an ordinary tuple, because an exception may take them to another program."""
        return tuple, (list(self),)


def attach_template(keys: tuple[str, ...], source: TemplateSource) -> tuple[str, ...]:
    """Return keys that equal the newly rendered `keys`, and for which `find_template` returns `source`."""
    templated = keys if type(keys) is TwinnedKeys else TemplatedKeys(keys)
    vars(templated)["source"] = source
    return templated


def find_template(keys: tuple[str, ...]) -> TemplateSource | None:
    """Return the template of `keys`, or None if the program has built them itself."""
    return getattr(keys, "source", None)


def select_first_key(keys: tuple[str, ...]) -> tuple[str, ...]:
    """Return the first of `keys` alone, with the template of all."""
    source = find_template(keys)
    return keys[:1] if source is None else attach_template(keys[:1], source)
