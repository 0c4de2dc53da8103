"""Tests of the CSV list of closed keys: how it is written, and how it is read after a spreadsheet has saved it."""

from __future__ import annotations

import csv
import io
import json

import pytest

from holdfast import wire
from holdfast.cli.closed_keys import closed_csv
from holdfast.cli.closed_keys.decisions import ReadOptions, read_decisions
from holdfast.runtime.text.small_files import UnreadableFile

ROWS = [
    ["key", "token", "state", "decision", "result", "note"],
    ["payments/1", "t7", "in_doubt", "done", '{"id": "ch_1", "to": "Müller; AG"}', "geprüft"],
    ["'007", "t8", "in_doubt", "reopen-new-key", "", ""],
    ["payments/3", "t9", "pending", "declined", "CardError", ""],
    ["payments/4", "t10", "in_doubt", "", "", "later"],
]
EXPECTED = [
    ("payments/1", 7, "done", '{"id": "ch_1", "to": "Müller; AG"}', "outage: geprüft"),
    ("007", 8, "reopen-new-key", None, "outage"),
    ("payments/3", 9, "declined", wire.build_error_result("CardError"), "outage"),
]


def save(rows, encoding="utf-8", start="", **dialect):
    text = io.StringIO()
    csv.writer(text, **dialect).writerows(rows)
    return (start + text.getvalue()).encode(encoding)


def read(data, **options):
    return read_decisions(data, ReadOptions("outage", **options))


def read_row(options=None, **cells):
    row = {"key": "payments/1", "token": "t7", "decision": "done", "result": "null"} | cells
    return read(save([row, row.values()]), **options or {})


SAVED = {
    "utf-8 with mark": save(ROWS, "utf-8-sig"),
    "semicolons": save(ROWS, delimiter=";"),
    "tabs": save(ROWS, delimiter="\t"),
    "separator line": save(ROWS, "utf-8-sig", "sep=;\r\n", delimiter=";"),
    "carriage returns": save(ROWS, lineterminator="\r"),
    "all quoted": save(ROWS, quoting=csv.QUOTE_ALL),
    "reordered and extra columns": save([["amount", *row[::-1]] for row in ROWS]),
    "retyped header": save([[f" {each.title()}\u00a0" for each in ROWS[0]], *ROWS[1:]]),
    "title, empty rows and total": save([["Outage"], [], *ROWS, [""] * 6, ["Total", "", "4"]]),
    "title with an open quotation mark": b'"Outage\r\n' + save(ROWS),
    "pasted twice": save(ROWS, "utf-8-sig") + save(ROWS[:-1], "utf-8-sig"),
}


@pytest.mark.parametrize("form", SAVED)
def test_list_reads_the_same_however_it_was_saved(form):
    found = read(SAVED[form])
    seen = [(it.key, it.token, it.action, it.result, it.reason) for it in found.decisions]
    assert (seen, found.problems, found.undecided_count) == (EXPECTED, [], 1)
    assert found.warnings == []


@pytest.mark.parametrize(
    ("typed", "options", "stored"),
    [
        ("{\u201cid\u201d:\u00a0\u201cch_1\u201d}", {}, '{"id": "ch_1"}'),
        ('{"id": "a\u00a0\u201cb\u201d"}', {}, '{"id": "a\u00a0\u201cb\u201d"}'),
        ("TRUE", {}, "true"),
        ("'12345678901234500", {}, "12345678901234500"),
        (" ch_1\u00a0", {"is_text": True}, "ch_1"),
        ("'007", {"result_field": "id"}, '{"id":"007"}'),
        ('{"other": 1}', {"result_field": "id"}, '{"other": 1}'),
        ("", {"result": "null"}, "null"),
        ('"8815123456789010"', {"result_field": "id"}, '{"id":"8815123456789010"}'),
        ("\u201e004711\u201c", {"result_field": "id"}, '{"id":"004711"}'),
        ("\u201c8815123456789010\u201d", {"is_text": True}, '"8815123456789010"'),
        ('"1E+5"', {}, '"1E+5"'),
    ],
)
def test_typed_result_is_stored_as_meant(typed, options, stored):
    assert [each.result for each in read_row(options, result=typed).decisions] == [stored]


