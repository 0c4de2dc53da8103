"""Tests of `holdfast records export` and `import`: the file format, conflicts, interruptions and errors."""

from __future__ import annotations

import fcntl
import gzip
import hashlib
import io
import json
import uuid
from pathlib import Path

import pytest
from click.testing import CliRunner

import holdfast
from holdfast import wire
from holdfast.cli import connection, output
from holdfast.cli.app import command
from holdfast.cli.commands import history
from holdfast.cli.records import record_file, record_transfer
from holdfast.table.portable import PortableDoubt, PortableRecord
from kit.cluster import run_in_background
from kit.command import run, run_for_json

FIXTURE = Path(__file__).parents[2] / "fixtures/records/format-1.jsonl"
EXPORT = FIXTURE.read_bytes()
LINES = EXPORT.splitlines(keepends=True)
FLOOR = json.loads(LINES[-1])["floor"]
IMPORT = ("records", "import", "--operator", "olga")


class Declined(Exception):
    pass


@pytest.fixture
def hf(monkeypatch):
    """Yield a client of an empty in-memory store, and make the CLI commands connect to the same store."""
    address = f"memory://{uuid.uuid4().hex}"
    monkeypatch.setattr(connection, "connect_blocking", lambda _: holdfast.connect_sync(address))
    for module in (connection, history):
        monkeypatch.setattr(module, "connect", lambda _: holdfast.connect(address))
    monkeypatch.setattr(record_transfer, "RETRY_PAUSE_SECONDS", 0)
    with holdfast.connect_sync(address) as client:
        yield client


class Pipe(io.BytesIO):
    def seekable(self):
        return False


def import_stream(stream, *options):
    return CliRunner().invoke(command, [*IMPORT, "-", *options], input=stream)


def build_export(records, prefix=""):
    stream = io.BytesIO()
    writer = record_file.ExportWriter(stream, record_file.Header(1, prefix, 7, "sqlite", ""))
    writer.write(records, 9)
    writer.finish()
    return stream.getvalue()


def build_results(count, result="1"):
    return [PortableRecord(f"p/{number:04}", "d", result, 600_000) for number in range(count)]


def fail_imports(monkeypatch, errors):
    """Make each call of `import_records` raise the next of `errors`; a None, or the end of the list, lets it succeed."""
    original, remaining = holdfast.Client.import_records, iter(errors)

    def import_records(*arguments, **options):
        if (error := next(remaining, None)) is not None:
            raise error
        return original(*arguments, **options)

    monkeypatch.setattr(holdfast.Client, "import_records", import_records)


def test_stored_export_of_format_1_imports_with_results_doubts_digests_and_floor(hf):
    summary = run_for_json(*IMPORT, FIXTURE)
    assert (summary["complete"], summary["outcomes"]["added"]) == (True, 6)

    def find(payment: str, amount: int):
        return {"found": amount}

    @hf.once("payments/{payment}", keep=True, final=(Declined,), recover=find, verify=False)
    def collect(payment: str, amount: int) -> dict:
        raise AssertionError("the work ran again")

    assert collect("münchen", 500) == {"charge": "ch_1", "payer": "Zoë 🙂"}
    with pytest.raises(Declined):
        collect("declined", 500)
    with pytest.raises(holdfast.PayloadMismatch):
        collect("paid", 999)
    hf.reconcile(collect, older_than=0)
    assert hf.read_lock("payments/doubt").closed.result == '{"found":500}'
    assert hf.read_lock("payments/pending").closed.by == "pending"
    assert hf.read_lock("payments/renewed").generation == FLOOR
    with hf.lock("any") as grant:
        assert grant.fence > FLOOR


def test_records_pass_through_sqlite_unchanged_and_a_repeat_adds_nothing(tmp_path):
    store = ("--endpoints", f"sqlite:///{tmp_path / 'locks.db'}")
    first = run(*IMPORT, FIXTURE, *store)
    assert "creating a new store" in first.stderr
    assert "a verification period of 30 d has begun for all keys" in first.stdout
    assert "incarnation" not in first.stdout
    assert run_for_json(*IMPORT, FIXTURE, *store)["outcomes"]["unchanged"] == 6
    exported = run("records", "export", *store).stdout_bytes
    assert str(tmp_path).encode() not in exported

    def describe(line):
        record = json.loads(line)
        kept = record.get("doubt", {}).get("arguments")
        return kept, *map(record.get, ("key", "digest", "result", "generation"))

    assert list(map(describe, exported.splitlines())) == list(map(describe, LINES))
    refused = run("records", "export", tmp_path / "locks.db", "--force", *store)
    assert (refused.exit_code, "the store itself" in refused.stderr) == (2, True)


