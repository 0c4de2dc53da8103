"""Writes and reads the key list of `holdfast closed` as an .xlsx workbook. Requires the `xlsx` extra.

Invariant: every cell and column is formatted as text, so a spreadsheet keeps what a person types, digit for digit.
"""

from __future__ import annotations

import contextlib
import io
import re
import warnings
import zipfile
from collections.abc import Collection, Iterator, Sequence
from typing import Any, Final

import openpyxl
from openpyxl.cell import WriteOnlyCell
from openpyxl.styles.numbers import FORMAT_TEXT
from openpyxl.utils import get_column_letter

from holdfast.cli.closed_keys import spreadsheet
from holdfast.cli.closed_keys.spreadsheet import Row
from holdfast.runtime.text.csv_header import HEADER_ROW_MAX, locate_columns
from holdfast.runtime.text.small_files import UnreadableFile

UNPACKED_BYTES_MAX: Final = 64 << 20
"""The maximum uncompressed size of a workbook: about 50,000 keys."""

PACKING_RATIO_MAX: Final = 200
"""The maximum compression ratio of a workbook. A list of keys has about 20, and a zip bomb 1,000."""

PARTS_MAX: Final = 1000
"""The most files in a workbook's ZIP archive. A list of keys has about ten."""

ROWS_MAX: Final = 1 << 20
"""The rows that a sheet of Excel can have."""

COLUMNS_MAX: Final = 256
"""The columns in which titles are looked for."""

COLUMN_WIDTH: Final = 24

_NEEDS_ESCAPE: Final = re.compile("_(?=x[0-9A-Fa-f]{4}_)|[\x00-\x08\x0b-\x1f\ufffe\uffff]")
_ESCAPE: Final = re.compile("_x(?![Dd][89A-Fa-f])([0-9A-Fa-f]{4})_")
"""How a workbook spells a character that XML cannot hold. A surrogate is no character."""

_KINDS: Final = {"n": "number", "d": "date", "f": "formula", "b": "truth value", "e": "error"}
_SAVE_AGAIN: Final = "save it from the spreadsheet as .xlsx, or export the list again"


def build_workbook(rows: Sequence[Sequence[str]]) -> bytes:
    """Build an .xlsx file from `rows`, header first. Raise `UnreadableFile` if the file would be too large to read back."""
    book = openpyxl.Workbook(write_only=True)
    sheet = book.create_sheet("closed keys")
    sheet.freeze_panes = "B2"
    for number in range(1, len(rows[0]) + 1):
        column = sheet.column_dimensions[get_column_letter(number)]
        column.width, column.number_format = COLUMN_WIDTH, FORMAT_TEXT
    for row in rows:
        cells = [WriteOnlyCell(sheet, _escape(text) or None) for text in row]
        for cell in cells:
            cell.number_format = FORMAT_TEXT
            if cell.value is not None:
                cell.data_type = "s"  # openpyxl takes "=1" for a formula, and "#N/A" for an error
        sheet.append(cells)
    book.save(stream := io.BytesIO())
    with zipfile.ZipFile(stream) as archive:
        _check_size(archive, len(stream.getvalue()))
    return stream.getvalue()


def read_rows(data: bytes, required: Collection[str], optional: Collection[str]) -> list[Row]:
    """Return the rows of the one sheet that has the required columns.

    Raises:
        UnreadableFile: The file is damaged, too large or not a workbook, or no sheet or several sheets have the columns.
    """
    try:
        with warnings.catch_warnings():
            # These tell of features that would be lost if openpyxl saved the file.
            warnings.filterwarnings("ignore", category=UserWarning, module="openpyxl")
            book = openpyxl.load_workbook(_unpack(data), read_only=True, keep_links=False)
            with contextlib.closing(book):
                sheet, number, titles = _find_header(book.worksheets, required)
                places = locate_columns(titles, [*required, *optional])
                rows = _iterate_rows(sheet, number + 1, places, [*required, *optional])
                return [each for each in rows if not spreadsheet.is_header(each.cells, required)]
    except UnreadableFile:
        raise
    except Exception as error:  # openpyxl passes on whatever its parsers raise
        cause = error.__cause__ or error
        raise UnreadableFile(
            f"is damaged, or is no .xlsx workbook ({type(cause).__name__}: {cause!s:.200}); {_SAVE_AGAIN}"
        ) from error


