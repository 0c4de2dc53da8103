"""Translation of YAML parser errors into the line to correct and a hint.

The parser often fails on a later line than the wrong one, so common mistakes are traced back. Messages never quote the
file, which may contain a secret.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple

from holdfast.runtime.text.placeholders import TEMPLATE

if TYPE_CHECKING:
    from yaml import Mark, MarkedYAMLError

_MISSING_COLON_HINT: Final = "no colon with a space after it; a setting is written as name: value"
_QUOTE_HINT: Final = "put this value in quotation marks"
_PLACEHOLDER_HINT: Final = "this placeholder was not replaced; variables and templates are not expanded, so write the value itself"
_HYPHEN_HINT: Final = "each entry of a list begins with a hyphen and a space"

_TEMPLATE_CHARS_MAX: Final = 500
"""How far from an error a placeholder is looked for. The search takes quadratic time."""


class _SyntaxErrorHint(NamedTuple):
    pattern: str
    """A regular expression that matches the start of the parser's error message."""
    reports_start_line: bool
    """Whether to report the line where the unfinished construct starts instead of where parsing failed."""
    detail: str


_SYNTAX_ERROR_HINTS: Final = (
    _SyntaxErrorHint("while scanning a simple key", True, _MISSING_COLON_HINT),
    _SyntaxErrorHint("while scanning a quoted scalar", True, "this quotation mark is not closed"),
    _SyntaxErrorHint(
        "while scanning a double-quoted scalar",
        False,
        "a backslash starts an escape in double quotation marks; use single quotation marks",
    ),
    _SyntaxErrorHint(
        "while parsing a flow mapping", True, "a comma or the } that belongs to this { is missing"
    ),
    _SyntaxErrorHint(
        "while parsing a flow sequence", True, "a comma or the ] that belongs to this [ is missing"
    ),
    _SyntaxErrorHint("while parsing a flow node", False, _QUOTE_HINT),
    _SyntaxErrorHint(
        r"while scanning for the next token found character '\\t'",
        False,
        "has a tab; write a space",
    ),
    _SyntaxErrorHint("while scanning", False, _QUOTE_HINT),
    _SyntaxErrorHint("found undefined alias|could not determine a constructor", False, _QUOTE_HINT),
    _SyntaxErrorHint(
        ".*expected .*, but found '<block (mapping|sequence) start>'",
        False,
        "this line is not indented like the lines that it belongs to",
    ),
    _SyntaxErrorHint("while parsing a block collection", False, _HYPHEN_HINT),
    _SyntaxErrorHint(".*expected <block end>, but found '[{[]'", False, _HYPHEN_HINT),
    _SyntaxErrorHint(
        ".*expected <block end>, but found '<scalar>'",
        False,
        f"more follows the value; {_QUOTE_HINT}",
    ),
    _SyntaxErrorHint(
        "expected a single document",
        False,
        "a second document begins here; only one YAML document is allowed",
    ),
)
"""Common YAML syntax errors and their hints; the first match wins."""


def describe_yaml_error(error: MarkedYAMLError, text: str) -> tuple[int | None, str, str]:
    """Return the one-based line, the column and a correction hint for a YAML syntax error."""
    mark = error.problem_mark
    problem = error.problem or "it cannot be read"
    if mark is None:
        return None, "", problem
    line = "".join(text.splitlines()[mark.line : mark.line + 1])
    if _is_in_template(line, mark.column):
        return *_line_and_column(mark), _PLACEHOLDER_HINT
    if problem.startswith("mapping values are not allowed"):
        return _explain_unexpected_colon(mark, text.splitlines())
    message = f"{error.context or ''} {problem}".strip()
    for mistake in _SYNTAX_ERROR_HINTS:
        if re.match(mistake.pattern, message):
            began = (mistake.reports_start_line and error.context_mark) or mark
            is_entry = mistake.detail is _MISSING_COLON_HINT and text[began.index] in "{["
            return *_line_and_column(began), _HYPHEN_HINT if is_entry else mistake.detail
    return *_line_and_column(mark), problem


def _is_in_template(line: str, column: int) -> bool:
    near = TEMPLATE.finditer(line, column - _TEMPLATE_CHARS_MAX, column + _TEMPLATE_CHARS_MAX)
    return any(found.start() <= column < found.end() for found in near)


def _line_and_column(mark: Mark) -> tuple[int, str]:
    return mark.line + 1, f"column {mark.column + 1}"


def _explain_unexpected_colon(mark: Mark, lines: list[str]) -> tuple[int, str, str]:
    """Find the cause of "mapping values are not allowed": an extra colon, a missing colon, or wrong indentation."""
    if re.search(r":\s", lines[mark.line][: mark.column]):
        return *_line_and_column(mark), f"a second colon; {_QUOTE_HINT}"
    for above in range(mark.line - 1, -1, -1):
        content = lines[above].partition(" #")[0].strip()
        if content and not content.startswith("#"):
            if re.search(r":(\s|$)", content):
                break
            return *_first_nonblank_position(lines, above), _MISSING_COLON_HINT
    detail = "this line is indented deeper than the one above, which has a value already"
    return *_first_nonblank_position(lines, mark.line), detail


def _first_nonblank_position(lines: list[str], number: int) -> tuple[int, str]:
    line = lines[number]
    return number + 1, f"column {len(line) - len(line.lstrip()) + 1}"
