"""Assemble the Markdown sources of the manual in build/manual, for `make docs`.

The pages under docs/ are written to be read in the repository. For the site, this program adds the generated command and
HTTP references to their pages, and adds the repository files that the pages link to.

A new page goes into zensical.toml and docs/index.md, in the same order. A new export or method of the clients goes into the page
of its task in docs/reference/python. Keep the lines of code blocks within 100 columns.
"""

from __future__ import annotations

import os
import re
import shutil
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click
import yaml
from manual_http import write_http_reference

from holdfast.cli.app import command

if TYPE_CHECKING:
    from collections.abc import Iterator

ROOT: Final = Path(__file__).resolve().parents[2]
DOCS: Final = ROOT / "docs"
OUT: Final = ROOT / "build" / "manual"
OPENAPI: Final = ROOT / "coordinator" / "holdfast_coordinator" / "http" / "openapi.yaml"
RELATIVE_LINK: Final = re.compile(r"(?<=\]\()(?!\w+:)[^)#\s]+")
HELP_COLUMNS: Final = 80
NOT_SEARCHED: Final = "---\nsearch:\n  exclude: true\n---\n\n"
"""The front matter of the changelog and of source files, whose matches would push the pages that explain a word down the list."""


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
        front_matter = NOT_SEARCHED if source.name == "CHANGELOG.md" else ""
        text = RELATIVE_LINK.sub(follow_link, source.read_text("utf-8"))
        target.write_text(front_matter + text, "utf-8")
    elif target.suffix == ".md":
        listing = f"````{source.suffix[1:]}\n{source.read_text('utf-8')}````"
        target.write_text(f"{NOT_SEARCHED}# {source.relative_to(ROOT)}\n\n{listing}\n", "utf-8")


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


def assemble(folder: Path) -> None:
    """Replace the content of `folder` with the sources of the site."""
    shutil.rmtree(folder, ignore_errors=True)
    for page in DOCS.rglob("*.md"):
        add_file(page, folder)
    for name in ("site.css", "site.js"):
        shutil.copy(Path(__file__).with_name(name), folder)
    with (folder / "guide" / "command.md").open("a", encoding="utf-8") as file:
        file.writelines(f"\n{block}\n" for block in command_reference(command, "holdfast"))
    write_http_reference(yaml.load(OPENAPI.read_bytes(), yaml.CSafeLoader), folder / "reference")


if __name__ == "__main__":
    assemble(OUT)
