"""Importing Holdfast on an unsupported platform."""

import runpy
from unittest.mock import patch

import pytest

import holdfast


def test_windows_gets_a_clear_message():
    with (
        patch("os.name", "nt"),
        patch("sys.platform", "win32"),
        pytest.raises(ImportError, match="not win32; use WSL"),
    ):
        runpy.run_path(holdfast.__file__)
