"""Tests that the CLI escapes untrusted text, so that it cannot control the terminal or forge output lines."""

from __future__ import annotations

import io
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

import holdfast
from holdfast.cli.commands import doctor
from holdfast.cli.formatting import format_lock
from holdfast.cli.output import print_json, print_line, print_notice
from holdfast.cli.run import lock_runner
from holdfast.monitoring.health.diagnosis import Finding
from holdfast.results.parsing import parse_lock_info
from holdfast.runtime.text.escaping import escape_unprintable, escape_unprintable_in_json
from holdfast_coordinator.process import logs
from holdfast_coordinator.process.logs import LogSettings

EVIL = "a\x1b[2J\x9b2J\u202eb\u2028forged\u200b\nline"


@given(text=st.text())
def test_escaping_turns_any_text_into_one_printable_line(text: str) -> None:
    assert escape_unprintable(text).isprintable()
    document = json.dumps([text], ensure_ascii=False)
    assert escape_unprintable_in_json(document).isprintable()
    assert json.loads(escape_unprintable_in_json(document)) == [text]


def test_printable_unicode_is_not_escaped() -> None:
    assert escape_unprintable("größe 支払い/1 'x'") == "größe 支払い/1 'x'"


def test_cli_output_escapes_control_characters(capsys: pytest.CaptureFixture[str]) -> None:
    holder = {"token": 1, "session_ref": "r", "owner": EVIL, "context": EVIL, "mode": "exclusive"}
    raw = {"key": "k", "holders": [holder], "checkpoint": {"token": 1, "value": EVIL}}
    lines = list(format_lock(parse_lock_info(raw)))
    for line in lines:
        print_line(line)
    print_json(raw)
    print_notice(EVIL)
    told = capsys.readouterr()
    assert all(line.isprintable() for line in (told.out + told.err).split("\n"))
    assert len(told.out.splitlines()) == len(lines) + 1
    assert json.loads(told.out.splitlines()[-1]) == raw


def test_lock_conflict_message_escapes_holder_fields(capsys: pytest.CaptureFixture[str]) -> None:
    holder = holdfast.Holder(1, "r", EVIL, "exclusive", 4.2)
    print_notice(
        lock_runner.describe_conflict("k", holdfast.NotAcquired("held", holders=(holder,)))
    )
    told = capsys.readouterr().err
    assert told.count("\n") == 1
    assert told.rstrip("\n").isprintable()


def test_doctor_escapes_text_reported_by_nodes(capsys: pytest.CaptureFixture[str]) -> None:
    doctor._print_finding(Finding("answers", "bad", (EVIL,), EVIL, EVIL))
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) == 2
    assert all(line.isprintable() for line in lines)


@pytest.mark.parametrize("form", ["console", "json"])
def test_node_log_escapes_control_characters(form: str) -> None:
    import structlog

    stream = io.StringIO()
    logs.configure_logging(LogSettings(format=form), "n1", stream)  # type: ignore[arg-type]
    try:
        structlog.get_logger("holdfast.audit").warning("audit", reason=EVIL, tokens=[1])
    finally:
        structlog.reset_defaults()
    lines = stream.getvalue().rstrip("\n").split("\n")
    assert len(lines) == 1
    assert lines[0].isprintable()
