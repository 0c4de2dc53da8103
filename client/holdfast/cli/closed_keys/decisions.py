"""Parses and validates the file of operator decisions for `holdfast resolve --from`, without contacting the store."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

import msgspec

from holdfast import wire
from holdfast.cli.closed_keys import closed_csv, converted_cells, spreadsheet
from holdfast.cli.errors import explain_missing_extras
from holdfast.runtime.text.escaping import shorten
from holdfast.runtime.text.spelling import SPACES, normalize_text, strip_invisible
from holdfast.table.rules.validation import check_key

DONE: Final = "done"
DECLINED: Final = "declined"
REOPEN: Final = "reopen"
REOPEN_NEW_KEY: Final = "reopen-new-key"

EXACT_DIGITS_MAX: Final = 15
"""The digits of a number that a spreadsheet keeps. It replaces the rest with zeros."""

ROWS_NAMED_MAX: Final = 10
"""The most row numbers that one warning lists."""

CELL_CHARS_MAX: Final = 2 * wire.RESULT_BYTES_MAX
"""The longest cell that is read: the longest result, with ample room for blanks around it."""

QUOTED_CHARS_MAX: Final = 200
"""The longest cell that a message repeats in full."""

_REQUIRED_COLUMNS: Final = ("key", "token", "decision")
_OPTIONAL_COLUMNS: Final = ("state", "result", "note")

_TOKEN: Final = re.compile(rf"[tT]([0-9]{{1,16}})|([0-9]{{1,{EXACT_DIGITS_MAX}}})")
_SCIENTIFIC_NUMBER: Final = re.compile(r"-?[0-9](?:[.,][0-9]+)?[eE]\+[0-9]+")
_ROUNDED_NUMBER: Final = re.compile(rf"-?[1-9][0-9]{{{EXACT_DIGITS_MAX - 1}}}0+")
_BARE_NUMBER: Final = re.compile(r"[1-9][0-9]*|0")

_QUOTED_TEXT: Final = re.compile('["\u201c-\u201f](.*)["\u201c-\u201f]')
"""How a number is typed to keep its digits. A spreadsheet saves quotation marks, but not a leading apostrophe."""

_FORMULA_ERROR: Final = re.compile(r"#(?:N/A|NV|[A-Z/0]+[!?])")
_WORD_GAP: Final = re.compile(r"[\s_\-\u2010-\u2015\u2212]+")
_CURLY_QUOTE: Final = re.compile("[\u201c-\u201f]")
_STRING_OR_SPACE: Final = re.compile(rf'("(?:[^"\\]|\\.)*"?)|[{SPACES}]')

_COPY_AGAIN: Final = "copy the cell from a new export"
_KEEP_DIGITS: Final = (
    'type the reference in quotation marks, as in "004711", or use `holdfast closed --xlsx`'
)


class InvalidCell(ValueError):
    """A spreadsheet cell has an invalid value. The message quotes the value and says how to fix it."""


@dataclass(frozen=True, slots=True)
class ReadOptions:
    """The options of `holdfast resolve --from` that control how the file's rows are interpreted.

    Attributes:
        reason: The reason to record in each key's history. The row's note is appended.
        result: The default result for rows marked `done`.
        declined: The default error class for rows marked `declined`.
        is_text: Whether results are stored as they are typed, instead of having to be JSON.
        result_field: If set, each result is wrapped in a JSON object, as the value of this field.
        encoding: The encoding of a CSV file that is not UTF-8.
    """

    reason: str
    result: str | None = None
    declined: str | None = None
    is_text: bool = False
    result_field: str | None = None
    encoding: str | None = None


@dataclass(frozen=True, slots=True)
class Decision:
    """An operator's decision to reopen a key or mark it as done or declined, read from one row of a `resolve --from` file.

    Attributes:
        row: The number of the row.
        key: The key.
        token: The token that the key had when `holdfast closed` wrote the file.
        state: The key's state at that time, or an empty string if the column was removed.
        action: `done`, `declined`, `reopen` or `reopen-new-key`.
        result: The result to store, or None to reopen the key.
        reason: The reason to record in the key's history.
        other_spellings: What the key may have been before a spreadsheet dropped an apostrophe, or a person added a space.
        is_converted: Whether the result is a cell such as `12345.0` or `null`, which is fit for JSON but not for a reference.
    """

    row: int
    key: str
    token: int
    state: str
    action: str
    result: str | None
    reason: str
    other_spellings: tuple[str, ...] = ()
    is_converted: bool = False


@dataclass(slots=True)
class DecisionList:
    """The operator decisions read from a file. `problems` describes the invalid rows; if there are any, apply no decision."""

    decisions: list[Decision] = field(default_factory=list)
    undecided_count: int = 0
    problems: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


def read_decisions(data: bytes, options: ReadOptions) -> DecisionList:
    """Parse an operator's decisions from CSV or .xlsx `data`, merging duplicate rows. Raise `UnreadableFile` for a bad file."""
    found = DecisionList()
    rows_with_numbers = []
    for row in _read_table(data, options.encoding):
        try:
            decision = _read_row(row, options)
        except InvalidCell as problem:
            found.problems.append(f"row {row.number}: {problem}")
            continue
        if decision is not None:
            found.decisions.append(decision)
            if row.converted is None and _BARE_NUMBER.fullmatch(
                strip_invisible(row.cells["result"])
            ):
                rows_with_numbers.append(str(row.number))
        elif row.cells["key"] == closed_csv.INCOMPLETE:
            found.warnings.append("the export of this list broke off, so it lacks keys")
        elif strip_invisible(row.cells["token"]):
            found.undecided_count += 1
    if rows_with_numbers:
        more = " and others" if len(rows_with_numbers) > ROWS_NAMED_MAX else ""
        found.warnings.append(
            f"warning: the result in row {', '.join(rows_with_numbers[:ROWS_NAMED_MAX])}{more} is a number, which may have "
            f"lost leading zeros in a CSV file; compare it with the provider's, and if they differ, {_KEEP_DIGITS}"
        )
    found.decisions, conflicts = merge_duplicates(found.decisions)
    found.problems += conflicts
    return found