def test_export_of_several_pages_is_private_and_reports_progress(hf, tmp_path, monkeypatch):
    monkeypatch.setattr(record_transfer, "RECORDS_PER_PAGE_MAX", 2)
    monkeypatch.setattr(output, "PROGRESS_SECONDS", 0)
    assert "imported 6 of 6 records so far" in run(*IMPORT, FIXTURE).stderr
    file = tmp_path / "out.jsonl"
    result = run("records", "export", file, "--prefix", "payments/p", "--json")
    assert json.loads(result.stdout)["records"] == 2
    result = run("records", "export", file, "--force")
    assert "exported 4 records so far" in result.stderr
    assert "exported 6 records (3 with a result, 2 in doubt or pending)" in result.stdout
    assert (list(tmp_path.iterdir()), file.stat().st_mode & 0o777) == ([file], 0o600)
    assert run_for_json(*IMPORT, file)["outcomes"]["unchanged"] == 6


def test_export_replaces_no_file_and_no_running_export_but_an_abandoned_one(hf, tmp_path):
    file, partial = tmp_path / "out", tmp_path / "out.partial"
    with partial.open("w") as running:
        fcntl.flock(running, fcntl.LOCK_EX)
        assert "another process is writing" in run("records", "export", file).stderr
    assert "an interrupted command had left" in run("records", "export", file).stderr
    file.write_text("mine")
    result = run("records", "export", file)
    assert (result.exit_code, "--force" in result.stderr, file.read_text()) == (2, True, "mine")


def test_failed_export_keeps_the_earlier_file_and_leaves_no_other(hf, tmp_path, monkeypatch):
    def refuse(*_, **__):
        raise holdfast.Unreachable("no node responded")

    monkeypatch.setattr(holdfast.Client, "read_records", refuse)
    (file := tmp_path / "out").write_text("earlier")
    assert run("records", "export", file, "--force").exit_code == 69
    assert (list(tmp_path.iterdir()), file.read_text()) == ([file], "earlier")


@pytest.mark.parametrize("words", ["records export", "verification", "doctor"])
def test_missing_sqlite_file_is_an_error_and_is_not_created(words, tmp_path):
    result = run(*words.split(), "--endpoints", f"sqlite:///{tmp_path / 'lokcs.db'}")
    assert (result.exit_code, "there is no file" in result.stderr) == (2, True)
    assert list(tmp_path.iterdir()) == []


def test_empty_export_warns_and_its_import_sets_floor_and_period(hf):
    result = run("records", "export", "--prefix", "pay/")
    assert (result.exit_code, "has no records whose key starts" in result.stderr) == (0, True)
    result = import_stream(Pipe(build_export([], "pay/")))
    assert (result.exit_code, "the export has no records" in result.stderr) == (0, True)
    assert [(each.prefix, each.cause) for each in hf.verification_periods()] == [("pay/", "import")]
    with hf.lock("any") as grant:
        assert grant.fence > 9


READABLE = {
    "bom and crlf": b"\xef\xbb\xbf" + EXPORT.replace(b"\n", b"\r\n"),
    "gzip": gzip.compress(EXPORT),
    "blank lines": b"\n" + EXPORT.replace(b"\n", b" \n\n"),
    "reformatted": "\n".join(
        json.dumps(json.loads(each), sort_keys=True, ensure_ascii=False) for each in LINES
    ).encode(),
    "no last newline": EXPORT.rstrip(),
}


@pytest.mark.parametrize("form", READABLE)
def test_export_saved_in_another_form_is_imported_from_a_pipe(hf, form):
    assert import_stream(Pipe(READABLE[form])).exit_code == 0
    assert len(hf.read_records().records) == 6


