"""Tests of a node's log: one line per event, as JSON or readable text, from structlog and the standard library."""

from __future__ import annotations

import io
import json
import logging
import re
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import structlog

from holdfast.table.formats.levels import LOWEST_LEVEL, FormatLevelRange
from holdfast.table.limits.definitions import Limits
from holdfast_coordinator.config import ConfigError, load
from holdfast_coordinator.node.diagnostics.readiness import (
    ReadinessLog,
    format_status_line,
    why_not_ready,
)
from holdfast_coordinator.node.node import Node
from holdfast_coordinator.process.logs import LogSettings, configure_logging, resolve_log_format
from holdfast_coordinator.raft.ports import StorageStatus
from holdfast_jepsen.doubles.scripted_engine import ScriptedLog

if TYPE_CHECKING:
    from collections.abc import Iterator


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.fixture
def stream() -> Iterator[io.StringIO]:
    """Yield a buffer for log output, and restore the logging configuration afterwards."""
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    ours = [logging.getLogger(name) for name in ("holdfast", "holdfast_coordinator")]
    levels = [each.level for each in ours]
    yield io.StringIO()
    structlog.reset_defaults()
    root.handlers[:] = handlers
    root.setLevel(level)
    for each, before in zip(ours, levels, strict=True):
        each.setLevel(before)


def lines(stream: io.StringIO) -> list[dict[str, Any]]:
    return [json.loads(line) for line in stream.getvalue().splitlines()]


def test_event_is_logged_as_json_line_with_node_and_reason(stream: io.StringIO) -> None:
    configure_logging(LogSettings(), "n1", stream)
    structlog.get_logger("holdfast.node").warning("leader_lost", leader="n2", reason="silence")
    engine = logging.getLogger("holdfast_coordinator.raft.transport")
    engine.info("peer_lost", extra={"peer": "n2", "reason": "silent peer"})
    engine.warning("%s refuses %s", "n2", "n1")
    first, second, third = lines(stream)
    assert first.pop("timestamp").endswith("Z")
    assert first == {
        "event": "leader_lost", "leader": "n2", "reason": "silence",
        "level": "warning", "logger": "holdfast.node", "node": "n1",
    }  # fmt: skip
    assert second["event"] == "peer_lost"
    assert (second["peer"], second["reason"], second["node"]) == ("n2", "silent peer", "n1")
    assert (third["event"], third["level"]) == ("n2 refuses n1", "warning")


def test_exception_is_logged_in_single_record(stream: io.StringIO) -> None:
    configure_logging(LogSettings(), "n1", stream)
    try:
        raise RuntimeError("broken")
    except RuntimeError:
        logging.getLogger("asyncio").exception("a task failed")
    (line,) = lines(stream)
    assert "RuntimeError: broken" in line["exception"]


@pytest.mark.parametrize(
    ("level", "events"),
    [("debug", ["d", "i", "w"]), ("info", ["i", "w"]), ("warning", ["w"]), ("error", [])],
)
def test_events_below_log_level_are_dropped(
    stream: io.StringIO, level: Any, events: list[str]
) -> None:
    configure_logging(LogSettings(level=level), "n1", stream)
    for log in (
        structlog.get_logger("holdfast.node"),
        logging.getLogger("holdfast_coordinator.raft"),
    ):
        log.debug("d")
        log.info("i")
        log.warning("w")
    assert [line["event"] for line in lines(stream)] == events * 2


def test_library_logs_below_warning_are_dropped(stream: io.StringIO) -> None:
    configure_logging(LogSettings(level="debug"), "n1", stream)
    logging.getLogger("somebody.else").info("hello")
    logging.getLogger("somebody.else").warning("careful")
    assert [line["event"] for line in lines(stream)] == ["careful"]


def test_auto_format_is_console_on_terminal_and_json_otherwise(stream: io.StringIO) -> None:
    terminal = Terminal()
    configure_logging(LogSettings(), "n1", terminal)
    structlog.get_logger("holdfast.node").info("ready")
    assert "ready" in terminal.getvalue()
    assert "{" not in terminal.getvalue()
    configure_logging(LogSettings(format="json"), "n1", terminal)
    structlog.get_logger("holdfast.node").info("again")
    assert json.loads(terminal.getvalue().splitlines()[-1])["event"] == "again"
    configure_logging(LogSettings(format="console"), "n1", stream)
    structlog.get_logger("holdfast.node").info("plain", reason="asked")
    assert "reason=asked" in stream.getvalue()
    assert "\x1b" not in stream.getvalue(), "no colours where there is no terminal"


def test_log_environment_variables_override_config_and_are_validated(tmp_path: Path) -> None:
    assert resolve_log_format({}, "console") == "console"
    assert resolve_log_format({"HOLDFAST_LOG_FORMAT": "json"}, "console") == "json"
    file = tmp_path / "cluster.yml"
    text = (
        "cluster: c\ndata_dir: d\nnodes: [{name: n1, http: '127.0.0.1:1', raft: '127.0.0.1:2'}]\n"
    )
    file.write_text(text + "log: {format: console, level: warning}\n")
    assert load(file, {}).log == LogSettings(format="console", level="warning")
    with pytest.raises(
        ConfigError, match="HOLDFAST_LOG_FORMAT is 'xml'; it may be auto, json or console"
    ):
        load(file, {"HOLDFAST_LOG_FORMAT": "xml"})
    file.write_text(text + "log: {level: loud}\n")
    with pytest.raises(
        ConfigError, match=r"cluster.yml:4: \$.log.level: Invalid enum value 'loud'"
    ):
        load(file, {})