def _escape(text: str) -> str:
    return _NEEDS_ESCAPE.sub(lambda found: f"_x{ord(found[0]):04X}_", text)


def _read_text(value: object) -> str:
    return "" if value is None else _ESCAPE.sub(lambda found: chr(int(found[1], 16)), str(value))


def _check_size(archive: zipfile.ZipFile, packed_bytes: int) -> None:
    parts = archive.infolist()
    size = sum(each.file_size for each in parts)
    size_max = min(UNPACKED_BYTES_MAX, PACKING_RATIO_MAX * packed_bytes)
    if size > size_max or len(parts) > PARTS_MAX:
        raise UnreadableFile(
            f"unpacks to {size:,} bytes in {len(parts):,} parts, and the limits for this file are {size_max:,} and "
            f"{PARTS_MAX:,}; export fewer keys at a time, with a prefix or --limit"
        )


def _unpack(data: bytes) -> io.BytesIO:
    """Return an uncompressed copy of an .xlsx archive. Each member is limited to its declared size, because of zip bombs."""
    stream = io.BytesIO()
    with zipfile.ZipFile(io.BytesIO(data)) as archive, zipfile.ZipFile(stream, "w") as copy:
        _check_size(archive, len(data))
        if "[Content_Types].xml" not in archive.namelist():
            raise UnreadableFile(f"is another kind of file, such as .ods or .zip; {_SAVE_AGAIN}")
        for part in archive.infolist():
            # `zipfile` cannot bound the output of the other methods.
            if part.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
                raise UnreadableFile(f"has a compression that no spreadsheet uses; {_SAVE_AGAIN}")
            with archive.open(part) as source:
                content = source.read(part.file_size)
            # openpyxl undoes the upper-case form of this one escape, and only in some cells. `_read_text` undoes them all.
            copy.writestr(part.filename, content.replace(b"_x005F_", b"_x005f_"))
    return stream


def _find_header(sheets: Sequence[Any], required: Collection[str]) -> tuple[Any, int, list[str]]:
    """Find the sheet that has the `required` columns. Return the sheet, its header's row number and its column titles."""
    found = []
    for sheet in sheets:
        sheet.reset_dimensions()  # a declared size that is too small would hide rows
        head = sheet.iter_rows(max_row=HEADER_ROW_MAX, max_col=COLUMNS_MAX, values_only=True)
        rows = [[spreadsheet.normalize_title(_read_text(it)) for it in each] for each in head]
        headers = [(sheet, at, it) for at, it in enumerate(rows, 1) if set(required) <= set(it)]
        found += headers[:1]
    if not found:
        raise UnreadableFile(
            f"has no sheet with the columns {', '.join(required)}; keep the header of `holdfast closed --xlsx`"
        )
    if len(found) > 1:
        raise UnreadableFile(
            f"has lists in the sheets {found[0][0].title!r} and {found[1][0].title!r}; keep one list in a file"
        )
    return found[0]


def _iterate_rows(
    sheet: Any, first: int, places: dict[str, int], names: Sequence[str]
) -> Iterator[Row]:
    rows = sheet.iter_rows(min_row=first, max_col=max(places.values()) + 1)
    for number, row in enumerate(rows, start=first):
        if number > ROWS_MAX:
            raise UnreadableFile(f"has more than {ROWS_MAX:,} rows; {_SAVE_AGAIN}")
        filled = {name: row[at] for name, at in places.items() if row[at].value is not None}
        if filled:
            texts = {name: _read_text(cell.value) for name, cell in filled.items()}
            converted = {
                name: (cell.coordinate, _KINDS[cell.data_type])
                for name, cell in filled.items()
                if cell.data_type in _KINDS
            }
            yield Row(number, dict.fromkeys(names, "") | texts, False, converted)