def _read_table(data: bytes, encoding: str | None) -> Iterable[spreadsheet.Row]:
    """Return the rows of an .xlsx or CSV file."""
    if data.startswith(spreadsheet.ZIP_SIGNATURE):
        with explain_missing_extras("xlsx", "reading a workbook"):
            from holdfast.cli.closed_keys.workbook import read_rows
        return read_rows(data, _REQUIRED_COLUMNS, _OPTIONAL_COLUMNS)
    text = spreadsheet.decode_table(data, encoding)
    return spreadsheet.read_rows(text, _REQUIRED_COLUMNS, _OPTIONAL_COLUMNS)


def merge_duplicates(decisions: Iterable[Decision]) -> tuple[list[Decision], list[str]]:
    """Return the first decision about each key, and an error message for each later row that contradicts that decision."""
    firsts: dict[str, Decision] = {}
    conflicts = []
    for each in decisions:
        first = firsts.setdefault(each.key, each)
        is_same = (first.token, first.action) == (each.token, each.action)
        if not (is_same and is_same_result(first.result, each.result)):
            conflicts.append(
                f"row {each.row}: {each.key!r} is also in row {first.row}, with another token, decision or result; "
                "delete one of the rows"
            )
    return list(firsts.values()), conflicts


def find_reference_problem(decision: Decision) -> str | None:
    """Return why the result of `decision` is unfit as a payment's reference, or None. A payment reads every result as text."""
    if decision.action != DONE or decision.result is None:
        return None
    if decision.is_converted:
        return f"row {decision.row}: {_describe_converted(decision.result)}"
    if not decision.result.startswith("{") and not decision.result.isprintable():
        return (
            f"row {decision.row}: the result {_quote(decision.result)} has an invisible character, which a payment's "
            "reference cannot have; type the reference again"
        )
    return None


def is_json(text: str) -> bool:
    """Return whether `text` is JSON that `once` can parse as a stored result."""
    return _canonicalize_json(text) is not None


def is_same_result(one: str | None, other: str | None) -> bool:
    """Return whether two stored results are equal, ignoring JSON whitespace and field order. Errors are compared by class."""
    if one is None or other is None or one == other:
        return one == other
    if (error := wire.read_error_name(one)) is not None:
        return error == wire.read_error_name(other)
    canonical = _canonicalize_json(one)
    return canonical is not None and canonical == _canonicalize_json(other)


