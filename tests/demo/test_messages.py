"""Tests of how the demo reads message files: accepted formats, rejected files, and malformed lines."""

from __future__ import annotations

import json
from dataclasses import asdict
from typing import TYPE_CHECKING

import pytest
from hypothesis import given
from hypothesis import strategies as st

from demo.sample import sample_as_json_lines
from holdfast_demo.messages import message_file as module
from holdfast_demo.messages.message_file import (
    MalformedLine,
    Message,
    MessageFileError,
    read_messages,
)
from holdfast_demo.runner import SAMPLE_FILE

if TYPE_CHECKING:
    from pathlib import Path

GOOD = {
    "payment_id": "p-1",
    "customer": "1234",
    "action": "collect",
    "amount": 1999,
    "currency": "EUR",
}


def message_of(message: Message) -> dict[str, object]:
    return GOOD | asdict(message) | {"payment_id": message.payment}


def write(path: Path, *lines: object) -> Path:
    raw = [line if isinstance(line, bytes) else json.dumps(line).encode() for line in lines]
    path.write_bytes(b"\n".join(raw) + b"\n")
    return path


def test_json_lines_become_messages(tmp_path: Path) -> None:
    intake = read_messages(
        write(tmp_path / "m.jsonl", GOOD, b"", GOOD | {"note": "x", "action": "refund"})
    )
    assert tuple(intake.messages) == (
        Message("p-1", "1234", "collect", 1999, "EUR"),
        Message("p-1", "1234", "refund", 1999, "EUR"),
    )
    assert intake.malformed_count == 0
    assert [message.order.key for message in intake.messages] == [
        "payments/p-1/collect",
        "payments/p-1/refunds/default",
    ]


HEADER = "payment_id,customer,action,amount,currency"
TABLE = f"{HEADER}\np1,Zoë Müller,collect,1999,EUR\np2,Ben,collect,500,EUR\n"
IN_TABLE = (
    Message("p1", "Zoë Müller", "collect", 1999, "EUR"),
    Message("p2", "Ben", "collect", 500, "EUR"),
)


def test_csv_rows_are_parsed_by_header_names(tmp_path: Path) -> None:
    path = tmp_path / "m.CSV"
    path.write_bytes(
        b"\xef\xbb\xbfPayment ID,amount,currency,ACTION,customer,note\r\n"
        b'"p,1", 1999 ,eur,Collect,1234,\r\n'
        b"\r\n"
        b"p-2,,EUR,collect,1234,\r\n"
        b"p-3,5,EUR,collect,1234\r\n"
        b'p-4,5,EUR,collect,"a"b,\r\n'
        b"p-5,5,EUR,refund,77,,,\r\n"
        b"p-6,5,EUR,refund,77,,7\r\n"
        b",,,,,\r\n"
    )
    intake = read_messages(path)
    assert tuple(intake.messages) == (
        Message("p,1", "1234", "collect", 1999, "EUR"),
        Message("p-3", "1234", "collect", 5, "EUR"),
        Message("p-5", "77", "refund", 5, "EUR"),
    )
    assert [bad.line for bad in intake.malformed] == [4, 6, 8]
    assert intake.malformed[0].reason == "amount: missing"
    assert intake.malformed[2].reason.startswith("7 fields where the header has 6; a cell with ','")


@pytest.mark.parametrize(
    "data",
    [
        TABLE.encode(),
        TABLE.encode("utf-8-sig"),
        TABLE.replace(",", ";").encode(),
        TABLE.replace(",", "\t").encode(),
        TABLE.replace("\n", "\r\n").encode(),
        TABLE.replace("\n", "\r").encode(),
        f"sep=,\n{TABLE}".encode(),
        f"sep=;\n{TABLE.replace(',', ';')}".encode(),
        f"Payments March 2026;;;;\n\n{TABLE.replace(',', ';')}".encode(),
        TABLE.replace("currency\n", "currency,Größe\n").encode("utf-8"),
        TABLE.replace("p1", '"=""p1"""').encode(),
        TABLE.replace("Zoë", "Zoe\u0308").replace("Ben", "Ben\u00a0").encode(),
        json.dumps([message_of(each) for each in IN_TABLE]).encode(),
        json.dumps([message_of(each) for each in IN_TABLE], indent=2).encode(),
        "\n".join(json.dumps(message_of(each), indent=2) for each in IN_TABLE).encode(),
        "\n".join(json.dumps(message_of(each)) for each in IN_TABLE).encode("utf-8-sig"),
    ],
    ids=[
        "as it is", "marked", "semicolons", "tabs", "CRLF", "CR", "sep=,", "sep=;", "title", "columns",
        "text as a formula", "spelled otherwise", "JSON array", "pretty JSON array", "pretty JSON objects", "marked JSON Lines",
    ],
)  # fmt: skip
@pytest.mark.parametrize("name", ["m.csv", "m.txt", "m.jsonl"])
def test_file_format_is_detected_from_content(tmp_path: Path, data: bytes, name: str) -> None:
    path = tmp_path / name
    path.write_bytes(data)
    intake = read_messages(path)
    assert (tuple(intake.messages), intake.malformed) == (IN_TABLE, ())


