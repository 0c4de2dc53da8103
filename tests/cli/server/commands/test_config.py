"""Tests of which configuration file a command reads, and of `holdfast config init` and `config check`."""

from __future__ import annotations

import json
import re
import shlex
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from holdfast.cli.app import command
from holdfast_coordinator.config import default_file as first_config
from holdfast_coordinator.config import load

ONE_NODE = """\
cluster: test
data_dir: ./data
nodes:
  - {name: n1, http: "127.0.0.1:7601", raft: "127.0.0.1:7701"}
"""


def invoke(*arguments: str) -> Any:
    return CliRunner().invoke(command, list(arguments))


@pytest.fixture(autouse=True)
def empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Change the working directory to a new, empty folder."""
    folder = tmp_path / "here"
    folder.mkdir()
    monkeypatch.chdir(folder)
    return folder


def test_init_writes_valid_three_node_config() -> None:
    assert invoke("config", "init").exit_code == 0
    result = invoke("config", "check")
    assert result.exit_code == 0
    assert result.stdout.startswith("cluster.yml is good: cluster holdfast-local with 3 nodes")
    assert result.stderr == ""


def test_init_shell_quotes_file_name_in_suggested_command() -> None:
    (typed,) = re.findall(r"Start them with: (.*)$", invoke("config", "init", "a b.yml").stdout)
    assert shlex.split(typed) == ["holdfast", "up", "--config", "a b.yml"]


def test_init_never_writes_over_a_file() -> None:
    Path("cluster.yml").write_text("mine")
    result = invoke("config", "init")
    assert result.exit_code == 1
    assert "cluster.yml already exists" in result.stderr
    assert Path("cluster.yml").read_text() == "mine"


def test_init_writes_the_same_cluster_id_and_nodes_that_the_up_command_uses_by_default() -> None:
    kept = load(first_config.ensure_default_config(Path("data")), {})
    first_config.write_default_config(Path("cluster.yml"))
    written = load(Path("cluster.yml"), {})
    assert (kept.cluster_id, kept.nodes) == (written.cluster_id, written.nodes)
    assert kept.nodes[0].data_dir == Path.cwd() / "data" / "n1"


def test_explicit_config_path_overrides_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "other.yml"
    file.write_text(ONE_NODE)
    for variable in ("", str(tmp_path / "gone.yml")):
        monkeypatch.setenv("HOLDFAST_CONFIG", variable)
        result = invoke("config", "check", str(file))
        assert result.exit_code == 0, result.stderr
        assert f"{file} is good" in result.stdout


@pytest.mark.parametrize(
    "words",
    [["config", "check"], ["serve", "--node", "n1"], ["restore", "--without-backup"]],
)
def test_missing_config_exits_2_and_suggests_config_init(words: list[str]) -> None:
    result = invoke(*words)
    assert result.exit_code == 2
    assert "holdfast config init" in result.stderr


@pytest.mark.parametrize(
    "words", [["up", "--config"], ["serve", "--node", "n1", "--config"], ["config", "check"]]
)
def test_missing_explicit_config_file_exits_2(words: list[str]) -> None:
    result = invoke(*words, "gone.yml")
    assert result.exit_code == 2
    assert "gone.yml: there is no such file" in result.stderr


def test_config_check_summarizes_valid_file() -> None:
    Path("cluster.yml").write_text(ONE_NODE)
    result = invoke("config", "check", "--config", "cluster.yml")
    assert result.exit_code == 0
    assert "n1: http 127.0.0.1:" in result.output
    answer = json.loads(invoke("config", "check", "--json").stdout)
    (warning,) = answer.pop("warnings")
    assert "NOT available" in warning
    assert answer == {"cluster": "test", "nodes": ["n1"], "survives": 0, "ok": True}


def test_config_check_reports_fault_tolerance(tmp_path: Path) -> None:
    said = {}
    for count in (1, 2, 3, 4, 5, 7):
        nodes = [
            f"  - {{name: n{n}, http: '127.0.0.1:{7600 + n}', raft: '127.0.0.1:{7700 + n}'}}"
            for n in range(count)
        ]
        file = tmp_path / "other.yml"
        file.write_text("\n".join(["cluster: c", "data_dir: d", "nodes:", *nodes, ""]))
        result = invoke("config", "check", str(file))
        assert result.exit_code == 0
        said[count] = (result.stdout.splitlines()[0].rpartition(", ")[2], result.stderr)
    assert said[1][0] == "not available when a node is lost"
    assert "NOT available while that node or its machine is down" in said[1][1]
    assert "survives the loss of 0, just as 1 would" in said[2][1]
    assert "survives the loss of 1, just as 3 would" in said[4][1]
    assert [said[n] for n in (3, 5, 7)] == [
        (f"survives the loss of {n // 2}", "") for n in (3, 5, 7)
    ]


def test_config_check_reports_line_of_invalid_setting(tmp_path: Path) -> None:
    file = tmp_path / "cluster.yml"
    file.write_text(
        "cluster: c\ndata_dir: d\nnodes:\n  - {name: n1, http: '127.0.0.1:1', raft: '127.0.0.1:2'}\n"
        "timing:\n  heartbeet_ms: 100\n"
    )
    result = invoke("config", "check", str(file))
    assert result.exit_code == 2
    expected = "cluster.yml:6: $.timing.heartbeet_ms: there is no such setting; did you mean 'heartbeat_ms'?"
    assert expected in result.stderr