def build_declined_result(name: str) -> str:
    """Encode the error class `name` as the stored result of a declined key. Raise `InvalidCell` if `name` is not a class name."""
    is_name = all(each.isidentifier() for each in name.split("."))
    if not is_name or len(name.encode()) > wire.ERROR_BYTES_MAX:
        raise InvalidCell(
            f"{_quote(name)} is not the name of an error class; give one from the function's final=, such as CardError"
        )
    return wire.build_error_result(name)


def _canonicalize_json(text: str) -> bytes | None:
    try:
        return msgspec.json.encode(msgspec.json.decode(text), order="sorted")
    except msgspec.DecodeError, RecursionError:
        return None


def _read_row(row: spreadsheet.Row, options: ReadOptions) -> Decision | None:
    cells = row.cells
    if row.has_excess:
        raise InvalidCell(
            "it has more cells than the header; put a cell that contains the separator in quotation marks"
        )
    _refuse_oversized_cells(row)
    _refuse_converted_cells(row)
    is_exact = row.converted is not None
    action, typed = _read_action(cells["decision"]), strip_invisible(cells["result"])
    if not action:
        if typed and strip_invisible(cells["key"] + cells["token"]):
            raise InvalidCell(
                f"it has the result {_quote(typed)} but no decision; add one, or clear the result"
            )
        return None
    key, *other_spellings = _read_key(cells["key"], is_exact=is_exact)
    return Decision(
        row.number,
        key,
        _read_token(cells["token"]),
        normalize_text(cells["state"]).casefold(),
        action,
        _read_result(action, typed, options, is_exact=is_exact),
        _add_note(options.reason, cells["note"]),
        tuple(other_spellings),
        is_converted=_is_converted(typed, is_exact=is_exact),
    )


def _quote(cell: str) -> str:
    return repr(shorten(cell, QUOTED_CHARS_MAX))


def _refuse_oversized_cells(row: spreadsheet.Row) -> None:
    """Raise `InvalidCell` for a cell that is too long to be valid. Without a decision, only the result is read."""
    names = row.cells if strip_invisible(row.cells["decision"]) else ("result",)
    for name in names:
        if len(cell := row.cells[name]) > CELL_CHARS_MAX:
            raise InvalidCell(
                f"the {name} {_quote(cell)} is too long; {_COPY_AGAIN if name in ('key', 'token') else 'shorten it'}"
            )


def _refuse_converted_cells(row: spreadsheet.Row) -> None:
    """Raise `InvalidCell` if `row` has a decision and a spreadsheet has turned one of its cells into a number, date or formula."""
    if not strip_invisible(row.cells["decision"]):
        return
    for name, (address, kind) in (row.converted or {}).items():
        if name != "note" or kind == "formula":
            remedy = "format the cell as Text, and then type its value again"
            raise InvalidCell(
                f"the {name} in cell {address} is not text ({kind}), so it may differ from what was typed; "
                f"{_COPY_AGAIN if name in ('key', 'token') else remedy}"
            )


def _read_action(cell: str) -> str:
    action = _WORD_GAP.sub("-", normalize_text(cell).removeprefix("'").casefold())
    if action not in ("", DONE, DECLINED, REOPEN, REOPEN_NEW_KEY):
        raise InvalidCell(
            f"{_quote(cell)} is not a decision; write done, declined, reopen or reopen-new-key, or leave the cell empty"
        )
    return action


def _read_key(cell: str, *, is_exact: bool) -> list[str]:
    """Return the possible spellings of the key in `cell`, most literal first. `is_exact` means that the cell is .xlsx text."""
    if not is_exact and (_SCIENTIFIC_NUMBER.fullmatch(cell) or _FORMULA_ERROR.fullmatch(cell)):
        raise InvalidCell(f"a spreadsheet has turned the key into {_quote(cell)}; {_COPY_AGAIN}")
    literal = cell if is_exact else cell.removeprefix("'")
    spellings = (literal, cell, strip_invisible(cell).removeprefix("'"), normalize_text(literal))
    valid = [each for each in dict.fromkeys(spellings) if check_key(each) is None]
    if not valid or not strip_invisible(cell):
        raise InvalidCell(f"{_quote(cell)} is not a valid key; {_COPY_AGAIN}")
    return valid