@pytest.mark.parametrize("separator", ",;\t")
@pytest.mark.parametrize("title", ['"Report', 'Report,"March', 'sep=,\n"Report\n'])
def test_csv_header_is_found_below_a_title_with_an_unclosed_quotation_mark(
    tmp_path: Path, title: str, separator: str
) -> None:
    path = tmp_path / "m.csv"
    table = TABLE.replace("Ben", '"Ben"').replace(",", separator)
    path.write_text(f"{title}\n{table}bad\n", encoding="utf-8")
    intake = read_messages(path)
    assert tuple(intake.messages) == IN_TABLE
    assert [bad.line for bad in intake.malformed] == [title.count("\n") + 5]


def test_a_line_break_inside_quotes_belongs_to_its_cell(tmp_path: Path) -> None:
    path = tmp_path / "m.csv"
    path.write_text(
        f'{HEADER},note\np1,a,collect,1,EUR,"old:\np0,a,collect,9,EUR,x\n"\np2,b,collect,2,EUR,\nbad\n'
    )
    intake = read_messages(path)
    assert [message.payment for message in intake.messages] == ["p1", "p2"]
    assert [bad.line for bad in intake.malformed] == [6]


def rows(*lines: str) -> bytes:
    return "\n".join((HEADER, *lines, "")).encode()


@pytest.mark.parametrize(
    ("data", "words"),
    [
        (
            rows("8.8E+15,a,collect,100,EUR"),
            r"line 2: payment_id '8\.8E\+15' is a long number that a spreadsheet has rounded",
        ),
        (
            rows("p1,8,8E+15,collect,100,EUR").replace(b"8,8E", b'"8,8E').replace(b"15,", b'15",'),
            r"line 2: customer '8,8E\+15'",
        ),
        (
            rows("#NAME?,a,collect,100,EUR"),
            "line 2: payment_id '#NAME[?]' is a spreadsheet error marker",
        ),
        (
            rows("0071,a,collect,5,EUR", "72,b,collect,5,EUR"),
            "line 3: .* leading zeros.* write '0072'",
        ),
        (
            rows("71.0,a,collect,5,EUR", "72.0,b,collect,5,EUR"),
            "line 2: .* was converted to a floating-point number",
        ),
        (
            rows(*(f"{number}00,a,collect,5,EUR" for number in range(10**14, 10**14 + 3))),
            "line 2: .* ends in zeros, as all long ids in this file do: a spreadsheet keeps 15 digits",
        ),
        (
            rows("p1,a,collect,29,EUR", "p2,a,collect,514.47,EUR"),
            "line 3: amount '514.47' is not in minor",
        ),
        (rows('p1,a,collect,"1.999,00",EUR'), "line 2: amount '1.999,00' is not in minor units"),
        (rows("p1,a,collect,€29,EUR"), "line 2: amount '€29' is not in minor units"),
        (
            rows("p1,a,collect,1E+05,EUR"),
            r"line 2: amount '1E\+05' is a long number that a spreadsheet has rounded",
        ),
        (
            rows("p1,a,collect,5,EUR", "p1 ,b,collect,5,EUR"),
            "line 3: payment 'p1' .* is not payment 'p1' of line 2 .*the same customer",
        ),
        (
            rows("p1,a,collect,5,EUR", "p1,a,collect,6,EUR"),
            "all collect messages of a payment must have the same amount",
        ),
        (
            rows("p1,a,collect,5,EUR", "p1,a,refund,5,USD"),
            "all messages of a payment must have the same customer and currency",
        ),
        (
            rows("p1,a,collect,5,EUR", "p1,a,refund,2,EUR", "p1,a,refund,3,EUR"),
            "line 4: payment 'p1' .* is not payment 'p1' of line 3",
        ),
        (
            rows("P1,a,collect,5,EUR", "p1,a,collect,5,EUR"),
            "differ in capitals or leading zeros only",
        ),
        (
            f"{HEADER},amount\np1,a,collect,5,EUR,6\n".encode(),
            "line 1: the header has two columns named 'amount'",
        ),
        (f"p1,a,collect,5,EUR\n{HEADER}\n".encode(), "line 2: the header is below data"),
        (
            rows('p1,"a,collect,5,EUR', "p2,b,collect,5,EUR"),
            "line 2: a quotation mark opens a cell",
        ),
        (
            rows("p1,Zoë,collect,5,EUR").decode().encode("cp1252"),
            r"m.csv: is not UTF-8 text \(line 2 has the byte 0xEB\); save it as UTF-8",
        ),
        (
            rows("p1,a,collect,5,EUR").decode().encode("utf-16-le"),
            "line 1 has the byte 0x00",
        ),
        (b"PK\x03\x04\x14\0", 'in Excel: "CSV UTF-8"'),
        (b'[{"payment_id":"p1"},\n', "line 2: the array ends without its ]"),
        (b'[{"payment_id":"p1"},\n{"payment_id"]', "line 2: invalid JSON"),
        (
            json.dumps(GOOD | {"amount": 19.99}).encode(),
            "line 1: amount '19.99' is not in minor units",
        ),
        (json.dumps(GOOD | {"payment_id": 8.8e15}).encode(), "line 1: payment_id"),
    ],
)
def test_ambiguous_message_file_is_rejected_with_line_and_value(
    tmp_path: Path, data: bytes, words: str
) -> None:
    """The demo must reject a file of payment messages that can be read in more than one way.

    Guessing the meaning could charge a wrong amount or skip a payment as a duplicate.
    """
    path = tmp_path / "m.csv"
    path.write_bytes(data)
    with pytest.raises(MessageFileError, match=words):
        read_messages(path)