@pytest.mark.parametrize(
    ("cells", "complaint"),
    [
        ({"result": "ch_1"}, "--result-field"),
        ({"result": ""}, "done needs"),
        ({"result": "1.23457E+15"}, "rounded number"),
        ({"result": "1.2345678901234568e+17"}, "rounded number"),
        ({"result": "12345678901234500"}, "rounded number"),
        ({"result": "#N/A"}, "failed formula"),
        ({"result": f'"{"é" * 2_048}"'}, "4098 bytes"),
        ({"result": wire.build_error_result("CardError")}, "write declined"),
        ({"decision": "reopen"}, "runs the work again"),
        ({"decision": ""}, "no decision"),
        ({"decision": "paid"}, "not a decision"),
        ({"decision": "declined", "result": ""}, "--declined"),
        ({"decision": "declined", "result": "no funds"}, "error class"),
        ({"token": "1,09951E+12"}, "not a token"),
        ({"token": ""}, "not a token"),
        ({"key": "1.23457E+15"}, "turned the key"),
        ({"key": ""}, "not a valid key"),
        ({"note": "x" * 600}, "too long"),
    ],
)
def test_invalid_row_is_reported_with_its_number(cells, complaint):
    found = read_row(**cells)
    (problem,) = found.problems
    assert (problem[:7], complaint in problem, found.decisions) == ("row 2: ", True, [])


@pytest.mark.parametrize("options", [{}, {"is_text": True}, {"result_field": "id"}])
def test_number_that_may_have_lost_leading_zeros_is_taken_with_a_warning(options):
    found = read_row(options, result="4711")
    (warning,) = found.warnings
    assert "row 2 is a number, which may have lost leading zeros" in warning
    assert len(found.decisions) == 1


FORMATTED_NUMBERS = [
    *("12345.0", "12345.00", "12345,00", "12345.", "-12345.0", ".5", "\uff11\uff12"),
    *("1.23457E17", "1.2e+17", "1,23457E+17", "1e17", "1.2E-05"),
    *("1,234,567", "1.234.567", "12,34,567", "1,234.00", "1'234'567", "1\u2019234"),
    *("1 234 567", "1\u00a0234\u00a0567", "1\u202f234,00", "$12,345.00", "12.345,00\u00a0€"),
    *("12.345,00 EUR", "R$ 1.234,00", "12345.00 kr", "CHF 1'234", "1234 zł", "US$12", "R1,234.00"),
    *("1234567-", "1234567 ,00", "1/8/2027", "31-12-27", "2027-01-08 00:00:00", "Mar-01", "8-Jan"),
    *("########", "Err:502", "nan", "NaN", "<NA>", "NaT", "None", "inf", "12:30"),
]


@pytest.mark.parametrize("typed", FORMATTED_NUMBERS)
@pytest.mark.parametrize("options", [{"is_text": True}, {"result_field": "id"}])
def test_formatted_number_is_refused_as_text_unless_it_is_in_quotation_marks(typed, options):
    found = read_row(options, result=typed)
    assert (found.decisions, "in quotation marks" in found.problems[0]) == ([], True)
    (decision,) = read_row(options, result=f"\u201c{typed}\u201d").decisions
    assert json.loads(decision.result) == (typed if "is_text" in options else {"id": typed})


@pytest.mark.parametrize(
    "typed",
    [
        *("ch_1e5", "1e5f", "E5", "12-345", "2027/01.5", "+4912345", "ch_1", "PAY-1AB", "R1234"),
        *("8815658961765251", "INV/2027/001", "INV 2027", "RF18 5390 0754 7034", "2027-01-0042"),
        *("#1001", "nano_1", "EUR123", "12-34-56", "MAR-0001"),
    ],
)
def test_reference_that_only_resembles_a_formatted_number_is_stored_as_typed(typed):
    assert read_row({"is_text": True}, result=typed).decisions[0].result == typed


def test_long_reference_that_ends_with_a_zero_is_accepted_in_quotation_marks():
    (decision,) = read_row({"is_text": True}, result="\u201c8815658961765250\u201d").decisions
    assert json.loads(decision.result) == "8815658961765250"


@pytest.mark.parametrize("typed", ["12.5", "12345.0", "1e-07"])
def test_fraction_is_a_valid_json_result(typed):
    assert read_row(result=typed).decisions[0].result == typed


