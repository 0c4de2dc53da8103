"""Tests that docs/internals/engine.md matches the code and the tests, and tests of deviations D26, D27 and D29."""

from __future__ import annotations

import ast
import contextlib
import functools
import importlib
import os
import re
from pathlib import Path

import pytest
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.poller import createPoller
from pysyncobj.transport import Transport
from raft_schedules import Shielded, kernel

from holdfast_coordinator.raft.core.message_filter import next_index_after_rejection
from holdfast_coordinator.raft.core.messages import Ack, Append
from holdfast_coordinator.raft.core.pysyncobj_adapter import Raft
from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_jepsen.doubles.raft_driver import VirtualClock

ROOT = Path(__file__).parents[3]
PAGE = (ROOT / "docs" / "internals" / "engine.md").read_text()
RAFT = ROOT / "coordinator" / "holdfast_coordinator" / "raft"
MODULES = "|".join(sorted(path.stem for path in RAFT.rglob("[a-z]*.py")))
NAMES = sorted(set(re.findall(rf"`((?:{MODULES})\.(?!py\b)\w+(?:\.\w+)?)`", PAGE)))


@functools.cache
def names_in(path: Path) -> dict[str, set[str]]:
    """Map the names of a module's top-level classes and functions to the names of their methods."""
    found: dict[str, set[str]] = {}
    for node in ast.parse(path.read_text()).body:
        if isinstance(node, ast.ClassDef):
            found[node.name] = {
                each.name
                for each in node.body
                if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)
            }
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            found[node.name] = set()
    return found


def test_engine_doc_has_one_row_for_each_pysyncobj_deviation() -> None:
    assert re.findall(r"^\| D(\d+) \|", PAGE, re.MULTILINE) == [str(n) for n in range(1, 38)]


def test_each_deviation_has_a_test_of_unpatched_pysyncobj_under_its_number() -> None:
    """Each defect of the Raft library pysyncobj that docs/internals/engine.md lists must have a test that shows it.

    For defect D12, for example, the name of the test or its class must start with `test_d12` or `TestD12`. The test's name
    must also contain "stock", which stands for the unpatched library.
    """
    shown = set()
    for path in Path(__file__).parent.rglob("test_*.py"):
        for name, methods in names_in(path).items():
            if any("stock" in each for each in (name, *methods)):
                shown.update(re.findall(r"^(?:test_d|TestD)(\d+)", name))
    assert set(re.findall(r"^\| D(\d+) \|", PAGE, re.MULTILINE)) - shown == set()


@pytest.mark.parametrize("cited", NAMES)
def test_every_function_cited_in_the_engine_doc_exists(cited: str) -> None:
    module, *path = cited.split(".")
    (file,) = RAFT.rglob(f"{module}.py")
    found = importlib.import_module(".".join(file.relative_to(ROOT).with_suffix("").parts[1:]))
    functools.reduce(getattr, path, found)


def test_adapter_docstring_lists_every_private_pysyncobj_attribute_that_holdfast_uses() -> None:
    module = (RAFT / "core" / "pysyncobj_adapter.py").read_text()
    docstring = ast.get_docstring(ast.parse(module))
    source = module + " ".join(Raft.__slots__)
    used = set(re.findall(r"_SyncObj(__\w\w+)", source))
    assert len(used) > 20
    assert {name for name in used if f"`{name}`" not in docstring} == set()


def test_engine_doc_parser_finds_a_minimum_number_of_code_references() -> None:
    assert NAMES


def test_d26_stock_pysyncobj_queues_a_command_despite_raising_and_holdfast_bans_that_queue(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The unpatched Raft library pysyncobj can raise an error for a command that it has in fact queued.

    This happens when the pipe that announces new commands is full. Holdfast must therefore never use that queue.
    """
    monkeypatch.setattr("pysyncobj.syncobj.PIPE_NOTIFIER_ENABLED", True)  # as it is shipped
    monkeypatch.setattr("pysyncobj.syncobj.createPoller", createPoller)
    stock_node = SyncObj(
        "127.0.0.1:1",
        [],
        SyncObjConf(autoTick=False, appendEntriesUseBatch=False),
        transport=Transport(None, None, []),
    )
    pipe = stock_node._SyncObj__pipeNotifier
    with contextlib.suppress(BlockingIOError):
        while True:  # what 65,536 commands between two ticks do
            pipe.notify()
    with pytest.raises(BlockingIOError):
        stock_node._applyCommand(b"x", None, 0)
    assert stock_node._SyncObj__commandsQueue.get_nowait()[0] == b"\x00x"
    os.close(pipe._PipeNotifier__pipeR)
    os.close(pipe._PipeNotifier__pipeW)
    node = kernel("n1", ("n2",), clock=VirtualClock())
    assert not hasattr(node._raft, "_SyncObj__pipeNotifier")
    with pytest.raises(EngineFailure, match="pysyncobj's queue; this is a bug in Holdfast"):
        node._raft._applyCommand(b"x", None, 0)


def test_d27_leader_next_index_never_exceeds_log_end() -> None:
    assert next_index_after_rejection(Ack(1, 500, False, True, 1), 0, 7) == 8
    three = Shielded()
    leader = three.elect()
    three.cluster.run_for(0.3)
    follower = next(name for name in three.names if name != leader)
    node = three.kernel(leader)
    node.receive(follower, Ack(node.term, 500, False, True, node._replica.stamp))
    node.tick()
    sent: list[Append] = []
    node.sync_and_send(
        lambda peer, said: sent.extend(
            each for each in said if peer == follower and isinstance(each, Append)
        )
    )
    assert sent
    assert max(message.prev_index for message in sent) <= node.last_index


def test_d29_no_product_module_imports_the_pysyncobj_lock_manager() -> None:
    sources = [*(ROOT / "coordinator").rglob("*.py"), *(ROOT / "client").rglob("*.py")]
    assert len(sources) > 50
    for path in sources:
        assert "batteries" not in path.read_text(), path
