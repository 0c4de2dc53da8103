"""The Markdown of the HTTP reference, rendered from openapi.yaml so that the site's search covers the API.

`manual_http_layout.py` decides on which page each call and schema stands.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final

from manual_http_layout import DIRECTIVE, Layout, Schema, has_section

if TYPE_CHECKING:
    import re
    from collections.abc import Iterable, Iterator
    from pathlib import Path

BOUNDS: Final = {
    "minimum": "min",
    "maximum": "max",
    "minLength": "min length",
    "maxLength": "max length",
    "maxItems": "max items",
    "default": "default",
}
JSON_INTEGER_MAX: Final = 2**53 - 1
"""The upper bound of every integer in the API. The reference omits it from the descriptions of fields."""

GENERAL_ERRORS: Final = {
    "BadRequest": "400",
    "Unauthenticated": "401",
    "Forbidden": "403",
    "TooLarge": "413",
    "UnsupportedMediaType": "415",
    "LimitReached": "429",
    "Internal": "500",
    "Unavailable": "503",
    "UnknownOutcome": "504",
}
"""The responses that mean the same for every call, with their statuses. One table explains them, and each call links to it."""
GENERAL_ERRORS_LINK: Final = "errors.md#general-errors"


def write_http_reference(document: Schema, reference: Path) -> None:
    """Add the conventions to `http.md` in the folder `reference`, and replace the directives of the pages in `http/`."""
    with (reference / "http.md").open("a", encoding="utf-8") as overview:
        overview.write(f"\n## Conventions\n\n{document['info']['description']}")
    pages = {path.name: path.read_text("utf-8") for path in sorted(reference.glob("http/*.md"))}
    renderer = HttpRenderer(document, Layout(document, pages))
    for name, text in pages.items():
        (reference / "http" / name).write_text(DIRECTIVE.sub(renderer.expand, text), "utf-8")


class HttpRenderer:
    """A renderer of the calls and schemas of an OpenAPI document."""

    def __init__(self, document: Schema, layout: Layout) -> None:
        self._document = document
        self._layout = layout

    def expand(self, directive: re.Match[str]) -> str:
        """Return the Markdown that replaces a directive."""
        if directive[1] == "general errors":
            return self._general_errors()
        blocks: list[str] = []
        for name in self._layout.sections[directive[1]]:
            blocks += self._call(name) if name in self._layout.calls else self._schema(name)
        return "\n\n".join(filter(None, blocks))

    def _general_errors(self) -> str:
        responses = self._document["components"]["responses"]
        rows = ([status, responses[name]["description"]] for name, status in GENERAL_ERRORS.items())
        return _table(["status", "meaning"], rows)

    def _schema(self, name: str) -> Iterator[str]:
        schema = self._document["components"]["schemas"][name]
        yield f"### Schema `{name}`"
        yield schema.get("description", "")
        if fields := list(self._fields(schema)):
            yield _table(["field", "type", "description"], fields)
        else:
            yield f"Type: {self._type(schema)}."

    def _call(self, name: str) -> Iterator[str]:
        operation = self._layout.calls[name]
        yield f"## `{name}`"
        yield operation["summary"]
        yield operation.get("description", "")
        parameters = [
            [
                f"`{each['name']}` ({each['in']}{', required' if each.get('required') else ''})",
                self._type(each["schema"]),
                each.get("description", ""),
            ]
            for each in map(self._resolve, operation.get("parameters", []))
        ]
        if parameters:
            yield _table(["parameter", "type", "description"], parameters)
        if "requestBody" in operation:
            yield f"Request body: {self._body(operation['requestBody'])}."
        yield from self._responses(operation["responses"])

    def _responses(self, responses: dict[str, Schema]) -> Iterator[str]:
        general = [status for status, each in responses.items() if _is_general_error(status, each)]
        rows = (
            [status, self._body(response), self._resolve(response)["description"]]
            for status, response in responses.items()
            if status not in general
        )
        yield _table(["status", "body", "meaning"], rows)
        if general:
            yield f"[General errors]({GENERAL_ERRORS_LINK}): {', '.join(general)}."

    def _resolve(self, item: Schema) -> Schema:
        if "$ref" not in item:
            return item
        *_, section, name = item["$ref"].split("/")
        return {**self._document["components"][section][name], **item}

    def _body(self, message: Schema) -> str:
        content = self._resolve(message).get("content", {})
        return next((self._type(media["schema"]) for media in content.values()), "")

    def _fields(self, schema: Schema, prefix: str = "") -> Iterator[list[str]]:
        if "items" in schema:
            yield from self._fields(schema["items"], f"{prefix}[]")
        for name, field in schema.get("properties", {}).items():
            path = f"{prefix}.{name}" if prefix else name
            required = " (required)" if name in schema.get("required", []) else ""
            yield [f"`{path}`{required}", self._type(field), field.get("description", "")]
            yield from self._fields(field, path)

    def _type(self, schema: Schema) -> str:
        if "$ref" in schema:
            name = schema["$ref"].rpartition("/")[2]
            schema = self._document["components"]["schemas"][name]
            if has_section(schema):
                return f"[{name}]({self._layout.page_of_schema[name]}#schema-{name.lower()})"
        if "type" not in schema:
            return " or ".join(map(self._type, schema.get("oneOf") or schema["anyOf"]))
        if values := schema.get("enum") or schema.get("x-extensible-enum"):
            text = ", ".join(f"`{json.dumps(value)}`" for value in values)
        elif "items" in schema:
            text = f"array of {self._type(schema['items'])}"
        elif isinstance(schema.get("additionalProperties"), dict):
            text = f"map of {self._type(schema['additionalProperties'])}"
        else:
            types = schema["type"]
            text = types if isinstance(types, str) else " or ".join(types)
        bounds = [
            f"{label} {schema[keyword]}"
            for keyword, label in BOUNDS.items()
            if schema.get(keyword) not in (None, JSON_INTEGER_MAX)
        ]
        return f"{text} ({', '.join(bounds)})" if bounds else text


def _table(header: list[str], rows: Iterable[list[str]]) -> str:
    lines = (" | ".join(row) for row in [header, ["---"] * len(header), *rows])
    return "\n".join(
        "| " + line.replace("\n* ", "<br>").replace("\n", " ") + " |" for line in lines
    )


def _is_general_error(status: str, response: Schema) -> bool:
    """Return whether the table of general errors says all that a call says about this response."""
    if response.keys() != {"$ref"}:
        return False
    return GENERAL_ERRORS.get(response["$ref"].rpartition("/")[2]) == status
