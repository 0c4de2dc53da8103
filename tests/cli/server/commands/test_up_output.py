"""Tests of the messages that `holdfast up` prints, and of the log files that keep the nodes' output."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from holdfast.cli import output
from holdfast_coordinator.cli import local_nodes, node_logs
from holdfast_coordinator.cli.commands import up
from holdfast_coordinator.cli.node_logs import NodeLogs
from holdfast_coordinator.cli.supervisor import SupervisorEvent

if TYPE_CHECKING:
    from collections.abc import Sequence

NODES = tuple(
    local_nodes.LocalNode(f"n{n}", f"http://127.0.0.1:760{n}", (), Path(f"data/n{n}.log"))
    for n in (1, 2, 3)
)


def told(
    events: Sequence[SupervisorEvent], nodes: Sequence[local_nodes.LocalNode] = NODES
) -> list[str]:
    reporter = up.EventPrinter(nodes, NodeLogs())
    return [line for event in events for line in reporter.format_event(event).splitlines()]


def test_notice_to_a_closed_pipe_does_not_abort_process(monkeypatch: pytest.MonkeyPatch) -> None:
    read_end, write_end = os.pipe()
    os.close(read_end)
    with os.fdopen(write_end, "w") as unread, monkeypatch.context() as patched:
        patched.setattr(sys, "stderr", unread)
        output.print_notice("lost the lock; stopping the command")
        assert os.path.samestat(os.fstat(write_end), Path(os.devnull).stat())


def test_healthy_startup_prints_one_line_per_node_and_next_steps() -> None:
    started = [SupervisorEvent("started", node=f"n{n}", pid=n) for n in (1, 2, 3)]
    ready = [SupervisorEvent("ready", node=f"n{n}") for n in (1, 2, 3)]
    lines = told([*started, *ready, SupervisorEvent("all_ready", nodes=("n1", "n2", "n3"))])
    assert lines[:3] == [f"n{n}: ready at http://127.0.0.1:760{n} (process {n})" for n in (1, 2, 3)]
    assert len(lines) == 6
    assert lines[3].startswith("ready: http://127.0.0.1:7601,http://127.0.0.1:7602,")
    assert lines[4] == "in a browser: http://127.0.0.1:7601/ui/"
    assert "lock hello -- echo" in lines[5]
    assert "HOLDFAST_ENDPOINTS" not in lines[5]


def test_command_suggested_after_startup_includes_non_default_endpoints() -> None:
    assert (
        "HOLDFAST_ENDPOINTS=http://127.0.0.1:7601 "
        in told([SupervisorEvent("all_ready")], NODES[:1])[-1]
    )


def test_supervisor_events_are_printed_as_readable_messages() -> None:
    died = SupervisorEvent("died", node="n1", pid=7, how="signal 9 (SIGKILL)")
    assert told([died]) == ["n1: process 7 died (signal 9 (SIGKILL))"]
    assert told([SupervisorEvent("restarting", node="n1", after_seconds=2.0)]) == [
        "n1: starting again in 2 s"
    ]
    assert "data/n2.log" in told([SupervisorEvent("waiting", nodes=("n2",))])[0]
    assert told([SupervisorEvent("stopping"), SupervisorEvent("stopped")]) == [
        "stopping",
        "stopped",
    ]


def test_up_suggests_the_members_apply_command_for_a_node_that_is_not_yet_a_member() -> None:
    reporter = up.EventPrinter(NODES, NodeLogs(), lambda name: name == "n3")
    told = reporter.format_event(SupervisorEvent("waiting", nodes=("n2", "n3"))).splitlines()
    assert "still waiting for n2, n3" in told[0]
    assert told[1].startswith("n3: not admitted")
    assert "members apply" in told[1]


def test_up_prints_the_latest_error_from_the_log_of_a_node_that_refuses_to_start(
    tmp_path: Path,
) -> None:
    logs = NodeLogs({"n1": tmp_path / "n1.log"})
    for said in (b"holdfast: an older reason\n", b'{"event": "x"}\nholdfast: not its directory\n'):
        with logs.open_log("n1") as file:
            file.write(said)
    sentence = up.EventPrinter(NODES, logs).format_event(
        SupervisorEvent("refused", node="n1", how="exit code 2")
    )
    assert sentence.splitlines() == [
        "n1: refused to start (exit code 2):",
        "holdfast: not its directory",
        "stopping the others",
    ]


def test_full_disk_is_printed_without_traceback(tmp_path: Path) -> None:
    logs = NodeLogs({"n1": tmp_path / "n1.log"})
    with logs.open_log("n1") as file:
        file.write(
            b'{"event": "engine stopped", "level": "error", "exception": "Traceback (most recent call last) ..."}\n'
            b'{"event": "node_failed", "level": "error", "reason": "no space left on device"}\n'
            b'{"event": "stopped", "level": "info"}\n'
        )
    reporter = up.EventPrinter(NODES, logs)
    refused = reporter.format_event(SupervisorEvent("refused", node="n1", how="exit code 1"))
    assert refused.splitlines()[1] == "no space left on device"
    restarting = reporter.format_event(SupervisorEvent("restarting", node="n1", after_seconds=1.0))
    assert restarting.splitlines() == ["n1: no space left on device", "n1: starting again in 1 s"]


def test_node_log_size_is_bounded_across_restarts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_logs, "FILE_BYTES_MAX", 10)
    path = tmp_path / "n1.log"
    logs = NodeLogs({"n1": path})
    for expected in (8, 16, 8):
        with logs.open_log("n1") as file:
            file.write(b"8 bytes\n")
        assert path.stat().st_size == expected
