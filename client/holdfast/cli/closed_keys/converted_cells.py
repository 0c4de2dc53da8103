"""Recognizes what a spreadsheet or a data frame may have made of a reference: a formatted number, a date or a placeholder."""

from __future__ import annotations

import re
from typing import Final

from holdfast.runtime.text.spelling import normalize_text

_WHOLE_NUMBER: Final = re.compile(r"[-+]?[0-9]+")

_SIGN: Final = r"[-+\u2212(]?"
_SYMBOL: Final = r"(?:[A-Z]{0,3}[$\u00a3\u00a5\u20a0-\u20c0])"
_NUMBER: Final = re.compile(
    rf"""
    {_SIGN} (?:{_SYMBOL}\s?{_SIGN})?
    [.,]? \d+ (?:(?:\s?[.,]|['\u2019\u066b\u066c\s])\d+)* [.,]?     # groups of digits, and a fraction
    (?:[eE][-+]?\d+)?
    (?:\s?(?:%|{_SYMBOL}))? [-)]?
    """,
    re.VERBOSE,
)

_UNIT: Final = r"(?:[^\W\d_]{1,3}\.?)"
_AMOUNT: Final = r"(?:\d{1,3}(?:,\d\d)*(?:[.,'\u2019\s]\d{3})+(?:[.,]\d\d?)?|\d+[.,]\d\d)"
_CURRENCY: Final = r"(?:AUD|BRL|CAD|CHF|CNY|CZK|DKK|EUR|GBP|HUF|INR|JPY|KRW|MXN|NOK|PLN|SEK|USD|kr\.?|Ft|K\u010d|z\u0142)"
_MONEY: Final = re.compile(
    rf"{_SIGN}(?:{_UNIT}\s?-?{_AMOUNT}|{_AMOUNT}\s?{_UNIT}|{_CURRENCY}\s-?\d+|\d+\s{_CURRENCY})[-)]?"
)
"""An amount with a currency in letters. References have letters too, so it needs cents, thousands or a well-known currency."""

_DAY: Final = r"(?:0?[1-9]|[12]\d|3[01])"
_MONTH: Final = r"(?:0?[1-9]|1[0-2])"
_MONTH_NAME: Final = r"(?:Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec)"
_YEAR: Final = r"(?:\d\d|\d{4})"
_TIME: Final = r"(?:\d{1,2}:\d\d(?::\d\d)?(?:\s?[AP]M)?)"
_DATE: Final = re.compile(
    rf"""
    (?: {_DAY} ([-/.]) {_MONTH} \1 {_YEAR}
      | {_MONTH} ([-/.]) {_DAY} \2 {_YEAR}
      | \d{{4}} ([-/.]) {_MONTH} \3 {_DAY}
      | {_DAY} [-\s] {_MONTH_NAME} (?:[-\s]{_YEAR})?
      | {_MONTH_NAME} [-\s] \d\d
    ) (?:[\sT]{_TIME})?
    | {_TIME}
    """,
    re.VERBOSE,
)

_PLACEHOLDER: Final = re.compile(
    r"#{2,}|Err:\d+|<NA>|N/?A|NaT|None|null|[-+]?(?:nan|inf|infinity)", re.IGNORECASE
)


def is_formatted(cell: str) -> bool:
    """Return whether `cell` is a date, or a number with a fraction, an exponent, a currency, or grouped or non-ASCII digits."""
    text = normalize_text(cell)
    is_known = any(each.fullmatch(text) for each in (_NUMBER, _MONEY, _DATE))
    return is_known and _WHOLE_NUMBER.fullmatch(text) is None


def is_placeholder(cell: str) -> bool:
    """Return whether `cell` is what a program shows for a value that is missing, has failed or is too wide for its column."""
    return _PLACEHOLDER.fullmatch(normalize_text(cell)) is not None


def needs_quotation_marks(text: str) -> bool:
    """Return whether quotation marks around `text` only protect it from a spreadsheet, and are no part of it."""
    return bool(_WHOLE_NUMBER.fullmatch(text)) or is_formatted(text) or is_placeholder(text)
