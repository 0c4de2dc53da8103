"""Tests that the command runs a script without a `#!` line, and still refuses a file that is no program."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from kit.command import run

pytestmark = pytest.mark.slow

SCRIPT = b'printf "%s|" "$0" "$@" > arguments; exit 7\n'


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("HOLDFAST_ENDPOINTS", f"sqlite:///{tmp_path}/locks.db")
    monkeypatch.chdir(tmp_path)


def write_program(path: Path, content: bytes, mode: int = 0o755) -> None:
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(content)
    path.chmod(mode)


@pytest.mark.parametrize(
    "content",
    [SCRIPT, b"#!\n" + SCRIPT, b"# M\xfcller\n" + SCRIPT + b"\0payload"],
    ids=["plain", "no interpreter", "binary after the first line"],
)
def test_script_without_an_interpreter_runs_with_its_arguments(content):
    write_program(Path("a job"), content)
    assert run("once", "--ttl=60", "k", "./a job", "a b", "", "$x", "-c").exit_code == 7
    assert Path("arguments").read_text() == "./a job|a b||$x|-c|"


def test_first_executable_script_in_path_runs(tmp_path, monkeypatch):
    folders = [tmp_path / name for name in ("first", "second", "third")]
    write_program(folders[0] / "job", b"exit 1\n", mode=0o644)
    write_program(folders[1] / "job", SCRIPT)
    write_program(folders[2] / "job", b"#!/bin/sh\nexit 3\n")
    monkeypatch.setenv("PATH", os.pathsep.join(map(str, folders)), prepend=os.pathsep)
    assert run("lock", "--ttl=60", "k", "job").exit_code == 7
    assert Path("arguments").read_text() == f"{folders[1]}/job|"


@pytest.mark.parametrize(
    "content",
    [b"\x7fELF\2\1\1" + bytes(57) + b"\n" + SCRIPT, b"MZ\x90\0\n" + SCRIPT, b""],
    ids=["ELF", "PE", "empty"],
)
def test_empty_file_or_binary_for_another_machine_exits_126_and_leaves_no_record(content):
    write_program(Path("job"), content)
    refused = run("once", "--ttl=60", "k", "./job")
    assert refused.exit_code == 126
    assert "not a program for this kind of machine" in refused.stderr
    assert run("once", "--ttl=60", "k", "true").exit_code == 0


def test_named_pipe_exits_126_without_being_opened():
    os.mkfifo("job", 0o755)
    assert run("lock", "--ttl=60", "k", "./job").exit_code == 126
