"""Tests of invalid CLI arguments: text that is not UTF-8, invalid durations and misplaced options."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

import pytest
from click.testing import CliRunner

from holdfast.cli.app import command
from holdfast.cli.arguments import TimestampType
from holdfast.stores import capabilities as data

if TYPE_CHECKING:
    from pathlib import Path

LATIN_1 = os.fsdecode("Köln".encode("latin-1"))
"""As Python hands it to a program."""


@pytest.mark.parametrize(
    "words",
    [
        ["lock", "-n", LATIN_1, "--", "true"],
        ["lock", "--owner", LATIN_1, "k", "true"],
        ["elect", LATIN_1, "--", "true"],
        ["ls", LATIN_1],
        ["show", LATIN_1],
        ["explain", LATIN_1],
        ["history", LATIN_1],
        ["watch", LATIN_1],
        ["force", "k", "--operator", "olga", "--reason", LATIN_1],
        ["status", "--endpoints", f"http://{LATIN_1}"],
    ],
    ids=lambda words: words[0],
)
def test_non_utf8_argument_exits_2_with_message(words: list[str]) -> None:
    result = CliRunner().invoke(command, words)
    assert result.exit_code == 2
    assert r"K\xf6ln" in result.stderr
    assert "is not UTF-8" in result.stderr


def test_command_run_under_a_lock_accepts_non_utf8_arguments(tmp_path: os.PathLike[str]) -> None:
    store = f"sqlite:///{os.fspath(tmp_path)}/locks.db"
    name = os.fspath(tmp_path) + "/" + LATIN_1
    result = CliRunner().invoke(command, ["lock", "--endpoints", store, "k", "--", "touch", name])
    assert result.exit_code == 0
    assert os.fsencode(LATIN_1) in os.listdir(os.fsencode(tmp_path))  # noqa: PTH208 - as bytes


@pytest.mark.parametrize(
    "words",
    [
        ["lock", "-w", "nan", "k", "--", "true"],
        ["lock", "-w", "10s", "k", "--", "true"],
        ["lock", "--ttl", "nan", "k", "--", "true"],
        ["lock", "--grace", "nan", "k", "--", "true"],
        ["lock", "--delay", "nan", "k", "--", "true"],
        ["elect", "-w", "five", "k", "--", "true"],
        ["doctor", "--seconds", "nan"],
        ["status", "--watch", "--seconds", "1,5"],
        ["members", "add", "n4", "--wait", "10m"],
        ["replace-node", "n3", "--wait", "nan"],
    ],
    ids=" ".join,
)
def test_invalid_duration_is_rejected_with_example(words: list[str]) -> None:
    result = CliRunner().invoke(command, words)
    assert result.exit_code == 2
    assert "is not a number of seconds, such as 30 or 0.5" in result.stderr


def test_oversized_grace_period_is_rejected() -> None:
    """`holdfast lock` must reject a huge `--grace`, the time that its command gets between SIGTERM and SIGKILL.

    A helper shell script waits for that time. It would fail on such a number and kill the command immediately.
    """
    result = CliRunner().invoke(command, ["lock", "--grace", "1e300", "k", "--", "true"])
    assert result.exit_code == 2
    assert "--grace" in result.stderr


@pytest.mark.parametrize("typed", [["--endpoints", "http://a:1"], ["--endpoints=http://a:1"]])
def test_option_before_subcommand_gets_placement_hint(typed: list[str]) -> None:
    result = CliRunner().invoke(command, [*typed, "ls"])
    assert result.exit_code == 2
    assert "holdfast ls --endpoints" in result.stderr


@pytest.mark.parametrize("words", [["lock", "--wiat", "5"], ["lock", "-x"], ["elect", "-n"]])
def test_unknown_option_is_not_parsed_as_lock_key(words: list[str], tmp_path: Path) -> None:
    """`holdfast lock` must reject a mistyped option instead of taking it for the lock's key.

    Otherwise the user's command would run under a lock that no other process takes.
    """
    store = f"sqlite:///{tmp_path}/locks.db"
    result = CliRunner().invoke(command, [*words, "true"], env={"HOLDFAST_ENDPOINTS": store})
    assert result.exit_code == 2
    assert f"No such option '{words[1]}'" in result.stderr


@pytest.mark.parametrize("columns", ["80", "200"])
def test_capabilities_table_does_not_split_words(
    columns: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", columns)
    result = CliRunner().invoke(command, ["capabilities"])
    assert result.exit_code == 0
    assert result.stdout.count("all_or_none") == len(data.ALL)
    assert "POSTGRESQL" in result.stdout


@pytest.mark.parametrize(
    "words",
    [
        ["ls", "--limit"],
        ["closed", "--since"],
        ["verification", "start", "--duration"],
        ["show", "--endpoints", "memory://"],
        ["ls", "--endpoints"],
    ],
)
def test_oversized_argument_is_refused_in_a_short_message(words: list[str]) -> None:
    result = CliRunner().invoke(command, [*words, "a" + "\u0315\u0300" * 30_000])
    assert result.exit_code == 2
    assert len(result.output) < 3_000


def test_time_before_1970_means_the_beginning() -> None:
    assert TimestampType().convert("0001-01-01T00:00+23:00", None, None).timestamp() == 0
