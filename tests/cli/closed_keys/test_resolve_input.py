"""Tests of the input size limit of `holdfast resolve --from`."""

from __future__ import annotations

import io
from pathlib import Path

import pytest
from click.testing import CliRunner

from holdfast.cli.app import command
from holdfast.cli.closed_keys import resolve_file


def test_resolve_stops_reading_a_pipe_at_the_limit_with_the_error_of_a_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resolve_file, "FILE_BYTES_MAX", 100)
    (file := tmp_path / "large.csv").write_bytes(b"a,b\n" * 1000)
    pipe = io.BytesIO(file.read_bytes())
    options = ["--dry-run", "--reason", "r", "--operator", "o", "--endpoints", "127.0.0.1:24001"]
    for source in (str(file), "-"):
        done = CliRunner().invoke(command, ["resolve", "--from", source, *options], input=pipe)
        assert done.exit_code == 2
        assert "has more than 100 bytes" in done.stderr
    assert pipe.tell() == 101
