"""Tests of the Excel workbook that `holdfast closed --xlsx` writes and `holdfast resolve --from` reads."""

from __future__ import annotations

import contextlib
import datetime
import io
import sys
import zipfile

import openpyxl
import pytest

import holdfast
from holdfast.cli.closed_keys import workbook
from holdfast.cli.closed_keys.decisions import ReadOptions, read_decisions
from holdfast.runtime.text.small_files import UnreadableFile
from kit.command import run

pytestmark = pytest.mark.slow

SIGNED = ("--reason", "outage", "--operator", "olga")
HEADER = ["key", "token", "decision", "result", "note"]
ROW = ["payments/1", "t7", "done", "ch_1", None]
SHEET = "xl/worksheets/sheet1.xml"


def save(*sheets):
    book = openpyxl.Workbook(write_only=True)
    for rows in sheets:
        sheet = book.create_sheet()
        for row in rows:
            sheet.append(row)
    book.save(stream := io.BytesIO())
    return stream.getvalue()


def repack(edit=lambda content: content, method=zipfile.ZIP_DEFLATED, without=None):
    """Return the bytes of a valid workbook after applying `edit` to the XML of its sheet."""
    stream, source = io.BytesIO(), zipfile.ZipFile(io.BytesIO(save([HEADER, ROW])))
    with source, zipfile.ZipFile(stream, "w", method) as copy:
        for name in set(source.namelist()) - {without}:
            copy.writestr(name, edit(source.read(name)) if name == SHEET else source.read(name))
    return stream.getvalue()


def read(data):
    return read_decisions(data, ReadOptions("outage", is_text=True))


@pytest.fixture
def store(tmp_path):
    """Provide the address of a SQLite store in which payments `a` and `b` are in doubt, and their `once` handler."""
    url = f"sqlite:///{tmp_path}/locks.db"
    with holdfast.connect_sync(url, owner="=1+1") as client:

        @client.once("payments/{payment}", context="bell\u200b")
        def collect(payment: str) -> str:
            raise TimeoutError

        for payment in "ab":
            with contextlib.suppress(TimeoutError):
                collect(payment)
        yield ("--endpoints", url), collect


def test_typed_references_reach_the_function_digit_for_digit(store, tmp_path):
    (endpoints, collect), file = store, tmp_path / "doubt.xlsx"
    assert run("closed", "--xlsx", file, *endpoints).exit_code == 0
    book = openpyxl.load_workbook(file)
    sheet = book.active
    assert {cell.number_format for row in sheet for cell in row} == {"@"}
    assert {sheet.column_dimensions[letter].number_format for letter in "MNO"} == {"@"}
    assert (sheet["E2"].value, sheet["E2"].data_type) == ("=1+1", "s")
    assert sheet["F2"].value.startswith(r"bell\u200b")
    assert (sheet["M1"].value, sheet["N1"].value) == ("decision", "result")
    sheet["M2"], sheet["N2"], sheet["M3"], sheet["N3"] = (
        "done",
        "8815123456789010",
        "done",
        "004711",
    )
    book.save(file)
    result = run("resolve", "--from", file, "--text", "--yes", *SIGNED, *endpoints)
    assert (result.exit_code, "warning" in result.stderr) == (0, False), result.output
    assert [collect("a"), collect("b")] == ["8815123456789010", "004711"]


def test_export_that_fails_names_the_cause_and_changes_no_file(store, tmp_path, monkeypatch):
    endpoints, folder = store[0], tmp_path / "lists"
    missing = run("closed", "--xlsx", folder / "doubt.xlsx", *endpoints)
    assert (missing.exit_code, "cannot be written: No such file" in missing.stderr) == (1, True)
    folder.mkdir()
    (old := folder / "old.xlsx").write_text("decisions")
    existing = run("closed", "--xlsx", old, *endpoints)
    assert (existing.exit_code, "choose another name" in existing.stderr) == (2, True)
    assert run("closed", "--xlsx", folder / "new.xlsx", "--csv", *endpoints).exit_code == 2
    monkeypatch.setattr(workbook, "UNPACKED_BYTES_MAX", 1000)
    large = run("closed", "--xlsx", folder / "new.xlsx", *endpoints)
    assert (large.exit_code, "--limit" in large.stderr) == (1, True)
    assert (list(folder.iterdir()), old.read_text()) == ([old], "decisions")


