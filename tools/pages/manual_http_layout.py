"""The place of each call and schema of openapi.yaml on the pages in docs/reference/http/.

A page asks for its content with directives, each on a line of its own:

    ::: POST /v1/locks/acquire    this call
    ::: tag locks                 the calls with this tag that no directive names
    ::: schema Problem            this schema
    ::: shared schemas            the schemas that several pages use, and that no directive names
    ::: general errors            the table of the responses that mean the same for every call

A schema that only one page uses follows the first call or schema there that refers to it.

The tags alone do not decide the pages. Generated clients name their classes after the tags, so a large tag cannot be split.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Iterator

DIRECTIVE: Final = re.compile(r"^::: (.+)$", re.MULTILINE)
REFERENCE: Final = re.compile(r'"#/components/(\w+)/([^"]+)"')
SHARED: Final = "shared schemas"

Schema = dict[str, Any]


def has_section(schema: Schema) -> bool:
    """Return whether a schema has a section of its own. Any other schema is spelled out where it is used."""
    has_fields = "properties" in schema or "properties" in schema.get("items", {})
    return has_fields or "description" in schema


class Layout:
    """The assignment of every call and schema to exactly one directive.

    Attributes:
        calls: The operations by their names, such as `GET /healthz`.
        sections: For each directive, the names of its calls and schemas in order.
        page_of_schema: For each schema with a section, the file name of its page.
    """

    def __init__(self, document: Schema, pages: dict[str, str]) -> None:
        """Lay out `document` on `pages`, which maps file names to Markdown.

        Raises:
            SystemExit: A directive names nothing, or a call or schema would not stand exactly once.
        """
        self._components = document["components"]
        self._schemas = [
            name for name, schema in self._components["schemas"].items() if has_section(schema)
        ]
        self.calls: dict[str, Schema] = {
            f"{method.upper()} {path}": operation
            for path, methods in document["paths"].items()
            for method, operation in methods.items()
        }
        directives = [
            (directive, page)
            for page, text in pages.items()
            for directive in DIRECTIVE.findall(text)
        ]
        self._page_of_directive = dict(directives)
        self.sections = self._lay_out()
        self._require_each_once(
            [name for directive, _ in directives for name in self.sections[directive]]
        )
        self.page_of_schema = {
            name: page
            for directive, page in directives
            for name in self.sections[directive]
            if name in self._schemas
        }

    def _lay_out(self) -> dict[str, list[str]]:
        selected = {directive: self._select(directive) for directive in self._page_of_directive}
        pages_using: dict[str, set[str]] = {}
        for directive, names in selected.items():
            for name in self._with_schemas(names, set()):
                pages_using.setdefault(name, set()).add(self._page_of_directive[directive])
        shared = [name for name in self._schemas if len(pages_using.get(name, ())) > 1]
        placed = set(shared)
        sections = {
            directive: list(self._with_schemas(names, placed))
            for directive, names in selected.items()
        }
        return sections | {SHARED: sorted(shared)}

    def _select(self, directive: str) -> list[str]:
        """Return the calls or the schema that a directive asks for by name or by tag."""
        kind, _, name = directive.partition(" ")
        if directive in self.calls:
            return [directive]
        if directive in {SHARED, "general errors"}:
            return []
        if kind == "schema" and name in self._schemas:
            return [name]
        tagged = [call for call, operation in self.calls.items() if name in operation["tags"]]
        if kind == "tag" and tagged:
            return [call for call in tagged if call not in self._page_of_directive]
        page = self._page_of_directive[directive]
        raise SystemExit(f"docs/reference/http/{page}: '::: {directive}' is not in openapi.yaml")

    def _with_schemas(self, names: list[str], placed: set[str]) -> Iterator[str]:
        """Yield each name, followed by the schemas that it leads to and that have no place yet. Add those to `placed`."""
        for name in names:
            yield name
            for used in self._used_by(self.calls.get(name) or self._components["schemas"][name]):
                if used not in placed and f"schema {used}" not in self._page_of_directive:
                    placed.add(used)
                    yield from self._with_schemas([used], placed)

    def _used_by(self, item: Schema) -> Iterator[str]:
        """Yield the schemas with a section that `item` refers to, directly or through components without one."""
        for kind, name in REFERENCE.findall(json.dumps(item)):
            if kind == "schemas" and name in self._schemas:
                yield name
            else:
                yield from self._used_by(self._components[kind][name])

    def _require_each_once(self, names: list[str]) -> None:
        counts = Counter(names)
        faults = [
            f"{name} stands {counts[name]} times"
            for name in (*self.calls, *self._schemas)
            if counts[name] != 1
        ]
        if faults:
            raise SystemExit(
                f"in the HTTP reference, {', '.join(faults)}; name each on one page in "
                "docs/reference/http/, as '::: METHOD PATH' or '::: schema NAME'"
            )
