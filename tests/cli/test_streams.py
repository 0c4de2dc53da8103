"""Tests that every command either treats the file name `-` as a standard stream or rejects it."""

import os
import subprocess
import sys

import click
import pytest

from holdfast.cli.app import command
from holdfast.cli.streams import STANDARD_INPUT, STANDARD_OUTPUT
from kit.command import run


def list_parameters(each):
    yield from each.params
    for below in getattr(each, "commands", {}).values():
        yield from list_parameters(below)


def test_no_path_of_any_command_takes_a_dash_as_a_name(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "-").touch()
    paths = [
        each
        for each in list_parameters(command)
        if isinstance(each.type, click.Path | click.File)
        or (each.metavar or each.name)
        .upper()
        .endswith(("FILE", "DIR", "DIRECTORY", "FOLDER", "PATH"))
    ]
    assert len(paths) > 100
    for each in paths:
        if each.type.stream is None:
            with pytest.raises(click.BadParameter, match="means standard input or output"):
                each.type.convert("-", each, None)
        else:
            assert each.type.convert("-", each, None) in (STANDARD_INPUT, STANDARD_OUTPUT)


def test_config_init_prints_the_file_for_a_dash(tmp_path):
    run("config", "init", tmp_path / "c.yml")
    assert run("config", "init", "-").stdout == (tmp_path / "c.yml").read_text()


@pytest.mark.slow
def test_output_whose_reader_has_exited_fails():
    read_end, write_end = os.pipe()
    os.close(read_end)
    with os.fdopen(write_end, "wb") as pipe:
        line = [sys.executable, "-m", "holdfast", "config", "init", "-"]
        done = subprocess.run(line, stdout=pipe, stderr=subprocess.PIPE, timeout=60, check=False)  # noqa: S603 - ours
    assert done.returncode == 1
    assert done.stderr.endswith(b"its reader has exited\n")