@pytest.mark.parametrize("typed", ["004711", '"4711"', "'4711", "ch_4711"])
def test_reference_that_was_saved_as_text_gets_no_warning(typed):
    found = read_row({"result_field": "id"}, result=typed)
    assert (found.warnings, len(found.decisions)) == ([], 1)


def test_decomposed_key_is_also_tried_composed_and_its_result_stays_as_typed():
    (decision,) = read_row(key="cafe\u0301", result='"Zoe\u0308"').decisions
    composed = "caf\u00e9"  # codespell:ignore
    assert (decision.key, *decision.other_spellings) == ("cafe\u0301", composed)
    assert decision.result == '"Zoe\u0308"'


def test_duplicate_rows_with_different_decisions_conflict():
    (problem,) = read(save([*ROWS, ["007", "t8", "", "Reopen", "", ""]])).problems
    assert problem.startswith("row 6: '007' is also in row 3")


def test_unquoted_separator_in_a_cell_is_not_cut_off():
    (problem,) = read(b"key,token,decision,result\nk,t1,done,12,50\n").problems
    assert "more cells than the header" in problem


@pytest.mark.parametrize("encoding", ["cp1252", "cp1250", "utf-16", "utf-16-le"])
def test_other_encoding_needs_its_name(encoding):
    data = save(ROWS, encoding)
    with pytest.raises(UnreadableFile, match=r"is not UTF-8 text.*save it as UTF-8.*--encoding"):
        read(data)
    assert read(data, encoding=encoding) == read(save(ROWS))


def test_encoding_does_not_apply_to_a_file_that_declares_utf8():
    assert read(save(ROWS, "utf-8-sig"), encoding="cp1252") == read(save(ROWS))


def test_utf16_is_refused_under_the_name_of_a_code_page():
    with pytest.raises(UnreadableFile, match="is not cp1252 text; correct --encoding"):
        read(save(ROWS, "utf-16"), encoding="cp1252")


@pytest.mark.parametrize(
    ("data", "complaint"),
    [
        (b"\xd0\xcf\x11\xe0", "as .xlsx without a password"),
        (b"", "is empty"),
        (b"a,b\n", "no column named"),
        (b"key;decision\nk;done\n", "no column named 'token';"),
        (b"key,token,decision,Decision\n", "two columns"),
        (b'key,token,decision,note\nk,t1,reopen,"open\nj,t2,reopen,\n', "mark in row 2"),
    ],
)
def test_file_that_is_no_list_is_refused(data, complaint):
    with pytest.raises(UnreadableFile, match=complaint):
        read(data)


@pytest.mark.parametrize(
    "key", ["=1+1", "+1", "-1", "@a", "007", "1/2", "March/12", "März/3", "true", "'a", " a", "E5"]
)
def test_key_that_a_spreadsheet_would_convert_is_protected_and_read_back(key):
    cell = closed_csv.protect_text(key)
    assert (cell, read_row(key=cell).decisions[0].key) == (f"'{key}", key)


def test_plain_text_is_not_protected_and_every_separator_is_quoted():
    cells = map(closed_csv.protect_text, ["payments/12", '{"a":1}', "", "a;=b()"])
    assert closed_csv.format_row(cells) == 'payments/12,"{""a"":1}",,"a;=b()"\r\n'


@pytest.mark.parametrize("column", ["key", "token", "decision", "result", "state", "note"])
@pytest.mark.parametrize("text", ["x" * 9_000, "a" + "\u0315\u0300" * 30_000], ids=["x", "accents"])
def test_oversized_cell_is_refused_in_a_short_message(column, text):
    [problem] = read_row(**{column: text}).problems
    assert problem.startswith(f"row 2: the {column} ")
    assert "is too long" in problem
    assert len(problem) < 300


def test_long_invalid_result_is_shortened_in_the_message():
    [problem] = read_row(result='"\\' * 4_000).problems
    assert "is not JSON" in problem
    assert len(problem) < 500


def test_longest_result_and_a_long_note_without_a_decision_are_accepted():
    result = json.dumps("x" * (wire.RESULT_BYTES_MAX - 2))
    assert read_row(result=f" {result} ").decisions[0].result == result
    assert read_row(decision="", result="", note="x" * 50_000).problems == []


def test_cell_beyond_the_limit_of_the_csv_module_is_called_too_long():
    with pytest.raises(UnreadableFile, match=r"131,072 characters in row 2; shorten it$"):
        read_row(result="x" * 200_000)