FAULTY = {
    "it is empty": b"",
    "cut off after line 7": b"".join(LINES[:-1]),
    "line 3: it is cut off or damaged": b"".join(LINES[:3])[:-30],
    "lines 1 to 8: the checksum does not match": EXPORT.replace(b"ch_1", b"ch_2"),
    "the checksum does not match": EXPORT.replace(b'6,"floor":1', b'6,"floor":2'),
    "records were removed or added (5 so far, not 6)": b"".join(LINES[:2] + LINES[3:]),
    "line 2: the record is invalid (the key is not below": EXPORT.replace(b'x":""', b'x":"a"'),
    "is not UTF-8 text (line 5 has the byte 0xE4)": EXPORT.replace(b"/paid", b"/p\xe4id"),
    "line 8: it is cut off or damaged (JSON is malformed: trailing comma": EXPORT[:-2] + b",}",
    "line 9: text follows the end line": EXPORT * 2,
    "is not the header of an export": b"".join(LINES[1:]),
    "line 1: the header is invalid": EXPORT.replace(b'"prefix":"",', b""),
    "has format 2": EXPORT.replace(b'"format":1', b'"format":2'),
    "which has one JSON object on each line": b'{"line":"trail","format":1}\n',
    "line 1: 'key,state,token' is not the header": b"key,state,token\r\n",
    "is not the header": b'{"a":' + b"[" * 60_000,
    "line 2: it has more than 65,536 characters": LINES[0] + b"x" * 70_000,
    "only blank lines": b"\n" * 2_000,
    "cut off or damaged after line": gzip.compress(EXPORT)[:-4],
    "(line 1 has the byte 0xFF); save it as UTF-8": b"\xff\xfe"
    + EXPORT.decode().encode("utf-16-le"),
    "(line 1 has the byte 0x00); save it as UTF-8": EXPORT.decode().encode("utf-16-le"),
    "or write an export with `holdfast records export`": b"SQLite format 3\0",
}


@pytest.mark.parametrize("message", FAULTY)
def test_faulty_file_is_named_and_nothing_is_imported(hf, message):
    result = import_stream(io.BytesIO(FAULTY[message]))
    assert (result.exit_code, message in result.stderr) == (2, True), result.stderr
    assert (hf.read_records().records, hf.verification_periods()) == ([], [])


def test_late_damage_stops_a_file_at_once_and_a_pipe_before_the_damaged_block(hf, monkeypatch):
    monkeypatch.setattr(record_file, "BLOCK_RECORDS", 2)
    whole = build_export(build_results(4))
    damaged = whole.replace(b"p/0003", b"p/0009")
    assert (import_stream(io.BytesIO(damaged)).exit_code, hf.read_records().records) == (2, [])
    result = import_stream(Pipe(damaged))
    assert (result.exit_code, "lines 5 to 7" in result.stderr) == (1, True)
    assert "the import is incomplete" in result.stderr
    assert [each.key for each in hf.read_records().records] == ["p/0000", "p/0001"]
    assert import_stream(Pipe(whole)).exit_code == 0
    assert len(hf.read_records().records) == 4


def test_conflicts_change_nothing_and_are_listed_up_to_a_bound_or_in_full(hf):
    hf.import_records(build_results(25), floor=0, operator="olga")
    export = build_export(build_results(26, "\x1b[2J"))
    result = import_stream(Pipe(export))
    assert (result.exit_code, result.stdout.count("conflict: p/")) == (1, 20)
    assert "\x1b" not in result.output
    assert "25 conflicts" in result.stderr
    assert "--all-conflicts" in result.stderr
    result = import_stream(Pipe(export), "--all-conflicts", "--json")
    *conflicts, summary = map(json.loads, result.stdout.splitlines())
    assert [each["outcome"] for each in conflicts] == ["other_result"] * 25
    assert (summary["conflicts"], summary["first_conflicts"]) == (25, conflicts[:20])
    assert [each.result for each in hf.read_records().records] == ["1"] * 25 + ["\x1b[2J"]


def test_import_retries_an_outage_an_unknown_outcome_and_a_rate_limit(hf, monkeypatch):
    errors = [holdfast.Unreachable("down"), holdfast.UnknownOutcome("lost")]
    fail_imports(monkeypatch, [None, *errors, holdfast.LimitReached("slow", retry_after=0)])
    assert import_stream(Pipe(build_export(build_results(501)))).exit_code == 0
    assert len(hf.read_records().records) == 501


