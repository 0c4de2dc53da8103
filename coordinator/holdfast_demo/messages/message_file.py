"""Reading and validation of the demo's payment message file.

A message has `payment_id`, `customer`, `action` (collect or refund), `amount` (an integer in minor units) and `currency`.
An optional `refund_id` distinguishes the refunds of one payment. Other columns are ignored.

A malformed record is reported and skipped. Problems that discredit the whole file raise `MessageFileError`: amounts in major
units, ids altered by a spreadsheet, and contradictory messages. `record_reader` parses the file formats.
"""

from __future__ import annotations

import math
import re
from array import array
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from holdfast.runtime.text import spelling
from holdfast_demo.messages import record_reader
from holdfast_demo.messages.message_store import Message as Message
from holdfast_demo.messages.message_store import (
    PackedMessages,
    find_conflicts,
    hash_payment_id,
    pack_message,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

FIELDS: Final = ("payment_id", "customer", "action", "amount", "currency")
ACTIONS: Final = ("collect", "refund")

MESSAGES_MAX: Final = 1_000_000
"""Maximum messages per file; all stay in memory, and a million take an hour to process."""

MALFORMED_KEPT_MAX: Final = 20
"""Maximum malformed lines reported in detail; the rest are only counted."""

NAME_BYTES_MAX: Final = 256
"""Maximum size of a payment id, as in the ledger."""

CUSTOMER_BYTES_MAX: Final = 200
"""Maximum size of a customer id, which must fit both the ledger and a 512-byte lock key."""

REFUND_ID_BYTES_MAX: Final = 200
"""Maximum size of a refund id, which must fit a 512-byte lock key together with its payment id."""

AMOUNT_MINOR_MAX: Final = 10**12
"""Maximum amount in minor units, as in the ledger."""

_PROGRESS_LINES: Final = 1 << 15
"""Lines between progress reports, which gives several reports per second."""

_NORMALIZED_MESSAGE: Final = re.compile(
    r"[A-Za-z0-9][A-Za-z0-9_./:@-]{0,199}\0[A-Za-z0-9][A-Za-z0-9_./:@-]{0,199}\0(?:collect|refund)\0[1-9][0-9]{0,11}\0[A-Z]{3}"
)
"""Matches a packed message that is already valid and normalized; others are checked field by field."""

_DIGITS: Final = re.compile(r"[0-9]{1,15}")
_MAJOR_UNIT_AMOUNT: Final = re.compile(
    r"[^\w.,]{0,3}(?:[A-Za-z]{1,3})?\s*[-+]?[0-9][0-9.,'\s]*(?:[Ee]\+?[0-9]+)?[^\w.,]{0,3}(?:[A-Za-z]{1,3})?"
)
"""Matches an amount that is not a plain integer: 19.99, 1.999,00, 29 EUR, 5E+05."""
_CURRENCY: Final = re.compile(r"[A-Z]{3}")
_FORMULA_TEXT: Final = re.compile(r'="(.*)"')
"""Matches the `="123"` notation with which spreadsheets mark digits as text."""

SPREADSHEET_DIGITS: Final = 15
"""Significant digits that a spreadsheet keeps; it replaces the rest with zeros."""

ROUNDED_IDS_MIN: Final = 3
"""Minimum number of long ids that must all end in zeros to count as rounded; the chance is one in a thousand."""

IMPORT_AS_TEXT_HINT: Final = "export the file again and import that column as text"

_EXPONENT: Final = re.compile(r"[-+]?[0-9](?:[.,][0-9]+)?[Ee]\+[0-9]{1,3}")
_SPREADSHEET_ERROR: Final = re.compile(r"#[A-Z/0]+[!?]?|#+")
_WHOLE_FLOAT: Final = re.compile(r"[0-9]+[.,]0")
_FLOAT: Final = re.compile(r"[0-9]+[.,][0-9]+")


class MessageFileError(Exception):
    """The message file is unusable as a whole."""


@dataclass(frozen=True)
class MalformedLine:
    """The one-based number of an invalid line, and the reason why it was skipped."""

    line: int
    reason: str


@dataclass(frozen=True)
class ParsedMessageFile:
    """The valid messages of a file, its first malformed lines, and the count of all malformed lines."""

    messages: Sequence[Message]
    malformed: tuple[MalformedLine, ...]
    malformed_count: int


def read_messages(path: Path, progress: Callable[[float], None] | None = None) -> ParsedMessageFile:
    """Read and validate payment messages from JSON Lines, a JSON array, or CSV with a header.

    `progress` is called with the fraction of the file that has been read.

    Raises:
        MessageFileError: The file is unreadable, has more than `MESSAGES_MAX` messages, or contains corrupted data.
    """
    try:
        with path.open("rb") as file:
            table = record_reader.RecordReader(file, path, FIELDS, optional="refund_id")
            if table.has_more_lines_than(MESSAGES_MAX):
                raise _TooManyMessages
            return _MessageValidator(table, progress).validate_file()
    except OSError as error:
        raise MessageFileError(f"{path}: {error.strerror or error}") from None
    except _TooManyMessages:
        detail = f"more than {MESSAGES_MAX} messages; the demo keeps them in memory"
        raise MessageFileError(f"{path}: {detail}") from None
    except (record_reader.FileFormatError, _FileLikelyCorrupted) as refused:
        raise MessageFileError(f"{path}: {refused}") from None


class _TooManyMessages(Exception):
    """The file has more than `MESSAGES_MAX` messages."""


class _FileLikelyCorrupted(Exception):
    """A value suggests that the whole file is corrupted, so skipping its line is not enough."""


class _MessageValidator:
    """A single-use validator of the records of one message file."""

    def __init__(
        self, table: record_reader.RecordReader, progress: Callable[[float], None] | None
    ) -> None:
        self._table = table
        self._progress = progress
        self._messages = PackedMessages()
        self._lines = array("Q")
        self._id_hashes = array("q")
        self._ids = {
            name: IdColumnChecker(name) for name in ("payment_id", "customer", "refund_id")
        }
        self._malformed: list[MalformedLine] = []
        self._malformed_count = 0

    def validate_file(self) -> ParsedMessageFile:
        """Read all records, check them against each other, and return the valid messages."""
        self._read_records()
        for ids in self._ids.values():
            if (doubt := ids.describe_column_corruption()) is not None:
                raise _FileLikelyCorrupted(doubt)
        self._check_conflicts()
        return ParsedMessageFile(self._messages, tuple(self._malformed), self._malformed_count)

    def _read_records(self) -> None:
        # Hot loop for up to a million lines: one regular expression accepts an already normalized record.
        is_typed, is_plain = self._table.is_typed, _NORMALIZED_MESSAGE.fullmatch
        record_payment = self._ids["payment_id"].record_id
        record_customer = self._ids["customer"].record_id
        add, add_line, add_hash = self._messages.add, self._lines.append, self._id_hashes.append
        for count, (line, cells) in enumerate(self._table.rows()):
            if count and not count % _PROGRESS_LINES and self._progress is not None:
                self._progress(self._table.fraction_read)
            if isinstance(cells, str):
                self._record_malformed_line(line, cells)
                continue
            payment, customer, action, amount, currency, refund_id = cells
            try:
                packed = f"{payment}\0{customer}\0{action}\0{amount}\0{currency}"
                if (
                    type(payment) is not str
                    or type(customer) is not str
                    or (is_typed and type(amount) is not int)
                    or refund_id not in (None, "")
                    or is_plain(packed) is None
                ):
                    payment, customer, packed = self._normalize_record(line, cells)
            except ValueError as error:
                self._record_malformed_line(line, str(error))
                continue
            if payment[0] <= "9":
                record_payment(line, payment)
            if customer[0] <= "9":
                record_customer(line, customer)
            add(packed)
            add_line(line)
            add_hash(hash_payment_id(payment))
            if len(self._lines) > MESSAGES_MAX:
                raise _TooManyMessages

    def _record_malformed_line(self, line: int, reason: str) -> None:
        self._malformed_count += 1
        if len(self._malformed) < MALFORMED_KEPT_MAX:
            self._malformed.append(MalformedLine(line, reason))

    def _normalize_record(self, line: int, cells: Sequence[object]) -> tuple[str, str, str]:
        """Validate a record field by field, and return its payment id, customer and packed message.

        Raises `ValueError` for an invalid field, and `_FileLikelyCorrupted` if the whole file seems corrupted.
        """
        is_typed = self._table.is_typed
        *normalized, refund_id = [_normalize_cell(cell, is_typed=is_typed) for cell in cells]
        for name, cell in zip(FIELDS, normalized, strict=True):
            if cell is None or (cell == "" and not is_typed):
                raise ValueError(f"{name}: missing")
        payment, customer = normalized[:2]
        action, amount, currency = map(_to_half_width, normalized[2:])
        minor = _parse_amount(line, amount, is_typed=is_typed)
        if not isinstance(currency, str) or not _CURRENCY.fullmatch(currency.upper()):
            raise ValueError("currency: three letters such as EUR are needed")
        if not isinstance(action, str) or action.lower() not in ACTIONS:
            raise ValueError(f"action: {' or '.join(ACTIONS)} is needed")
        payment = _parse_id(line, "payment_id", payment, NAME_BYTES_MAX)
        customer = _parse_id(line, "customer", customer, CUSTOMER_BYTES_MAX)
        packed = pack_message(payment, customer, action.lower(), minor, currency.upper())
        if action.lower() == "refund" and refund_id not in (None, ""):
            text = str(refund_id) if type(refund_id) is int else refund_id
            refund_id = _parse_id(line, "refund_id", text, REFUND_ID_BYTES_MAX)
            self._ids["refund_id"].record_id(line, refund_id)
            packed += f"\0{refund_id}"
        return payment, customer, packed

    def _check_conflicts(self) -> None:
        found, count = find_conflicts(self._messages, self._id_hashes)
        if not found:
            return
        details = []
        for each in found:
            first, second = self._messages[each.first], self._messages[each.second]
            details.append(
                f"line {self._lines[each.second]}: payment {second.payment!r} ({second.action} {second.terms}) is not payment "
                f"{first.payment!r} of line {self._lines[each.first]} ({first.action} {first.terms}): {each.reason}; correct it, "
                "or give it an id of its own"
            )
        if count > len(found):
            details.append(f"and {count - len(found)} more")
        raise _FileLikelyCorrupted("\n".join(details))


def _normalize_cell(cell: object, *, is_typed: bool) -> object:
    """Normalize a cell to its visible text, removing invisible padding and spreadsheet text markers."""
    if not isinstance(cell, str):
        return cell
    normalized = spelling.normalize_text(cell)
    formula = None if is_typed else _FORMULA_TEXT.fullmatch(normalized)
    return normalized if formula is None else spelling.normalize_text(formula[1])


def _to_half_width(cell: object) -> object:
    """Convert full-width letters and digits to their ASCII forms."""
    return spelling.normalize_short_text("NFKC", cell) if isinstance(cell, str) else cell


def _parse_amount(line: int, amount: object, *, is_typed: bool) -> int:
    """Parse an amount in minor units; raise `_FileLikelyCorrupted` if the file seems to use major units."""
    if isinstance(amount, str) and not is_typed and _DIGITS.fullmatch(amount):
        amount = int(amount)
    if isinstance(amount, str) and (damage := describe_spreadsheet_corruption(amount)) is not None:
        raise _FileLikelyCorrupted(f"line {line}: amount {amount!r} {damage}")
    if (isinstance(amount, float) and math.isfinite(amount)) or (
        isinstance(amount, str) and not amount.isdecimal() and _MAJOR_UNIT_AMOUNT.fullmatch(amount)
    ):
        detail = (
            f"line {line}: amount {str(amount)!r} is not in minor units, so the others may not be, either: write each as a whole "
            "number of cents or what the currency's smallest unit is (19.99 EUR is 1999, and 20 EUR is 2000)"
        )
        raise _FileLikelyCorrupted(detail)
    if isinstance(amount, bool) or not isinstance(amount, int):
        raise ValueError("amount: an integer of minor units is needed, without quotation marks")  # noqa: TRY004 - callers catch one error type
    if not 1 <= amount <= AMOUNT_MINOR_MAX:
        raise ValueError(f"amount: between 1 and {AMOUNT_MINOR_MAX} is needed")
    return amount


def _parse_id(line: int, field: str, value: object, bytes_max: int) -> str:
    """Validate an id and return it as text; raise `_FileLikelyCorrupted` if a program seems to have altered it."""
    if isinstance(value, float):
        value = str(value)
    if not isinstance(value, str):
        raise ValueError(f"{field}: text is needed")  # noqa: TRY004 - callers catch one error type
    if (damage := describe_spreadsheet_corruption(value)) is not None:
        raise _FileLikelyCorrupted(f"line {line}: {field} {value!r} {damage}")
    try:
        length = len(value.encode())
    except UnicodeEncodeError:
        raise ValueError(f"{field}: not valid Unicode text") from None
    if not 1 <= length <= bytes_max:
        raise ValueError(f"{field}: 1 to {bytes_max} bytes are needed")
    if (hidden := spelling.find_invisible_character(value)) is not None:
        if hidden[0] < " " or "\x7f" <= hidden[0] < "\xa0":
            raise ValueError(f"{field}: contains a control character")
        raise ValueError(
            f"{field}: contains {spelling.describe_character(hidden[0])}, which is invisible; delete it"
        )
    return value


def describe_spreadsheet_corruption(value: str) -> str | None:
    """Return an error message suffix if a spreadsheet has evidently altered the id, otherwise None."""
    if _EXPONENT.fullmatch(value):
        return f"is a long number that a spreadsheet has rounded, so distinct ids may now be equal; {IMPORT_AS_TEXT_HINT}"
    if _SPREADSHEET_ERROR.fullmatch(value):
        return f"is a spreadsheet error marker; {IMPORT_AS_TEXT_HINT}"
    if value[:1] == "'" and value[1:].isdecimal():
        return "begins with the apostrophe that spreadsheets use to mark text; delete it everywhere"
    return None


class IdColumnChecker:
    """A detector of rounding and lost leading zeros across the numeric ids of one column.

    Some damage shows in a single id (`8.8E+15`). Lost leading zeros and rounding after the fifteenth digit show only across a whole
    column. Plausible ids are accepted.
    """

    def __init__(self, column: str) -> None:
        self._column = column
        self._first_of_length: dict[int, tuple[int, str]] = {}
        self._padded_lengths: set[int] = set()
        """The lengths of the ids that have a leading zero."""
        self._long_id_count = 0
        self._rounded: tuple[int, str] | None = None
        self._has_exact_long_id = False
        """Whether any long id has a nonzero digit after the fifteenth."""
        self._whole_float: tuple[int, str] | None = None
        self._is_float = False
        """Whether any id has a nonzero fraction, in which case `7.0` is a plausible id too."""

    def record_id(self, line: int, value: str) -> None:
        """Add an id to the statistics of the column."""
        if not value.isdecimal():
            if _WHOLE_FLOAT.fullmatch(value):
                self._whole_float = self._whole_float or (line, value)
            elif _FLOAT.fullmatch(value):
                self._is_float = True
            return
        length = len(value)
        if value[0] == "0" and length > 1:
            self._padded_lengths.add(length)
        elif length not in self._first_of_length:
            self._first_of_length[length] = (line, value)
        if length > SPREADSHEET_DIGITS:
            self._long_id_count += 1
            if value[SPREADSHEET_DIGITS:].strip("0"):
                self._has_exact_long_id = True
            else:
                self._rounded = self._rounded or (line, value)

    def describe_column_corruption(self) -> str | None:
        """Return an error message if the column's ids appear corrupted, otherwise None."""
        if self._whole_float is not None and not self._is_float:
            line, value = self._whole_float
            return f"line {line}: {self._column} {value!r} was converted to a floating-point number; {IMPORT_AS_TEXT_HINT}"
        if (
            self._rounded is not None
            and not self._has_exact_long_id
            and self._long_id_count >= ROUNDED_IDS_MIN
        ):
            line, value = self._rounded
            return (
                f"line {line}: {self._column} {value!r} ends in zeros, as all long ids in this file do: a spreadsheet keeps "
                f"{SPREADSHEET_DIGITS} digits; {IMPORT_AS_TEXT_HINT}"
            )
        lengths = self._first_of_length
        if len(self._padded_lengths) == 1 and lengths:
            (width,) = self._padded_lengths
            shortest = min(lengths)
            if shortest < width and max(lengths) <= width:
                line, value = lengths[shortest]
                return (
                    f"line {line}: {self._column} {value!r} has lost its leading zeros, which others have: write "
                    f"{value.zfill(width)!r}, or {IMPORT_AS_TEXT_HINT}"
                )
        return None
