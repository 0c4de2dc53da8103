"""Translation of YAML parser errors into the line to correct and a hint.

The parser often fails on a later line than the wrong one, so common mistakes are traced back. Messages never quote the
file, which may contain a secret.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from yaml import Mark, MarkedYAMLError

NO_COLON: Final = "no colon with a space after it; a setting is written as name: value"
_QUOTE: Final = "put this value in quotation marks"
_HYPHEN: Final = "each entry of a list begins with a hyphen and a space"


class _Mistake(NamedTuple):
    message: str
    """A regular expression that matches the start of the parser's error message."""
    is_where_it_began: bool
    """Whether to report the line where the unfinished construct starts instead of where parsing failed."""
    detail: str


_MISTAKES: Final = (
    _Mistake("while scanning a simple key", True, NO_COLON),
    _Mistake("while scanning a quoted scalar", True, "this quotation mark is not closed"),
    _Mistake(
        "while scanning a double-quoted scalar",
        False,
        "a backslash starts an escape in double quotation marks; use single quotation marks",
    ),
    _Mistake(
        "while parsing a flow mapping", True, "a comma or the } that belongs to this { is missing"
    ),
    _Mistake(
        "while parsing a flow sequence", True, "a comma or the ] that belongs to this [ is missing"
    ),
    _Mistake("while parsing a flow node", False, _QUOTE),
    _Mistake(
        r"while scanning for the next token found character '\\t'",
        False,
        "has a tab; write a space",
    ),
    _Mistake("while scanning", False, _QUOTE),
    _Mistake("found undefined alias|could not determine a constructor", False, _QUOTE),
    _Mistake(
        ".*expected .*, but found '<block (mapping|sequence) start>'",
        False,
        "this line is not indented like the lines that it belongs to",
    ),
    _Mistake("while parsing a block collection", False, _HYPHEN),
    _Mistake(".*expected <block end>, but found '[{[]'", False, _HYPHEN),
    _Mistake(
        ".*expected <block end>, but found '<scalar>'", False, f"more follows the value; {_QUOTE}"
    ),
    _Mistake(
        "expected a single document", False, "a second document begins here; only one YAML document is allowed"
    ),
)
"""Common YAML syntax errors and their hints; the first match wins."""


def described(error: MarkedYAMLError, text: str) -> tuple[int | None, str, str]:
    """Return the one-based line, the column and a correction hint for a YAML syntax error."""
    mark = error.problem_mark
    problem = error.problem or "it cannot be read"
    if mark is None:
        return None, "", problem
    if problem.startswith("mapping values are not allowed"):
        return _second_colon(mark, text.splitlines())
    said = f"{error.context or ''} {problem}".strip()
    for mistake in _MISTAKES:
        if re.match(mistake.message, said):
            began = (mistake.is_where_it_began and error.context_mark) or mark
            is_entry = mistake.detail is NO_COLON and text[began.index] in "{["
            return *_place(began), _HYPHEN if is_entry else mistake.detail
    return *_place(mark), problem


def _place(mark: Mark) -> tuple[int, str]:
    return mark.line + 1, f"column {mark.column + 1}"


def _second_colon(mark: Mark, lines: list[str]) -> tuple[int, str, str]:
    """Find the cause of "mapping values are not allowed": an extra colon, a missing colon, or wrong indentation."""
    if re.search(r":\s", lines[mark.line][: mark.column]):
        return *_place(mark), f"a second colon; {_QUOTE}"
    for above in range(mark.line - 1, -1, -1):
        written = lines[above].partition(" #")[0].strip()
        if written and not written.startswith("#"):
            if re.search(r":(\s|$)", written):
                break
            return *_begin(lines, above), NO_COLON
    detail = "this line is indented deeper than the one above, which has a value already"
    return *_begin(lines, mark.line), detail


def _begin(lines: list[str], number: int) -> tuple[int, str]:
    line = lines[number]
    return number + 1, f"column {len(line) - len(line.lstrip()) + 1}"
