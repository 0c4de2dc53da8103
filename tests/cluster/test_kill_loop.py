"""Tests of `tools/kill_loop.py`, including short runs in which it kills real nodes under load."""

from __future__ import annotations

import asyncio
import importlib.util
import re
import subprocess
import sys
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest

KILL_LOOP = Path(__file__).parents[2] / "tools" / "kill_loop.py"


def marked(test: Any) -> Any:
    """Mark a test as one of the release tier that starts real node processes and needs a long timeout."""
    test = pytest.mark.release(test)
    return pytest.mark.usefixtures("node_processes")(pytest.mark.timeout(270)(test))


@pytest.fixture(scope="module")
def tool() -> ModuleType:
    """Load `tools/kill_loop.py`, which is in no package, as a module."""
    spec = importlib.util.spec_from_file_location("kill_loop", KILL_LOOP)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules["kill_loop"] = module
    spec.loader.exec_module(module)
    return module


def test_checker_detects_non_increasing_token_and_double_grant(
    tool: ModuleType,
) -> None:
    acked = tool.Acknowledged()
    acked.record_grant("a", 5, above=4)
    with pytest.raises(tool.CheckFailed, match="token 5 after token 5"):
        acked.record_grant("b", 5, above=5)
    with pytest.raises(tool.CheckFailed, match="granted as 6 while 5 holds it"):
        acked.record_grant("a", 6, above=5)


@pytest.mark.parametrize(
    "table", [{}, {"a": 6}, {"a": 5, "b": 7}], ids=["lost", "another grant", "a release undone"]
)
def test_checker_detects_lock_table_differing_from_acknowledged_grants(
    tool: ModuleType, table: dict[str, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def read(_self: Any, _node: str) -> dict[str, int]:
        return table

    monkeypatch.setattr(tool.Checker, "_read_holders", read)
    acked = tool.Acknowledged(held={"a": 5})
    with pytest.raises(tool.CheckFailed, match="read through n1"):
        asyncio.run(tool.Checker(None, acked).verify_locks("n1"))


@pytest.mark.parametrize(
    "change",
    [
        {"paid": None},
        {"paid": ("done", 5, "other")},
        {"job": (6, False)},
        {"reopened": ("done", 4, "")},
    ],
    ids=["lost", "another result", "an unclean end lost", "a deletion undone"],
)
def test_checker_detects_stored_job_results_that_differ_from_acknowledged_ones(
    tool: ModuleType, change: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    acked = tool.Acknowledged(closed={"paid": ("done", 5, "receipt")}, jobs={"job": (6, True)})

    async def read(_self: Any, _node: str) -> dict[str, Any]:
        return {key: each for key, each in (acked.closed | acked.jobs | change).items() if each}

    monkeypatch.setattr(tool.Checker, "_read_records", read)
    with pytest.raises(tool.CheckFailed, match=f"read through n1.*{next(iter(change))}"):
        asyncio.run(tool.Checker(None, acked).verify_records("n1"))


def test_checker_detects_diverged_states_at_same_index(tool: ModuleType) -> None:
    async def get(node: str, _path: str, **_query: str) -> dict[str, Any]:
        return {"applied_index": 9, "state_hash": "other" if node == "n3" else "same"}

    api = SimpleNamespace(get=get, cluster=SimpleNamespace(names=("n1", "n2", "n3")))
    with pytest.raises(tool.CheckFailed, match="states differ"):
        asyncio.run(tool.Checker(api, tool.Acknowledged()).verify_state_hashes())


def run(*options: str) -> str:
    """Run the kill loop, assert that it succeeded, and return its verdict."""
    done = subprocess.run(  # noqa: S603 - our own program
        [sys.executable, str(KILL_LOOP), "--quiet", "--minutes", "4", *options],
        capture_output=True,
        text=True,
        timeout=260,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def count_kills(verdict: str) -> int:
    """Return the number of kills in a verdict, which must say that nothing was lost."""
    found = re.match(r"nothing was lost\. (\d+) kills", verdict)
    assert found is not None, verdict
    return int(found[1])


@marked
def test_killing_nodes_during_log_compaction_loses_no_acknowledged_write() -> None:
    """Nothing that the cluster has confirmed may be lost when random nodes are killed while they write snapshots.

    After each restart, all confirmed grants, releases, stored results and records of failed holders must be present.
    Fencing tokens must have risen, and the three nodes must have the same state.
    """
    verdict = run("--kills", "8", "--compaction")
    assert count_kills(verdict) >= 8
    compacting = re.search(r"(\d+) while a snapshot was written", verdict)
    assert compacting is not None
    assert int(compacting[1]) > 0
    assert re.search(r" [1-9]\d+ payments", verdict)


@marked
def test_simultaneous_power_loss_on_all_nodes_loses_no_acknowledged_write() -> None:
    """Nothing that the cluster has confirmed to a client may be lost if all nodes lose power at once.

    The test simulates the power loss by discarding everything that the nodes had written but not yet synced to disk.
    """
    verdict = run("--kills", "3", "--all", "--power", "--compaction")
    assert count_kills(verdict) >= 3
