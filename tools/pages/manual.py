"""Assemble the Markdown sources of the manual in build/manual, for `make docs`.

The pages under docs/ are written to be read in the repository. For the site, this program appends the generated command and
HTTP references to their pages, and adds the repository files that the pages link to.
"""

from __future__ import annotations

import json
import os
import re
import shutil
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click
import yaml

from holdfast.cli.app import command

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

ROOT: Final = Path(__file__).resolve().parents[2]
DOCS: Final = ROOT / "docs"
OUT: Final = ROOT / "build" / "manual"
OPENAPI: Final = ROOT / "coordinator" / "holdfast_coordinator" / "http" / "openapi.yaml"
RELATIVE_LINK: Final = re.compile(r"(?<=\]\()(?!\w+:)[^)#\s]+")
HELP_COLUMNS: Final = 80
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

Schema = dict[str, Any]


def site_path(source: Path, folder: Path) -> Path:
    """Return where a repository file goes among the site's sources in `folder`."""
    if source.is_relative_to(DOCS):
        path = folder / source.relative_to(DOCS)
    else:
        path = folder / "repository" / source.relative_to(ROOT).as_posix().lstrip(".")
    return path if path.suffix in {".md", ".png", ".svg"} else path.with_name(f"{path.name}.md")


def add_file(source: Path, folder: Path) -> None:
    """Add a page, image or code file to the site, with every file that it links to."""
    target = site_path(source, folder)
    if target.exists():
        return
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.copyfile(source, target)

    def follow_link(link: re.Match[str]) -> str:
        linked = (source.parent / link[0]).resolve()
        if not linked.is_file():
            raise SystemExit(f"{source} links to {link[0]}, which is not a file")
        add_file(linked, folder)
        return os.path.relpath(site_path(linked, folder), target.parent)

    if source.suffix == ".md":
        target.write_text(RELATIVE_LINK.sub(follow_link, source.read_text("utf-8")), "utf-8")
    elif target.suffix == ".md":
        listing = f"````{source.suffix[1:]}\n{source.read_text('utf-8')}````"
        target.write_text(f"# {source.relative_to(ROOT)}\n\n{listing}\n", "utf-8")


def command_reference(
    current: click.Command, name: str, parent: click.Context | None = None
) -> Iterator[str]:
    """Yield the help of a command and of all its subcommands."""
    settings = current.context_settings | {"terminal_width": HELP_COLUMNS}
    context = current.context_class(current, parent, name, **settings)
    yield f"## {context.command_path}"
    yield f"```text\n{context.get_help()}\n```"
    if isinstance(current, click.Group):
        for child_name in current.list_commands(context):
            child = current.get_command(context, child_name)
            if child is not None and not child.hidden:
                yield from command_reference(child, child_name, context)


class HttpReference:
    """A Markdown renderer for the OpenAPI document, so that the site's search covers the API."""

    def __init__(self, document: Schema) -> None:
        self._document = document

    def blocks(self) -> Iterator[str]:
        """Yield the conventions, the calls by tag, and the object schemas."""
        yield "## Conventions"
        yield self._document["info"]["description"]
        for tag in self._document["tags"]:
            yield f"## {tag['name'].capitalize()}"
            yield tag["description"]
            for path, methods in self._document["paths"].items():
                for method, operation in methods.items():
                    if tag["name"] in operation["tags"]:
                        yield f"### `{method.upper()} {path}`"
                        yield from self._operation(operation)
        yield "## Schemas"
        for name, schema in self._document["components"]["schemas"].items():
            if fields := list(self._fields(schema)):
                details = _table(["field", "type", "description"], fields)
            elif "description" in schema:
                details = f"Type: {self._type(schema)}."
            else:
                continue
            yield from (f"### {name}", schema.get("description", ""), details)

    def _resolve(self, item: Schema) -> Schema:
        if "$ref" not in item:
            return item
        *_, section, name = item["$ref"].split("/")
        return {**self._document["components"][section][name], **item}

    def _operation(self, operation: Schema) -> Iterator[str]:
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
        responses = (
            [status, self._body(response), self._resolve(response)["description"]]
            for status, response in operation["responses"].items()
        )
        yield _table(["status", "body", "meaning"], responses)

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
            if schema.keys() & {"properties", "description"}:
                return f"[{name}](#{name.lower()})"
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


def assemble(folder: Path) -> None:
    """Replace the content of `folder` with the sources of the site."""
    shutil.rmtree(folder, ignore_errors=True)
    for page in DOCS.rglob("*.md"):
        add_file(page, folder)
    shutil.copy(Path(__file__).with_name("site.css"), folder)
    generated = {
        "command.md": command_reference(command, "holdfast"),
        "http.md": HttpReference(yaml.safe_load(OPENAPI.read_bytes())).blocks(),
    }
    for name, blocks in generated.items():
        with (folder / "reference" / name).open("a", encoding="utf-8") as file:
            file.writelines(f"\n{block}\n" for block in blocks)


if __name__ == "__main__":
    assemble(OUT)