@pytest.mark.parametrize(
    ("errors", "code"),
    [
        ([KeyboardInterrupt()], 130),
        ([holdfast.LimitReached("done_max")], 1),
        ([holdfast.UnknownOutcome("lost")] * record_transfer.TRIES_MAX, 69),
    ],
)
def test_interrupted_import_says_so_and_a_repeat_completes_it(hf, monkeypatch, errors, code):
    monkeypatch.setattr(record_transfer, "RECORDS_PER_IMPORT_MAX", 4)
    fail_imports(monkeypatch, [None, *errors])
    result = run(*IMPORT, FIXTURE)
    assert (result.exit_code, "stopped after 4 records" in result.stdout) == (code, True)
    outcomes = run_for_json(*IMPORT, FIXTURE)["outcomes"]
    assert (outcomes["unchanged"], outcomes["added"]) == (4, 2)


@pytest.mark.parametrize("words", [("records", "export"), (*IMPORT, FIXTURE), ("verification",)])
def test_redis_is_refused_with_the_reason(words, tmp_path):
    result = run(*words, "--endpoints", f"unix://{tmp_path}/redis.sock")
    assert (result.exit_code, result.stdout) == (1, "")
    assert "no records to move or to verify" in result.stderr


def test_history_and_explain_tell_an_import_from_a_resolution(hf):
    run(*IMPORT, FIXTURE)
    for words in ("history", "explain"):
        assert "olga imported its result from another store" in run(words, "payments/paid").stdout
        shown = run(words, "payments/doubt").stdout
        assert "olga imported its record, which has no result" in shown
        assert "reopened" not in shown
    token = hf.read_lock("payments/doubt").closed.token
    hf.resolve("payments/doubt", token=token, reason="imported", operator="ann", result="1")
    assert "marked done  operator ann: imported" in run("history", "payments/doubt").stdout


def test_reopening_a_listed_key_is_not_taken_as_applied_by_the_event_of_its_import(hf, tmp_path):
    doubt = PortableRecord("p/0000", "d", doubt=PortableDoubt("expired"))
    hf.import_records([doubt], floor=0, operator="olga")
    token = hf.read_lock(doubt.key).closed.token
    (file := tmp_path / "list.csv").write_text(f"key,token,decision\n{doubt.key},t{token},reopen\n")
    hf.import_records(build_results(1), floor=0, operator="olga")
    result = run("resolve", "--from", file, "--yes", "--reason", "r", "--operator", "ann")
    assert (result.exit_code, "it has changed" in result.output) == (1, True)


ACCESS = """
access:
  identities:
    - {name: admin, bearer_sha256: [%s], may: [{rights: [admin, read, force, acquire]}]}
    - {name: worker, bearer_sha256: [%s], may: [{rights: [acquire], prefixes: [p/]}]}
"""


def test_cluster_takes_the_largest_records_and_refuses_an_identity_without_the_rights(
    new_cluster, monkeypatch
):
    admin, worker = "a" * 40, "w" * 40
    hashes = tuple(hashlib.sha256(each.encode()).hexdigest() for each in (admin, worker))
    prefix, fillers = '"' * 500, ("\x01", "\x7f", '"', "é", "🙂")
    records = [
        PortableRecord(
            f"{prefix}{number:012}",
            "d",
            filler * (wire.RESULT_BYTES_MAX // len(filler.encode())),
            10**6,
        )
        for number, filler in enumerate(sorted(fillers * 20))
    ]
    export = build_export(records, prefix)
    monkeypatch.setattr(connection, "REQUEST_TIMEOUT_SECONDS", 60.0)
    cluster = new_cluster(nodes=1, settings=ACCESS % hashes)
    with run_in_background(cluster):
        monkeypatch.setenv("HOLDFAST_ENDPOINTS", cluster.endpoints)
        monkeypatch.setenv("HOLDFAST_BEARER", worker)
        for result in (import_stream(Pipe(export)), run("records", "export")):
            assert (result.exit_code, "admin" in result.stderr) == (1, True), result.output
        monkeypatch.setenv("HOLDFAST_BEARER", admin)
        assert import_stream(Pipe(export)).exit_code == 0
        exported = run("records", "export").stdout_bytes
        report = json.loads(run("doctor", "--seconds", "0.1", "--json").stdout)
    assert exported.isascii()
    (block,) = record_file.ExportReader(io.BytesIO(exported)).read_blocks()
    assert [each.result for each, _ in block.records] == [each.result for each in records]
    assert [(each["prefix"], each["cause"]) for each in report["periods"]] == [(prefix, "import")]
