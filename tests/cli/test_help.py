"""Tests of every command's help text, and of the CLI's handling of Ctrl-C and output errors."""

from __future__ import annotations

import errno
import sys
from typing import TYPE_CHECKING

import click
import pytest
from click.testing import CliRunner

from holdfast.cli import connection
from holdfast.cli.app import command
from holdfast.cli.output import create_console

if TYPE_CHECKING:
    from collections.abc import Iterator

RUN_SOMETHING = (
    *("", "up", "serve", "demo", "config init", "config check", "status", "lock", "doctor"),
    *("once", "step-down", "replace-node", "restore", "journal verify", "journal dump"),
)


def commands(
    each: click.Command = command, *words: str
) -> Iterator[tuple[tuple[str, ...], click.Command]]:
    """Yield a command and all its subcommands recursively, each with the words that invoke it."""
    yield words, each
    if isinstance(each, click.Group):
        for name, below in each.commands.items():
            yield from commands(below, *words, name)


def shown(words: tuple[str, ...], width: int) -> str:
    result = CliRunner().invoke(command, [*words, "--help"], terminal_width=width)
    assert result.exit_code == 0
    return result.output


@pytest.mark.parametrize("words", [words for words, _ in commands()], ids=" ".join)
def test_help_fits_into_80_columns(words: tuple[str, ...]) -> None:
    narrow = shown(words, 80)
    assert max(len(line) for line in narrow.splitlines()) <= 80
    assert narrow.split() == shown(words, 1000).split()


def read_sections() -> dict[str, list[str]]:
    """Return the names of the commands under each title of `holdfast --help`."""
    paragraphs = shown((), 80).partition("\nOptions:\n")[2].split("\n\n")[1:]
    sections = (paragraph.splitlines() for paragraph in paragraphs)
    return {title: [row.split()[0] for row in rows] for title, *rows in sections}


def test_help_lists_every_command_once_under_a_task() -> None:
    sections = read_sections()
    assert sorted(name for names in sections.values() for name in names) == sorted(command.commands)
    assert "Other commands:" not in sections, "add the command to _COMMANDS_BY_TASK in cli/app.py"


def test_help_lists_plugins_last_and_omits_hidden_and_absent_commands(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    installed = {
        "audit": click.Command("audit", help="Audit the locks."),
        "lock": command.commands["lock"],
        "secret": click.Command("secret", hidden=True),
    }
    monkeypatch.setattr(command, "commands", installed)
    assert list(read_sections().items()) == [
        ("Run a command under a lock:", ["lock"]),
        ("Other commands:", ["audit"]),
    ]


@pytest.mark.parametrize("words", RUN_SOMETHING)
def test_help_lists_exit_codes_for_commands_that_run_processes(words: str) -> None:
    assert "Exit codes:" in shown(tuple(words.split()), 80)


def test_ctrl_c_exits_130_without_output(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(endpoints: str) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(connection, "connect", interrupted)
    result = CliRunner().invoke(command, ["ls"])
    assert (result.exit_code, result.output.strip()) == (130, "")


def test_full_disk_on_output_prints_error_without_traceback(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def full(endpoints: str) -> None:
        raise OSError(errno.ENOSPC, "No space left on device", "file")

    monkeypatch.setattr(connection, "connect", full)
    result = CliRunner().invoke(command, ["ls"])
    assert (result.exit_code, result.stderr) == (1, "holdfast: file: No space left on device\n")


def test_printing_does_not_raise_when_stdout_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    """The CLI must not crash if it is started with its standard output closed, as in `holdfast ls >&-`.

    Python then sets `sys.stdout` to None.
    """
    with monkeypatch.context() as patched:
        for name in ("stdout", "__stdout__"):
            patched.setattr(sys, name, None)
        create_console().print("nobody sees it")
