"""Reads and validates the decisions in a list of closed keys, for `holdfast resolve --from`. No store is involved."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

import msgspec

from holdfast import wire
from holdfast.cli import closed_csv, spreadsheet
from holdfast.reading.spelling import SPACES, normalize_text, strip_invisible
from holdfast.table.validation import check_key

DONE: Final = "done"
DECLINED: Final = "declined"
REOPEN: Final = "reopen"
REOPEN_NEW_KEY: Final = "reopen-new-key"

EXACT_DIGITS_MAX: Final = 15
"""The digits of a number that a spreadsheet keeps. It replaces the rest with zeros."""

_TOKEN: Final = re.compile(rf"[tT]([0-9]{{1,16}})|([0-9]{{1,{EXACT_DIGITS_MAX}}})")
_SCIENTIFIC_NUMBER: Final = re.compile(r"-?[0-9](?:[.,][0-9]+)?E\+[0-9]+")
_ROUNDED_NUMBER: Final = re.compile(rf"-?[1-9][0-9]{{{EXACT_DIGITS_MAX - 1}}}0+")
_FORMULA_ERROR: Final = re.compile(r"#(?:N/A|NV|[A-Z/0]+[!?])")
_WORD_GAP: Final = re.compile(r"[\s_\-\u2010-\u2015\u2212]+")
_CURLY_QUOTE: Final = re.compile("[\u201c-\u201f]")
_STRING_OR_SPACE: Final = re.compile(rf'("(?:[^"\\]|\\.)*")|[{SPACES}]')
_NOT_WESTERN: Final = re.compile("\ufffd|[\xa1-\xff]{3}")
"""What text in another code page looks like when it is read as Western."""

_COPY_AGAIN: Final = "copy the cell from a new export"


class InvalidCell(ValueError):
    """A cell cannot be used. The message gives its value and the remedy."""


@dataclass(frozen=True, slots=True)
class ReadOptions:
    """The options of the command that decide what a row means.

    Attributes:
        reason: The reason for the history, to which a row's note is added.
        result: The result for a `done` row that has none.
        declined: The error class for a `declined` row that has none.
        is_text: Whether results are stored as they are typed, instead of having to be JSON.
        result_field: The name of the only field of a JSON object, whose value is the typed result.
        encoding: The encoding of a file without a byte-order mark.
    """

    reason: str
    result: str | None = None
    declined: str | None = None
    is_text: bool = False
    result_field: str | None = None
    encoding: str | None = None


@dataclass(frozen=True, slots=True)
class Decision:
    """What one row asks for.

    Attributes:
        row: The number of the row.
        key: The key.
        token: The token that the key had at the export.
        state: Its state at the export, or an empty string if the column was removed.
        action: `done`, `declined`, `reopen` or `reopen-new-key`.
        result: The result to store, or None to reopen the key.
        reason: The reason for the history.
        other_spellings: What the key may have been before a spreadsheet dropped an apostrophe, or a person added a space.
    """

    row: int
    key: str
    token: int
    state: str
    action: str
    result: str | None
    reason: str
    other_spellings: tuple[str, ...] = ()


@dataclass(slots=True)
class DecisionList:
    """The content of a file. It must not be applied if it has `problems`, each of which names its row."""

    decisions: list[Decision] = field(default_factory=list)
    undecided_count: int = 0
    problems: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


def read_decisions(data: bytes, options: ReadOptions) -> DecisionList:
    """Read all rows of a file, merging duplicates, or raise `UnreadableTable`."""
    text, is_assumed = spreadsheet.decode_table(data, options.encoding)
    found = DecisionList()
    if is_assumed:
        found.warnings.append(
            "the file is not UTF-8, and was read as Windows-1252; if letters look wrong, pass --encoding"
        )
    for row in spreadsheet.read_rows(
        text, ("key", "token", "decision"), ("state", "result", "note")
    ):
        try:
            decision = _read_row(row, options, is_encoding_assumed=is_assumed)
        except InvalidCell as problem:
            found.problems.append(f"row {row.number}: {problem}")
            continue
        if decision is not None:
            found.decisions.append(decision)
        elif row.cells["key"] == closed_csv.INCOMPLETE:
            found.warnings.append("the export of this list broke off, so it lacks keys")
        elif strip_invisible(row.cells["token"]):
            found.undecided_count += 1
    found.decisions, conflicts = merge_duplicates(found.decisions)
    found.problems += conflicts
    return found


def merge_duplicates(decisions: Iterable[Decision]) -> tuple[list[Decision], list[str]]:
    """Return the first decision about each key, and a problem for each later one that differs from it."""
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


def is_json(text: str) -> bool:
    """Return whether `once` can parse a text as JSON."""
    return _canonicalize_json(text) is not None


def is_same_result(one: str | None, other: str | None) -> bool:
    """Return whether two results are equal apart from JSON's spacing and order, or are errors of the same class."""
    if one is None or other is None or one == other:
        return one == other
    if (error := wire.stored_error_name(one)) is not None:
        return error == wire.stored_error_name(other)
    canonical = _canonicalize_json(one)
    return canonical is not None and canonical == _canonicalize_json(other)