def test_operator_docs_list_every_log_event() -> None:
    root = Path(__file__).parents[3]
    call = re.compile(r"""log\.(info|warning|error)\(\s*"([a-z_]+)"(?=[,)])""")
    logged = {
        (event, level)
        for file in (root / "coordinator").rglob("*.py")
        if "demo" not in file.parts
        for level, event in call.findall(file.read_text())
    }
    logged.add(("log_lines_dropped", "error"))  # bypasses the loggers
    page = (root / "docs" / "reference" / "metrics.md").read_text()
    listed = {
        (event, section.partition("\n")[0].lower())
        for section in page.partition("\n### Events\n")[2].split("\n#### ")[1:]
        for names in re.findall(r"^\* ([^:]+):", section, re.MULTILINE)
        for event in re.findall(r"`(\w+)`", names)
    }
    assert listed == logged


class Scene:
    """One node of a three-node cluster on a scripted Raft engine, with a virtual clock."""

    def __init__(self) -> None:
        self.log = ScriptedLog()
        self.now_ns = 10**12
        self.node = Node(
            "n1",
            lambda node: self.log.attach_host("n1", node),
            clock_ns=lambda: self.now_ns,
            limits=Limits(),
            cluster="c",
            members={name: (f"http-{name}", f"raft-{name}") for name in ("n1", "n2", "n3")},
            session_ref_key=b"",
            levels=FormatLevelRange(LOWEST_LEVEL),  # it applies no entry that could raise the level
        )


async def test_leader_heard_again_in_its_term_is_neither_logged_nor_counted_as_elected() -> None:
    scene = Scene()
    with structlog.testing.capture_logs() as told:
        for leader, term in (("n2", 4), (None, 4), ("n2", 4), (None, 4), ("n2", 5)):
            scene.node.on_leader_change(leader, term)
    found = [(each["event"], each["term"]) for each in told if each["event"] != "leader_lost"]
    assert found == [("leader_elected", 4), ("leader_regained", 4), ("leader_elected", 5)]
    assert scene.node.status().leader_changes == 2


async def test_leader_change_is_logged_once_with_reason() -> None:
    scene = Scene()
    with structlog.testing.capture_logs() as told:
        for leader, term in (("n2", 4), ("n2", 4), (None, 4), ("n1", 5), (None, 5)):
            scene.node.on_leader_change(leader, term)
    assert [(each["event"], each["leader"], each["term"]) for each in told] == [
        ("leader_elected", "n2", 4),
        ("leader_lost", "n2", 4),
        ("leader_elected", "n1", 5),
        ("leader_lost", "n1", 5),
    ]
    assert told[1]["reason"] == "the leader is disconnected"
    assert told[3]["reason"].startswith("this node has stepped down")
    assert [each["log_level"] for each in told] == ["info", "warning", "info", "warning"]


async def test_readiness_change_is_logged_once_with_reason() -> None:
    scene = Scene()
    readiness = ReadinessLog(scene.node)
    with structlog.testing.capture_logs() as told:
        readiness.log_if_changed()
        readiness.log_if_changed()
        scene.log.elect("n2")
        scene.log.engines["n1"].leader_commit_index = 0
        scene.node.run_housekeeping()
        readiness.log_if_changed()
        readiness.log_if_changed()
        scene.log.engines["n1"].leader_commit_index = 5_000
        scene.now_ns += 3_000_000_000
        readiness.log_if_changed()
    mine = [each for each in told if each["event"] in {"ready", "not_ready"}]
    assert [(each["event"], each["log_level"]) for each in mine] == [
        ("not_ready", "info"),  # it starts
        ("ready", "info"),
        ("not_ready", "warning"),
    ]
    assert mine[0]["reason"] == "no leader is known; not connected: n2, n3"
    assert mine[2]["reason"] == "behind the leader's commit index for 3000 ms"


async def test_node_with_a_rolled_back_data_directory_suggests_the_replace_node_command(
    monkeypatch,
) -> None:
    scene = Scene()
    storage = StorageStatus(refused_directories={"n1": "rolled back"})
    monkeypatch.setattr(type(scene.log.engines["n1"]), "storage_status", storage)
    assert "holdfast replace-node n1" in (why_not_ready(scene.node) or "")


@pytest.mark.parametrize("is_removed", [False, True])
async def test_node_without_a_store_calls_it_damaged_unless_it_has_removed_it(
    monkeypatch, is_removed
) -> None:
    scene = Scene()
    storage = StorageStatus(damage="a reason", is_store_removed=is_removed)
    monkeypatch.setattr(type(scene.log.engines["n1"]), "storage_status", storage)
    detail = scene.node.store_refusal.detail
    assert ("to make room" in detail, "damaged" in detail) == (is_removed, not is_removed)


async def test_starting_node_reports_catching_up() -> None:
    scene = Scene()
    scene.log.elect("n2")
    scene.log.engines["n1"].leader_commit_index = 1_000
    assert (why_not_ready(scene.node) or "").startswith("catching up: ")
    assert format_status_line(scene.node).startswith(
        "follower of n2 in term 1, not ready: catching up"
    )
