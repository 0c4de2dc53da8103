"""The CSV format for lists of done, in-doubt or delayed keys. `holdfast closed --csv` writes it, and `resolve --from` reads it.

Invariant: cells are escaped so that a spreadsheet never rounds a token or reads user text as a formula, number or date.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from datetime import datetime
from typing import Final

import holdfast
from holdfast.cli.formatting import describe_state
from holdfast.payments.description import describe_payment
from holdfast.runtime.text.escaping import escape_keeping_newlines

COLUMNS: Final = (
    *("key", "token", "state", "since", "owner", "context", "error"),
    *("later_attempts", "last_attempt", "last_error", "arguments", "stored_result"),
    *("decision", "result", "note"),
    *("payment", "reference", "second_reference", "reason", "booked", "next_step"),
)
BYTE_ORDER_MARK: Final = "\ufeff"
"""The first character of the CSV file, without which Excel reads it in the computer's code page instead of UTF-8."""

UNKNOWN: Final = "unknown"
"""The cell text for a holder or time that the store no longer has."""

INCOMPLETE: Final = "INCOMPLETE: the list broke off here"
"""The last row of a list that could not be read to its end."""

_MONTH: Final = re.compile(
    r"jan|jän|ene|gen|f[eé]b|f[eé]v|m[aä]r|maa|a[pbv]r|ma[iyjg]|ju[nli]|giu|lug|aug|ago|ao[uû]|se[pt]|o[cktu]t|nov|d[eéi][cz]",
    re.IGNORECASE,
)
"""The start of a month's name in the larger European languages, which makes `March/12` a date."""

_FIRST_SEGMENT: Final = re.compile(r"[^\W\d_]{4,}/")
_NEEDS_QUOTES: Final = re.compile(r'[",;\t\r\n]')
"""The characters that require quoting a cell. Spreadsheets split at semicolons and tabs as well as commas."""


def build_cells(closed: holdfast.Closure, protect: Callable[[str], str] | None = None) -> list[str]:
    """Return one key's CSV cells, in the order of `COLUMNS`. `protect` escapes user text; the default is `protect_text`."""
    protect = protect or protect_text
    doubt = closed.doubt
    cells = {
        "key": protect(closed.key),
        "token": f"t{closed.token}",
        "state": describe_state(closed),
        "since": UNKNOWN if closed.ended_at is None else _format_time(closed.ended_at),
    }
    texts = {
        "owner": UNKNOWN if closed.ended_at is None and not closed.owner else closed.owner,
        "context": closed.context,
        "error": closed.error,
        "stored_result": closed.result,
    }
    if doubt is not None:
        cells["later_attempts"] = str(doubt.later_attempts)
        cells["last_attempt"] = "" if doubt.later_at is None else _format_time(doubt.later_at)
        texts |= {"last_error": doubt.later_error, "arguments": doubt.arguments}
    if (payment := describe_payment(closed)) is not None:
        cells |= {
            "payment": payment.label,
            "booked": payment.booked,
            "next_step": payment.next_step,
        }
        texts |= {"reference": payment.reference, "second_reference": payment.second_reference}
        texts["reason"] = payment.reason
    for name, text in texts.items():
        cells[name] = protect(escape_keeping_newlines(text or ""))
    return [cells.get(name, "") for name in COLUMNS]


def protect_text(text: str) -> str:
    """Put an apostrophe before a text that a spreadsheet might otherwise convert to a formula, number, date or truth value."""
    if not text or text.startswith("{"):
        return text
    is_word = text[0].isalpha() and not any(map(str.isdigit, text))
    is_path = _FIRST_SEGMENT.match(text) is not None and _MONTH.match(text) is None
    is_safe = (is_word or is_path) and text.strip().upper() not in ("TRUE", "FALSE")
    return text if is_safe else f"'{text}"


def format_row(cells: Iterable[str]) -> str:
    """Format `cells` as one CSV row (RFC 4180), including the trailing CRLF."""
    return ",".join(map(_quote, cells)) + "\r\n"


def _quote(cell: str) -> str:
    return '"' + cell.replace('"', '""') + '"' if _NEEDS_QUOTES.search(cell) else cell


def _format_time(moment: datetime) -> str:
    return moment.strftime("%Y-%m-%dT%H:%M:%SZ")