def test_numeric_looking_payment_ids_are_preserved(tmp_path: Path) -> None:
    ids = ["7.0", "7.1", "071", "72", "1234", "12e5", "1e10", "1" * 16, "10" * 8]
    path = tmp_path / "m.csv"
    path.write_bytes(rows(*(f"{each},a,collect,5,EUR" for each in ids)))
    assert [message.payment for message in read_messages(path).messages] == ids


def test_error_for_conflicting_rows_lists_the_first_three_and_counts_the_rest(
    tmp_path: Path,
) -> None:
    path = tmp_path / "m.csv"
    path.write_bytes(rows(*(f"p{n % 10},a,collect,{n + 1},EUR" for n in range(30))))
    with pytest.raises(MessageFileError) as refused:
        read_messages(path)
    lines = str(refused.value).splitlines()
    assert [line.rpartition("line ")[0].count("line 1") for line in lines[:3]] == [1, 1, 1]
    assert lines[3] == "and 17 more"


def test_reader_reports_progress_fraction(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "_PROGRESS_LINES", 2)
    told: list[float] = []
    read_messages(write(tmp_path / "m.jsonl", *[GOOD] * 5), told.append)
    assert len(told) == 2
    assert told == sorted(told)
    assert told[-1] == 1.0


def test_a_csv_file_without_its_header_is_refused(tmp_path: Path) -> None:
    path = write(tmp_path / "m.csv", b"p-1,1234,collect,5,EUR")
    with pytest.raises(MessageFileError, match="line 1: the header lacks payment_id, customer"):
        read_messages(path)


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        (b"{", "not a JSON object"),
        (b"[1]", "not a JSON object"),
        (b"[" * 5000, "not a JSON object"),
        (b'"' + b"x" * 9000 + b'"', "longer than 8192 characters"),
        ({key: GOOD[key] for key in GOOD if key != "amount"}, "amount: missing"),
        (GOOD | {"amount": "5"}, "amount: an integer"),
        (GOOD | {"amount": True}, "amount: an integer"),
        (GOOD | {"amount": 0}, "amount: between"),
        (GOOD | {"amount": 10**12 + 1}, "amount: between"),
        (GOOD | {"currency": "€"}, "currency: three letters"),
        (b'{"payment_id":"p","amount":5,"amount":6}', "amount: appears twice"),
        (GOOD | {"customer": "a\u200bb"}, "customer: contains a zero width space"),
        (GOOD | {"action": "capture"}, "action: collect or refund"),
        (GOOD | {"action": ["collect"]}, "action: collect or refund"),
        (GOOD | {"payment_id": ""}, "payment_id: 1 to 256"),
        (GOOD | {"payment_id": 7}, "payment_id: text"),
        (GOOD | {"customer": "a\nb"}, "customer: contains a control"),
        (GOOD | {"customer": "\ud800"}, "customer: not valid Unicode"),
        (GOOD | {"customer": "é" * 101}, "customer: 1 to 200"),
    ],
)
def test_malformed_line_is_reported_and_skipped(tmp_path: Path, line: object, reason: str) -> None:
    intake = read_messages(write(tmp_path / "m.jsonl", GOOD, line, GOOD))
    assert len(intake.messages) == 2
    assert intake.malformed_count == 1
    assert intake.malformed[0].line == 2
    assert reason in intake.malformed[0].reason


