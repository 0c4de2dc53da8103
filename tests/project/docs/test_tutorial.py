"""Tests that the code and commands of docs/guide/tutorial.md run in order and print the documented output."""

from __future__ import annotations

import asyncio
import contextlib
import io
import re
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

import holdfast
from holdfast.stores.memory import store as memory
from holdfast_coordinator.local_cluster import LocalCluster

if TYPE_CHECKING:
    from collections.abc import Callable

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

PAGE = Path(__file__).parents[3] / "docs" / "guide" / "tutorial.md"
INSTALL = "pip install '.[server,postgres]'\n"
CLUSTER = "http://127.0.0.1:7601,http://127.0.0.1:7602,http://127.0.0.1:7603"
POSTGRES = "postgresql://app@localhost/app"


def blocks() -> list[tuple[str, str]]:
    """Return the language and text of each fenced code block of the tutorial."""
    return re.findall(r"^```(\w+)\n(.*?)^```$", PAGE.read_text(), re.MULTILINE | re.DOTALL)


class Reader:
    """A simulated reader who runs the tutorial's code, with its addresses replaced by those of the test servers."""

    def __init__(
        self, runner: asyncio.Runner, cluster: LocalCluster, addresses: dict[str, str]
    ) -> None:
        self.commands: dict[str, Callable[[], object]] = {
            INSTALL: lambda: None,  # whoever runs the tests has done so
            "holdfast up\n": lambda: runner.run(cluster.__aenter__()),
            'kill -9 "$LEADER"\n': lambda: runner.run(self.kill_the_leader()),
        }
        self._cluster = cluster
        self._addresses = addresses
        self._names: dict[str, Any] = {"__name__": "tutorial"}

    async def kill_the_leader(self) -> None:
        async with holdfast.connect(self._cluster.endpoints) as hf:
            leader = (await hf.status()).leader
        assert leader is not None
        await self._cluster.kill(leader)

    def run(self, text: str) -> str:
        """Run one Python block of the tutorial, and return what it printed."""
        for written, real in self._addresses.items():
            text = text.replace(written, real)
        assert "localhost" not in text, "the page has an address that this test does not replace"
        output = io.StringIO()
        with contextlib.redirect_stdout(output):
            exec(compile(text, PAGE.name, "exec"), self._names)  # noqa: S102 - our own page
        return output.getvalue()


def walk_tutorial(reader: Reader) -> None:
    printed, compared = "", 0
    for language, text in blocks():
        if language == "text":
            assert printed == text
            printed, compared = "", compared + 1
            continue
        assert not printed, f"what a block prints stands below it: {printed}"
        if language == "sh":
            reader.commands[text]()
        else:
            assert language == "python"
            printed = reader.run(text)
    assert not printed
    assert compared > 0


def test_tutorial_prints_documented_output_twice_in_one_folder(
    postgres_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, new_cluster
) -> None:
    """The tutorial must also work for a reader who repeats it with the data of the first run still present."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(memory, "_tables", {})  # as in a process that has just begun
    with asyncio.Runner() as runner:
        cluster = new_cluster()
        addresses = {POSTGRES: postgres_url, CLUSTER: cluster.endpoints}
        for _ in range(2):
            try:
                walk_tutorial(Reader(runner, cluster, addresses))
            finally:
                runner.run(cluster.stop())
