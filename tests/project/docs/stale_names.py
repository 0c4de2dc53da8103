"""Find the names and paths that documentation mentions and the repository does not have.

Documentation is the Markdown pages, and the docstrings and comments of the source roots. Code is all other text. A name exists
if it is a word of the code, or of a code block of the same page. The search is textual, so it imports nothing.
"""

from __future__ import annotations

import ast
import os
import re
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterator

SOURCE_ROOTS: Final = ("client", "coordinator", "jepsen_like")
FOLDERS: Final = (*SOURCE_ROOTS, "bench", "deploy", "docs", "examples", "tests", "tools", ".ci")
GENERATED: Final = frozenset({"__pycache__", "build", "dist", "node_modules"})

STRING_OR_COMMENT: Final = re.compile(
    r'(?P<prose>#[^\n]*|^ *r?""".*?""")|""".*?"""'
    r"|'{3}.*?'{3}"
    r'|"(?:[^"\\\n]|\\.)*"'
    r"|'(?:[^'\\\n]|\\.)*'",
    re.MULTILINE | re.DOTALL,
)
"""A Python string or comment. `prose` is a comment, or a triple-quoted string that begins a line."""

CODE_BLOCK: Final = re.compile(r"^ *```.*?^ *```$", re.MULTILINE | re.DOTALL)
BACKTICKED: Final = re.compile(r"`([^`\n]+)`")
WORD: Final = re.compile(r"\w+")
IDENTIFIER: Final = re.compile(
    r"(?<!-k )\b(?!\w*__)(?:[A-Z]\w*[a-z]\w*|\w*_\w*[a-zA-Z0-9])\b(?![*{<])"
)
"""A capitalized name or one with an underscore, but no mangled name, prefix such as `holdfast_*`, or fragment after `-k`."""

PATH: Final = re.compile(
    r"(?<![\w./-])(?<!python )"
    rf"(?:(?:{'|'.join(map(re.escape, FOLDERS))})/[\w./-]*(?:/|\.[a-z]+)|\w[\w/-]*\.(?:py|md))"
    r"(?![\w*{<-])"
)
"""A path from the repository's root, or the end of one to a module or page. A user's script after `python` is none."""

SECTION: Final = re.compile(r"^(Args|Attributes):\n((?:(?: .*)?\n)*)", re.MULTILINE)
ENTRY: Final = re.compile(r"^ {4}\**(\w+)(?: \(.*?\))?:", re.MULTILINE)


@dataclass(frozen=True, order=True)
class StaleName:
    """A name or path, and the file whose documentation mentions it."""

    file: str
    name: str


def find_stale_names(root: Path, ignored: frozenset[str] = frozenset()) -> list[StaleName]:
    """Search the repository at `root`. The words of the `ignored` files do not count as code."""
    texts = {
        path.relative_to(root).as_posix(): path.read_text(encoding="utf-8", errors="replace")
        for path in list_files(root)
    }
    paths = "".join(f"/{file}\n" for file in texts)
    words = set(WORD.findall(paths))
    documentation = {}
    for file, text in texts.items():
        code, prose = split_code_and_prose(file, text)
        if file.endswith(".md"):
            documentation[file] = (prose, code)
        elif file not in ignored:
            words.update(WORD.findall(code))
            if file.startswith(SOURCE_ROOTS):
                documentation[file] = (prose, "")

    stale = set()
    for file, (prose, examples) in documentation.items():
        quoted = " ".join(BACKTICKED.findall(prose))
        names = set(IDENTIFIER.findall(quoted)) - words - set(WORD.findall(examples))
        names.update(
            path
            for path in PATH.findall(prose)
            if (f"/{path}" if path.endswith("/") else f"/{path}\n") not in paths
        )
        if file.endswith(".py"):
            names.update(find_stale_entries(texts[file]))
        stale.update(StaleName(file, name) for name in names)
    return sorted(stale)


def list_files(root: Path) -> Iterator[Path]:
    """Yield the files at the top of the repository and in its source folders."""
    yield from (path for path in root.iterdir() if path.is_file())
    for top in FOLDERS:
        for folder, subfolders, files in os.walk(root / top):
            subfolders[:] = [
                name
                for name in subfolders
                if name not in GENERATED and not name.startswith(".") and not name.endswith("-info")
            ]
            yield from (Path(folder, name) for name in files)


def split_code_and_prose(file: str, text: str) -> tuple[str, str]:
    """Separate the code of a file from its documentation."""
    if file.endswith(".md"):
        return "\n".join(CODE_BLOCK.findall(text)), CODE_BLOCK.sub("", text)
    if not file.endswith(".py"):
        return text, ""
    prose = []

    def keep_code(match: re.Match[str]) -> str:
        if match["prose"] is None:
            return match[0]
        prose.append(match[0])
        return ""

    return STRING_OR_COMMENT.sub(keep_code, text), "\n".join(prose)


def find_stale_entries(source: str) -> Iterator[str]:
    """Yield the `Args:` entries that are no parameters, and the `Attributes:` entries that the class does not define."""
    if "Args:" not in source and "Attributes:" not in source:
        return
    module = ast.parse(source)
    for node in ast.walk(module):
        if not isinstance(node, (ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)):
            continue
        for section, body in SECTION.findall(f"{ast.get_docstring(node)}\n"):
            defined = list_defined_names(node if isinstance(node, ast.ClassDef) else node.args)
            for name in set(ENTRY.findall(body)) - defined:
                yield f"{node.name}, {section}: {name}"


def list_defined_names(tree: ast.AST) -> set[str]:
    """Collect the parameters, functions, variables and attributes that a syntax tree defines."""
    names = set()
    for node in ast.walk(tree):
        match node:
            case (
                ast.arg(arg=name)
                | ast.FunctionDef(name=name)
                | ast.Name(id=name, ctx=ast.Store())
                | ast.Attribute(attr=name, ctx=ast.Store())
            ):
                names.add(name)
    return names