def test_missing_extra_is_named(tmp_path, monkeypatch):
    (file := tmp_path / "doubt.xlsx").write_bytes(save([HEADER, ROW]))
    monkeypatch.delitem(sys.modules, workbook.__name__)
    monkeypatch.setitem(sys.modules, "openpyxl", None)
    for words in (("closed", "--xlsx", file), ("resolve", "--from", file, *SIGNED)):
        result = run(*words, "--endpoints", "memory://")
        assert (result.exit_code, "holdfast-locks[xlsx]" in result.stderr) == (2, True)


def test_any_key_is_read_back_as_it_was_written():
    keys = ["=1+1", "#N/A", "007", "1E+5", "'a", "a", " a ", "a_x0041_", "_x005F_", "a\uffff"]
    data = workbook.build_workbook([HEADER, *([key, "t7", "reopen", "", ""] for key in keys)])
    found = read(data)
    assert ([each.key for each in found.decisions], found.problems) == (keys, [])


@pytest.mark.parametrize(
    ("column", "value", "complaint"),
    [
        (3, 4711, "result in cell D2 is not text (number)"),
        (3, datetime.date(2026, 3, 12), "D2 is not text (date)"),
        (3, "=A1", "D2 is not text (formula)"),
        (3, "#N/A", "D2 is not text (error)"),
        (3, True, "format the cell as Text, and then type its value again"),
        (3, "8.81512E+15", "rounded number"),
        (0, 7, "key in cell A2"),
        (2, '=IF(A1,"done","")', "decision in cell C2"),
    ],
)
def test_cell_that_is_not_typed_text_is_refused(column, value, complaint):
    found = read(save([HEADER, [*ROW[:column], value, *ROW[column + 1 :]]]))
    (problem,) = found.problems
    assert (complaint in problem, found.decisions) == (True, [])


def test_list_is_found_among_other_sheets_titles_and_totals():
    rows = [["Outage"], [], HEADER[::-1], [42, *ROW[-2::-1]], HEADER[::-1], [*[None] * 4, "=1"]]
    found = read(save([["notes"]], rows))
    assert [(it.row, it.result, it.reason) for it in found.decisions] == [(4, "ch_1", "outage: 42")]
    assert found.problems == []


def test_declared_size_of_a_sheet_hides_no_row():
    data = repack(lambda it: it.replace(b"<sheetViews>", b'<dimension ref="A1"/><sheetViews>'))
    assert [each.result for each in read(data).decisions] == ["ch_1"]


ENTITY = b'<!DOCTYPE a [<!ENTITY e "ch_1">]><worksheet'
UNREADABLE = {
    "cut off": (lambda: save([HEADER, ROW])[:-100], "is damaged"),
    "broken sheet": (lambda: repack(lambda it: it[:-200]), "is damaged"),
    "entity": (lambda: repack(lambda it: it.replace(b"<worksheet", ENTITY)), "EntitiesForbidden"),
    "other archive": (lambda: repack(without="[Content_Types].xml"), "another kind of file"),
    "bomb": (lambda: repack(lambda it: it + b" " * (4 << 20)), "unpacks to"),
    "bzip2": (lambda: repack(method=zipfile.ZIP_BZIP2), "compression"),
    "far row": (lambda: repack(lambda it: it.replace(b'r="2"', b'r="9999999999"')), "100 rows"),
    "no header": (lambda: save([ROW]), "no sheet with the columns"),
    "two lists": (lambda: save([HEADER], [HEADER]), "keep one list"),
    "two columns": (lambda: save([[*HEADER, "Result"]]), "two columns"),
}


@pytest.mark.parametrize("kind", UNREADABLE)
def test_file_that_is_no_usable_workbook_is_refused(kind, monkeypatch):
    monkeypatch.setattr(workbook, "ROWS_MAX", 100)
    build, complaint = UNREADABLE[kind]
    with pytest.raises(UnreadableFile, match=complaint):
        read(build())
