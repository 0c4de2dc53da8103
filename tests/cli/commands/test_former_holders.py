"""Tests of how `history`, `explain` and `closed` report a key's former holders, on `memory://`."""

from __future__ import annotations

import re
from datetime import datetime
from typing import Any

import pytest
from click.testing import CliRunner

import holdfast
from holdfast.cli import connection
from holdfast.cli.app import command
from holdfast.cli.commands import history
from holdfast.stores.memory import store

URL = "memory://former-holders"
HORIZON = "the history reaches back to 2026-11-23T09:00:00+00:00"


@pytest.fixture(autouse=True)
def held_from_monday_to_wednesday(monkeypatch: pytest.MonkeyPatch) -> None:
    now = ["2026-11-23T09:00Z"]
    monkeypatch.setattr(store, "_tables", {})
    monkeypatch.setattr(
        store, "wall_time_ms", lambda: int(datetime.fromisoformat(now[0]).timestamp()) * 1_000
    )
    for module in (connection, history):
        monkeypatch.setattr(module, "connect", lambda _: holdfast.connect(URL))
    with holdfast.connect_sync(URL, owner="anna") as client:
        with client.lock("k"):
            pass
        client.lock("k", on_unclean="refuse").acquire()
        now[0] = "2026-11-25T09:00Z"
        client.force_release("k", reason="hung", operator="olga")


def run(*words: str) -> Any:
    result = CliRunner().invoke(command, list(words), env={"COLUMNS": None})
    assert result.exit_code == 0, result.output
    return result


def test_history_of_a_time_range_without_events_shows_who_held_the_lock_throughout() -> None:
    result = run("history", "k", "--since", "2026-11-24", "--until", "2026-11-24T23:59")
    nothing, began, ended, horizon = result.stderr.splitlines()
    assert (result.stdout, "in this time range" in nothing, HORIZON in horizon) == ("", True, True)
    assert "before the range: 2026-11-23T09:00:00.000+00:00  granted  token 2  k  by anna" in began
    assert (
        "after the range: 2026-11-25T09:00:00.000+00:00  ended  token 2  k  by anna  forced"
        in ended
    )


def test_history_accepts_minimum_and_maximum_timestamps() -> None:
    result = run("history", "k", "--since", "0", "--until", "9999-12-31T23:59:59.999")
    assert (len(result.stdout.splitlines()), len(result.stderr.splitlines())) == (4, 1)


def test_cli_shows_the_last_holder_and_end_time_of_a_key_whose_outcome_is_unknown() -> None:
    told = run("explain", "k").stdout
    assert re.search(r"\(token 2\) forced; left by anna .*at 2026-11-25T09:00:00\+00:00;", told)
    assert "last held by anna" in told
    assert "2 grants since 2026-11-23T09:00:00+00:00" in told
    assert HORIZON in told
    row = run("closed").stdout.splitlines()[-1]
    assert "anna" in row
    assert "2026-11-25T09:00:00+00:00" in row
