"""Tests of how `make bench` runs the benchmark programs: their options, exit codes and termination."""

from __future__ import annotations

import select
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

BENCH = Path(__file__).parents[3] / "bench"

STUBBORN = """
import signal, subprocess, sys
signal.signal(signal.SIGTERM, signal.SIG_IGN)
server = subprocess.Popen([sys.executable, "-c", "import signal; signal.pause()"], start_new_session=True)
print(server.pid, flush=True)
server.wait()
"""


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.syspath_prepend(str(BENCH))
    import run

    return run


def test_benchmark_step_fails_on_nonzero_exit_despite_output(
    run: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """A benchmark that fails its own correctness check may still print measurements, which must not be used."""
    monkeypatch.setattr(run, "FOLDER", tmp_path)
    (tmp_path / "program.py").write_text("print('{}')\nraise SystemExit(1)\n")
    with pytest.raises(RuntimeError, match=r"program\.py ended with 1"):
        run.run_step(["program.py"], tmp_path)


def test_hung_benchmark_step_is_killed_with_its_servers(run: Any) -> None:
    command = [sys.executable, "-c", STUBBORN]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as program:  # noqa: S603 - ours
        assert program.stdout is not None
        assert program.stdout.readline()
        run.end(program, 0.1)
        assert program.returncode == -signal.SIGKILL
        # The server has inherited the pipe, so the output ends only when the server does.
        ended, _, _ = select.select([program.stdout], [], [], 10)
        assert ended
        assert program.stdout.read() == ""
