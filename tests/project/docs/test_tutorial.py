"""Tests that the code and commands of docs/guide/tutorial.md run in order and print the documented output."""

from __future__ import annotations

import contextlib
import io
import re
import shlex
import sys
from pathlib import Path

import pytest

from holdfast.stores.memory import store as memory
from holdfast_coordinator.local_cluster import find_free_ports
from kit.terminal import Terminal

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

ROOT = Path(__file__).parents[3]
PAGE = ROOT / "docs" / "guide" / "tutorial.md"
DEFAULT_PORTS = [str(base + node) for base in (7600, 7700, 7800) for node in (1, 2, 3)]


def walk_tutorial(page: str, terminals: contextlib.ExitStack) -> Terminal:
    """Enter each block as it stands, and return the terminal of the cluster."""
    names, printed, compared = {"__name__": "tutorial"}, "", 0
    for language, text in re.findall(r"^```(\w+)\n(.*?)^```$", page, re.MULTILINE | re.DOTALL):
        if language == "text":
            assert printed == text
            printed, compared = "", compared + 1
            continue
        assert not printed, f"what a block prints stands below it: {printed}"
        if language == "python":
            with contextlib.redirect_stdout(io.StringIO()) as output:
                exec(compile(text, PAGE.name, "exec"), names)  # noqa: S102 - our own page
            printed = output.getvalue()
        elif not text.startswith("pip install"):  # whoever runs the tests has done so
            programs = shlex.quote(str(Path(sys.executable).parent))
            terminal = Terminal("/bin/bash", "-c", f"PATH={programs}:$PATH; {text}")
            terminals.callback(terminal.end_session)
            terminal.wait_for_output("Ctrl-C stops it")
    assert not printed
    assert compared > 0
    return terminal


@pytest.mark.usefixtures("node_processes", "external_programs")
def test_tutorial_prints_documented_output_twice_in_one_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The tutorial must also work for a reader who repeats it with the data of the first run still present."""
    monkeypatch.chdir(tmp_path)
    ports = dict(zip(DEFAULT_PORTS, find_free_ports(len(DEFAULT_PORTS)), strict=True))

    def read_with_free_ports(file: Path) -> str:
        return re.sub(r"(?<=127\.0\.0\.1:)\d+", lambda it: str(ports[it[0]]), file.read_text())

    (tmp_path / "cluster.yml").write_text(read_with_free_ports(ROOT / "cluster.yml"))
    for _ in range(2):
        monkeypatch.setattr(memory, "_tables", {})  # as in a process that has just begun
        with contextlib.ExitStack() as terminals:
            terminal = walk_tutorial(read_with_free_ports(PAGE), terminals)
            terminal.wait_for_output(" died ")
            terminal.type("\x03")
            terminal.wait_for_output("stopped")