def build_declined_result(name: str) -> str:
    """Return the result that stores an error of the class `name`, or raise `InvalidCell`."""
    is_name = all(each.isidentifier() for each in name.split("."))
    if not is_name or len(name.encode()) > wire.ERROR_BYTES_MAX:
        raise InvalidCell(
            f"{name!r} is not the name of an error class; give one from the function's final=, such as CardError"
        )
    return wire.build_error_result(name)


def _canonicalize_json(text: str) -> bytes | None:
    try:
        return msgspec.json.encode(msgspec.json.decode(text), order="sorted")
    except (msgspec.DecodeError, RecursionError):
        return None


def _read_row(
    row: spreadsheet.Row, options: ReadOptions, *, is_encoding_assumed: bool
) -> Decision | None:
    cells = row.cells
    if row.has_excess:
        raise InvalidCell(
            "it has more cells than the header; put a cell that contains the separator in quotation marks"
        )
    action, typed = _read_action(cells["decision"]), strip_invisible(cells["result"])
    if not action:
        if typed and strip_invisible(cells["key"] + cells["token"]):
            raise InvalidCell(
                f"it has the result {typed!r} but no decision; add one, or clear the result"
            )
        return None
    for name in ("result", "note"):
        if is_encoding_assumed and _NOT_WESTERN.search(cells[name]):
            raise InvalidCell(
                f"the {name} {cells[name]!r} is in an unknown code page; pass --encoding, such as cp1251, or "
                f"{spreadsheet.SAVE_AS_CSV}"
            )
    key, *other_spellings = _read_key(cells["key"])
    return Decision(
        row.number,
        key,
        _read_token(cells["token"]),
        normalize_text(cells["state"]).casefold(),
        action,
        _read_result(action, typed, options),
        _add_note(options.reason, cells["note"]),
        tuple(other_spellings),
    )


def _read_action(cell: str) -> str:
    action = _WORD_GAP.sub("-", normalize_text(cell).removeprefix("'").casefold())
    if action not in ("", DONE, DECLINED, REOPEN, REOPEN_NEW_KEY):
        raise InvalidCell(
            f"{cell!r} is not a decision; write done, declined, reopen or reopen-new-key, or leave the cell empty"
        )
    return action


def _read_key(cell: str) -> list[str]:
    """Return the valid keys that a cell may stand for, the most literal first."""
    if _SCIENTIFIC_NUMBER.fullmatch(cell) or _FORMULA_ERROR.fullmatch(cell):
        raise InvalidCell(f"a spreadsheet has turned the key into {cell!r}; {_COPY_AGAIN}")
    literal = cell.removeprefix("'")
    spellings = (literal, cell, strip_invisible(cell).removeprefix("'"), normalize_text(literal))
    valid = [each for each in dict.fromkeys(spellings) if check_key(each) is None]
    if not valid or not strip_invisible(cell):
        raise InvalidCell(f"{cell!r} is not a valid key; {_COPY_AGAIN}")
    return valid


def _read_token(cell: str) -> int:
    found = _TOKEN.fullmatch(normalize_text(cell).removeprefix("'"))
    token = 0 if found is None else int(found[1] or found[2])
    if not 0 < token <= wire.INTEGER_MAX:
        raise InvalidCell(f"{cell!r} is not a token, which looks like t1234; {_COPY_AGAIN}")
    return token


def _read_result(action: str, typed: str, options: ReadOptions) -> str | None:
    if action in (REOPEN, REOPEN_NEW_KEY):
        if typed:
            raise InvalidCell(
                f"{action} runs the work again, but the row has the result {typed!r}; write done, or clear the result"
            )
        return None
    if action == DECLINED:
        name = typed.removeprefix("'") or options.declined
        if name is None:
            raise InvalidCell(
                "declined needs an error class, such as CardError, in the column result; or pass --declined CLASS"
            )
        return build_declined_result(name)
    result = _convert_typed_result(typed, options) if typed else options.result
    if result is None:
        raise InvalidCell(
            "done needs the function's return value in the column result; or pass --result for all such rows "
            "(null for None)"
        )
    if wire.stored_error_name(result) is not None:
        raise InvalidCell(
            "the result of done is a stored error; write declined, and the error's class"
        )
    if (size := len(result.encode())) > wire.RESULT_BYTES_MAX:
        raise InvalidCell(f"the result takes {size} bytes; shorten it to {wire.RESULT_BYTES_MAX}")
    return result


def _convert_typed_result(typed: str, options: ReadOptions) -> str:
    if any(each.fullmatch(typed) for each in (_SCIENTIFIC_NUMBER, _ROUNDED_NUMBER, _FORMULA_ERROR)):
        raise InvalidCell(
            f"the result {typed!r} looks like a rounded number or a failed formula; type it again after an apostrophe"
        )
    text = typed.removeprefix("'")
    if not text:
        raise InvalidCell("the result is only an apostrophe; type the result, or clear the cell")
    if options.is_text:
        return text
    repaired = _repair_json(text)
    if options.result_field is not None and not text.startswith("{"):
        return msgspec.json.encode({options.result_field: text}).decode()
    if repaired is None:
        raise InvalidCell(
            f'the result {text!r} is not JSON; write the return value, such as {{"id": "ch_1"}}, or pass --result-field NAME '
            "if the function returns an object with that field, or --text if it returns str"
        )
    return repaired


def _repair_json(text: str) -> str | None:
    """Return `text` as JSON, undoing what spreadsheets and word processors do to it, or None if it is no JSON."""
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