def test_malformed_lines_are_all_counted_but_only_first_20_kept(tmp_path: Path) -> None:
    intake = read_messages(write(tmp_path / "m.jsonl", *[b"no"] * 50))
    assert (len(intake.malformed), intake.malformed_count) == (20, 50)
    assert intake.malformed[0] == MalformedLine(1, "not a JSON object")


def test_unreadable_message_file_raises_descriptive_error(tmp_path: Path) -> None:
    with pytest.raises(MessageFileError, match=r"none\.jsonl: No such file"):
        read_messages(tmp_path / "none.jsonl")
    with pytest.raises(MessageFileError, match="Is a directory"):
        read_messages(tmp_path)


def test_too_many_messages_are_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MESSAGES_MAX", 2)
    with pytest.raises(MessageFileError, match="more than 2 messages"):
        read_messages(write(tmp_path / "m.jsonl", GOOD, GOOD, GOOD))


def test_oversized_message_file_is_rejected_before_parsing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "MESSAGES_MAX", 2)
    monkeypatch.setattr(module, "_MessageValidator", None)
    with pytest.raises(MessageFileError, match="more than 2 messages"):
        read_messages(write(tmp_path / "m.jsonl", *[GOOD] * 60))


@given(st.binary(max_size=300), st.sampled_from(["m.jsonl", "m.csv"]))
def test_arbitrary_bytes_never_crash_message_reader(
    tmp_path_factory: pytest.TempPathFactory, raw: bytes, name: str
) -> None:
    path = tmp_path_factory.mktemp("any") / name
    path.write_bytes(b"payment_id,customer,action,amount,currency\n" * (name == "m.csv") + raw)
    try:
        intake = read_messages(path)
    except MessageFileError:
        return
    assert len(intake.malformed) == min(intake.malformed_count, 20)


@pytest.mark.parametrize("column", ["refund_id", "Refund ID"])
@pytest.mark.parametrize("form", ["jsonl", "json", "csv"])
def test_refund_id_column_is_optional_and_is_ignored_for_collect_messages(
    tmp_path: Path, form: str, column: str
) -> None:
    rows = [GOOD | {column: "x"}]
    rows += [GOOD | {"action": "refund", column: each} for each in ("r1", " r1 ", 2, "")]
    lines = {
        "jsonl": map(json.dumps, rows),
        "json": [json.dumps(rows)],
        "csv": [",".join(rows[0]), *(",".join(map(str, row.values())).rstrip(",") for row in rows)],
    }
    path = tmp_path / f"m.{form}"
    path.write_text("\n".join(lines[form]))
    ids = [each.order.refund_id for each in read_messages(path).messages]
    assert ids == ["", "r1", "r1", "2", "default"]


@pytest.mark.parametrize("refund_id", [None, "r1"])
def test_file_that_lists_the_same_refund_with_two_amounts_is_rejected(
    tmp_path: Path, refund_id: str | None
) -> None:
    refund = GOOD | {"action": "refund", "refund_id": refund_id}
    with pytest.raises(MessageFileError, match=r"line 3.*need different values of refund_id"):
        read_messages(write(tmp_path / "m.jsonl", GOOD, refund, refund | {"amount": 5}))


def test_committed_sample_matches_generator_output() -> None:
    assert SAMPLE_FILE.read_text() == sample_as_json_lines(), "run `make generate`"


def test_sample_file_contains_charges_refunds_and_duplicate_messages() -> None:
    intake = read_messages(SAMPLE_FILE)
    orders = [message.order for message in intake.messages]
    assert intake.malformed_count == 0
    assert len(orders) >= 300
    assert len(orders) == 2 * len(set(orders))
    refunds = {message for message in intake.messages if message.action == "refund"}
    assert len({(each.payment, each.amount) for each in refunds}) < len(refunds)
    assert len({message.customer for message in intake.messages}) >= 50
    assert {message.action for message in intake.messages} == {"collect", "refund"}
    collects = {message.payment for message in intake.messages if message.action == "collect"}
    assert all(message.payment in collects for message in intake.messages), (
        "every refund has its collect"
    )
