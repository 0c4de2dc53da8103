"""How `make newest` chooses its Python, and what it says if it cannot get one."""

import runpy
import sys
from pathlib import Path

import pytest

tool = runpy.run_path(str(Path(__file__).parents[3] / "tools" / "newest_python.py"))


def test_newest_python_version_is_the_numerically_highest_in_the_package_classifiers():
    versions = ("3 :: Only", "3.9", "3.20", "3.11")
    classifiers = [f"Programming Language :: Python :: {each}" for each in versions]
    assert tool["read_newest_version"](f"project.classifiers = {classifiers}") == "3.20"


def test_interpreter_search_finds_only_the_requested_python_version(tmp_path, monkeypatch):
    (tmp_path / "python3").symlink_to(Path(sys.executable).resolve())
    monkeypatch.setenv("PATH", str(tmp_path))
    assert tool["find_interpreter"](f"3.{sys.version_info.minor}") is not None
    assert tool["find_interpreter"]("3.99") is None


def test_installing_python_without_conda_exits_and_suggests_path_or_micromamba(
    tmp_path, monkeypatch
):
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(SystemExit, match=r"Put python3\.99 on the PATH, or install micromamba"):
        tool["install_interpreter"]("3.99", tmp_path / "prefix")


def test_failed_installation_names_the_program_and_the_version(tmp_path, monkeypatch):
    (tmp_path / "micromamba").write_text("#!/bin/sh\nexit 1\n")
    (tmp_path / "micromamba").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(SystemExit, match=r"micromamba could not install Python 3\.99"):
        tool["install_interpreter"]("3.99", tmp_path / "prefix")