def _read_token(cell: str) -> int:
    found = _TOKEN.fullmatch(normalize_text(cell).removeprefix("'"))
    token = 0 if found is None else int(found[1] or found[2])
    if not 0 < token <= wire.INTEGER_MAX:
        raise InvalidCell(f"{_quote(cell)} is not a token, which looks like t1234; {_COPY_AGAIN}")
    return token


def _read_result(action: str, typed: str, options: ReadOptions, *, is_exact: bool) -> str | None:
    if action in (REOPEN, REOPEN_NEW_KEY):
        if typed:
            raise InvalidCell(
                f"{action} runs the work again, but the row has the result {_quote(typed)}; write done, or clear the result"
            )
        return None
    if action == DECLINED:
        name = typed.removeprefix("'") or options.declined
        if name is None:
            raise InvalidCell(
                "declined needs an error class, such as CardError, in the column result; or pass --declined CLASS"
            )
        return build_declined_result(name)
    if _FORMULA_ERROR.fullmatch(typed):
        raise InvalidCell(f"the result {_quote(typed)} is a failed formula; type the result itself")
    if _SCIENTIFIC_NUMBER.fullmatch(typed) or (not is_exact and _ROUNDED_NUMBER.fullmatch(typed)):
        raise InvalidCell(
            f"the result {_quote(typed)} may be a rounded number; compare it with the provider's, and {_KEEP_DIGITS}"
        )
    is_read_as_text = options.is_text or options.result_field is not None
    if is_read_as_text and _is_converted(typed, is_exact=is_exact):
        raise InvalidCell(_describe_converted(typed))
    result = _convert_typed_result(typed, options) if typed else options.result
    if result is None:
        raise InvalidCell(
            "done needs the function's return value in the column result; or pass --result for all such rows "
            "(null for None)"
        )
    if wire.read_error_name(result) is not None:
        raise InvalidCell(
            "the result of done is a stored error; write declined, and the error's class"
        )
    if (size := len(result.encode())) > wire.RESULT_BYTES_MAX:
        raise InvalidCell(f"the result takes {size} bytes; shorten it to {wire.RESULT_BYTES_MAX}")
    return result


def _is_converted(cell: str, *, is_exact: bool) -> bool:
    """Return whether `cell` may have replaced a reference. A data frame writes its placeholders as .xlsx text too."""
    return converted_cells.is_placeholder(cell) or (
        not is_exact and converted_cells.is_formatted(cell)
    )


def _describe_converted(text: str) -> str:
    return (
        f"the result {_quote(text)} may be a reference that a spreadsheet has formatted as a number or a date, or has lost; "
        f"compare it with the provider's, and {_KEEP_DIGITS}"
    )


def _convert_typed_result(typed: str, options: ReadOptions) -> str:
    text = typed.removeprefix("'")
    if not text:
        raise InvalidCell("the result is only an apostrophe; type the result, or clear the cell")
    if (quoted := _QUOTED_TEXT.fullmatch(text)) and converted_cells.needs_quotation_marks(
        quoted[1]
    ):
        text = f'"{quoted[1]}"' if options.result_field is None else quoted[1]
    if options.is_text:
        return text
    repaired = _repair_json(text)
    if options.result_field is not None and not text.startswith("{"):
        return msgspec.json.encode({options.result_field: text}).decode()
    if repaired is None:
        raise InvalidCell(
            f'the result {_quote(text)} is not JSON; write the return value, such as {{"id": "ch_1"}}, or pass --result-field NAME '
            "if the function returns an object with that field, or --text if it returns str"
        )
    return repaired


def _repair_json(text: str) -> str | None:
    """Undo autocorrections such as curly quotes in `text`, and return valid JSON, or None if the text is still invalid."""
    if text.casefold() in ("true", "false", "null"):
        return text.casefold()
    for quoted in (text, _CURLY_QUOTE.sub('"', text)):
        spaced = _STRING_OR_SPACE.sub(lambda found: found[1] or " ", quoted)
        if is_json(spaced):
            return spaced
    return None


def _add_note(reason: str, cell: str) -> str:
    note = " ".join(re.sub(r"[\x00-\x1f\x7f-\x9f]", " ", strip_invisible(cell)).split())
    reason = f"{reason}: {note}" if note else reason
    if (excess := len(reason.encode()) - wire.REASON_BYTES_MAX) > 0:
        raise InvalidCell(
            f"--reason and the note are too long for the history; remove {excess} bytes"
        )
    return reason
