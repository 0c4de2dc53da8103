"""Tests of common command-line mistakes: an unset variable in a key, a mistyped SQLite file and a guessed command."""

from __future__ import annotations

import re

import click
import pytest

from holdfast.cli import app
from holdfast.cli.run import lock_runner
from kit.command import run

WHY = "--reason=checked --operator=ops"


@pytest.mark.parametrize(
    "key",
    ["reports/", "/x", "a//b", "job:", "a::b", "pay-", "a--b", "pay_", "a/.csv", "a/-/b", "id=", "s3:///b", "s3://"],
)  # fmt: skip
def test_key_with_an_empty_part_is_warned_of(key, capsys):
    lock_runner.warn_of_empty_key_part(key)
    assert f"the key {key!r} has an empty part" in capsys.readouterr().err


@pytest.mark.parametrize(
    "key",
    [
        "k",
        "a/2026-12-27T03:00.csv",
        "a_b:c=d",
        "s3://b/c",
        "h/[::1]",
        "pi_3Ab-_x",
        "a/1B2M2Y8AsgTpgAmY7PhCfg==",
    ],
)
def test_key_without_an_empty_part_is_not_warned_of(key, capsys):
    lock_runner.warn_of_empty_key_part(key)
    assert capsys.readouterr().err == ""


@pytest.mark.slow
@pytest.mark.parametrize("words", ["lock -q", "once -q", "elect"])
def test_command_warns_of_an_empty_key_part_even_if_quiet_and_runs(words, tmp_path):
    result = run(*words.split(), f"--endpoints=sqlite:///{tmp_path}/locks.db", "reports/", "true")
    assert (result.exit_code, result.stderr.count("empty part")) == (0, 1)


@pytest.mark.parametrize(
    "words",
    [
        *("ls", "show k", "explain k", "closed", "status", "doctor", "history k", "watch k"),
        *(f"force k --token=1 {WHY}", f"resolve k --token=1 {WHY}", "records export out"),
        *("verification", f"verification end {WHY}"),
    ],
)
def test_command_on_existing_data_names_a_missing_sqlite_file(words, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    result = run(*words.split(), "--endpoints=sqlite:///lokcs.db")  # codespell:ignore
    assert (result.exit_code, list(tmp_path.iterdir())) == (2, [])
    assert f"there is no file {tmp_path}/" in result.stderr


def test_ls_leaves_a_sqlite_file_without_a_store_unchanged(tmp_path):
    (file := tmp_path / "shop.db").touch()
    result = run("ls", f"--endpoints=sqlite:///{file}")
    assert (result.exit_code, file.read_bytes(), list(tmp_path.iterdir())) == (2, b"", [file])


@pytest.mark.parametrize(
    ("guess", "advised"),
    [("release", "force"), ("unlock", "force"), ("acquire", "lock"), ("list", "ls"), ("stauts", "status")],  # codespell:ignore
)  # fmt: skip
def test_guessed_command_points_to_the_right_one(guess, advised):
    result = run(guess, "k")
    assert result.exit_code == 2
    assert re.search(rf"'(holdfast )?{advised}\b", result.stderr)
    assert "reload" not in result.stderr


def test_advice_for_guesses_names_only_existing_commands():
    commands = set(app.command.list_commands(click.Context(app.command)))
    advised = re.findall(r"'holdfast (\w+)", " ".join(app._ADVICE_BY_GUESS.values()))
    assert set(advised) <= commands
    assert commands.isdisjoint(app._ADVICE_BY_GUESS)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("option", "count"),
    [("--ttl=30000", 1), ("--retain=60000", 1), ("--retain=50m", 0), ("--ttl=3600", 0)],
)
def test_duration_that_looks_like_milliseconds_is_warned_of_once(option, count, tmp_path):
    result = run("once", "-q", f"--endpoints=sqlite:///{tmp_path}/locks.db", option, "k", "true")
    assert (result.exit_code, result.stderr.count("if you mean milliseconds")) == (0, count)
