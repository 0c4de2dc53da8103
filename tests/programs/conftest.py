"""Stops a comparison of two releases if this side has imported the wrong one."""

import os
from pathlib import Path

import pytest

import holdfast
import holdfast_coordinator


def pytest_configure():
    tree = os.environ.get("HOLDFAST_TEST_PROGRAMS_TREE")  # set by tools/compare_programs.py
    if tree is None:
        return
    for package, root in ((holdfast, "client"), (holdfast_coordinator, "coordinator")):
        folder = Path(package.__file__).resolve().parents[1]
        if folder != Path(tree, root):
            raise pytest.UsageError(f"{package.__name__} was imported from {folder}, not {tree}")
