"""Tests of the advice on a Python that is too new for the server."""

import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from holdfast.cli import errors
from holdfast.cli.app import command
from holdfast.runtime.extras import SERVER_PYTHON_MAX


@pytest.mark.parametrize(
    ("newest", "remedy"),
    [((3, 10), "make install PYTHON=python3.10"), (sys.version_info[:2], "pip install")],
)
def test_demo_without_the_server_names_a_remedy_that_can_work(monkeypatch, newest, remedy):
    monkeypatch.setattr(errors, "SERVER_PYTHON_MAX", newest)
    monkeypatch.setitem(sys.modules, "rocksdict", None)
    result = CliRunner().invoke(command, ["demo"])
    assert result.exit_code == 2
    assert remedy in result.output


def test_makefile_has_the_same_newest_python():
    assert f"> {SERVER_PYTHON_MAX}" in (Path(__file__).parents[2] / "Makefile").read_text()
