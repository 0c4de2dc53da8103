"""Tests of the `holdfast` command: missing extras, `status`, `ls`, `show`, starting nodes, and error messages."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest
from click.testing import CliRunner

import holdfast
from holdfast.cli import connection
from holdfast.cli.app import command

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.slow

CLUSTER = """\
cluster: test
data_dir: ./data
nodes:
  - {name: n1, http: "127.0.0.1:%d", raft: "127.0.0.1:%d"}
"""


def invoke(*arguments: str) -> Any:
    return CliRunner().invoke(command, list(arguments))


def in_new_process(code: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(  # noqa: S603 -- our own interpreter and code
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=30, check=False
    )


# -- what is installed ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("missing", ["click", "rich"])
def test_missing_cli_extra_prints_install_hint(missing: str) -> None:
    hide = f"import importlib.util as u; f = u.find_spec; u.find_spec = lambda n: None if n == {missing!r} else f(n); "
    result = in_new_process(hide + "from holdfast.__main__ import main; main()")
    assert result.returncode == 2
    assert missing in result.stderr
    assert "pip install 'holdfast-locks[cli]'" in result.stderr
    assert "Traceback" not in result.stderr


def test_missing_server_extra_prints_install_hint(tmp_path: Path) -> None:
    file = tmp_path / "cluster.yml"
    file.write_text(CLUSTER % (7601, 7701))
    hide = "import sys; sys.modules['holdfast_coordinator'] = None; "
    run = f"sys.argv = ['holdfast', 'up', '--config', {str(file)!r}]; from holdfast.__main__ import main; main()"
    result = in_new_process(hide + run)
    assert result.returncode == 2
    assert "pip install 'holdfast-locks[server]'" in result.stderr
    assert "Traceback" not in result.stderr


def test_library_import_loads_no_server_or_cli_modules() -> None:
    code = (
        "import sys; import holdfast; "
        "print([n for n in ('holdfast_coordinator', 'pysyncobj', 'click', 'rich', 'sqlalchemy') if n in sys.modules])"
    )
    assert in_new_process(code).stdout.strip() == "[]"


def test_version_option_prints_package_version() -> None:
    assert holdfast.__version__ in invoke("--version").output


# -- looking -------------------------------------------------------------------------------------------------------------

NODE_1, NODE_2 = "http://127.0.0.1:1", "http://127.0.0.1:2"


def cluster_info(*, leader: str | None, term: int = 3) -> holdfast.ClusterInfo:
    node = holdfast.NodeInfo(
        name="n1", http="127.0.0.1:1", raft="127.0.0.1:3", state="leader", match_index=9
    )
    return holdfast.ClusterInfo(
        node="n1",
        leader=leader,
        term=term,
        nodes=(node,),
        commit_index=9,
        applied_index=8,
        cluster_time=1.0,
        raw={"node": "n1", "leader": leader, "term": term},
    )


def lock_info(key: str, *, held: bool = True) -> holdfast.LockInfo:
    holder = holdfast.Holder(
        token=17, session_ref="ab12", owner="web-3", mode="exclusive", remaining=4.2
    )
    waiter = holdfast.Waiter(
        session_ref="cd34", owner=None, keys=(key, "other"), mode="exclusive", remaining_wait=2.0
    )
    return holdfast.LockInfo(
        key=key,
        holders=(holder,) if held else (),
        waiters=(waiter,) if held else (),
        queue_length=5 if held else 0,
        raw={"key": key},
    )


class FakeClient:
    def __init__(self, **answers: Any) -> None:
        self.answers = answers
        self.asked: list[Any] = []

    async def __aenter__(self) -> FakeClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        return None

    async def reports(self) -> dict[str, Any]:
        return {}

    async def statuses(self) -> Any:
        return self.answers["statuses"]

    async def read_lock(self, key: str) -> Any:
        return self._answer("read_lock", key)

    async def list_locks(self, prefix: str, *, limit: int, after: str | None) -> Any:
        return self._answer("list_locks", (prefix, limit, after))

    def _answer(self, name: str, asked: Any) -> Any:
        self.asked.append(asked)
        if isinstance(self.answers[name], Exception):
            raise self.answers[name]
        return self.answers[name]


def with_client(monkeypatch: pytest.MonkeyPatch, **answers: Any) -> FakeClient:
    client = FakeClient(**answers)
    monkeypatch.setattr(connection, "connect", lambda endpoints: client)
    return client


def test_status_shows_every_endpoint(monkeypatch: pytest.MonkeyPatch) -> None:
    views = {NODE_1: cluster_info(leader="n1"), NODE_2: holdfast.Unreachable("connection refused")}
    with_client(monkeypatch, statuses=views)
    result = invoke("status")
    assert result.exit_code == 0
    assert "leader n1, term 3" in result.output
    assert f"{NODE_2} - unreachable" in " ".join(result.stdout.split())
    assert "connection refused" in result.stderr
    answer = json.loads(invoke("status", "--json").stdout)
    assert answer["leader"] == "n1"
    assert answer["endpoints"][NODE_2] == {"error": "connection refused"}


def test_status_shows_unpolled_members_and_non_member_nodes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    leader = cluster_info(leader="n1")
    other = holdfast.NodeInfo("n4", "http://127.0.0.1:4", "127.0.0.1:5", "unreachable", None)
    views = {
        NODE_1: replace(leader, nodes=(*leader.nodes, other)),
        NODE_2: replace(cluster_info(leader=None), node="n2"),
    }
    with_client(monkeypatch, statuses=views)
    rows = [line.split() for line in invoke("status").stdout.splitlines()]
    assert [NODE_2, "n2", "no", "member", "8", "9"] in rows
    assert ["http://127.0.0.1:4", "n4", "unreachable", "-", "-"] in rows


@pytest.mark.parametrize("view", [cluster_info(leader=None), holdfast.Unreachable("refused")])
def test_status_exits_69_when_cluster_cannot_grant(
    monkeypatch: pytest.MonkeyPatch, view: Any
) -> None:
    with_client(monkeypatch, statuses={NODE_1: view})
    assert invoke("status").exit_code == 69
    assert invoke("status", "--json").exit_code == 69


def test_ls_filters_by_prefix_and_prints_paging_hint(monkeypatch: pytest.MonkeyPatch) -> None:
    page = holdfast.LockPage(locks=(lock_info("pay/1"),), next="pay/1", raw={"locks": []})
    client = with_client(monkeypatch, list_locks=page)
    result = invoke("ls", "pay/", "--limit", "1", "--after", "pay/0")
    assert client.asked == [("pay/", 1, "pay/0")]
    assert "pay/1" in result.stdout
    assert "17" in result.stdout
    assert "--after pay/1\n" in result.stderr
    assert json.loads(invoke("ls", "--json").stdout) == {"locks": []}


def test_show_prints_holder_and_waiters_in_order(monkeypatch: pytest.MonkeyPatch) -> None:
    with_client(monkeypatch, read_lock=lock_info("pay/1"))
    output = " ".join(invoke("show", "pay/1").output.split())
    assert "held with token 17 by web-3 (session ab12), for another 4.2 s" in output
    assert "1. waits: session cd34, together with other" in output
    assert "and 4 more" in output
    with_client(monkeypatch, read_lock=lock_info("pay/1", held=False))
    assert "nobody holds it" in invoke("show", "pay/1").output


def test_show_does_not_interpret_markup_in_key(monkeypatch: pytest.MonkeyPatch) -> None:
    with_client(monkeypatch, read_lock=lock_info("[red]x[/red]", held=False))
    assert "[red]x[/red]: nobody" in invoke("show", "[red]x[/red]").output


def test_show_exits_69_when_cluster_is_unreachable(monkeypatch: pytest.MonkeyPatch) -> None:
    with_client(monkeypatch, read_lock=holdfast.Unreachable("no node responded"))
    result = invoke("show", "k")
    assert result.exit_code == 69
    assert result.stdout == ""
    assert "no node responded" in result.stderr


def test_invalid_endpoint_url_exits_2() -> None:
    assert invoke("status", "--endpoints", "ftp://127.0.0.1").exit_code == 2


# -- nodes ---------------------------------------------------------------------------------------------------------------


@pytest.fixture
def cluster_file(tmp_path: Path) -> Path:
    with socket.socket() as one, socket.socket() as two:
        one.bind(("127.0.0.1", 0))
        two.bind(("127.0.0.1", 0))
        ports = (one.getsockname()[1], two.getsockname()[1])
    file = tmp_path / "cluster.yml"
    file.write_text(CLUSTER % ports)
    return file


def test_up_serve_and_config_check_exit_2_on_a_node_address_with_an_invalid_port(
    tmp_path: Path,
) -> None:
    file = tmp_path / "cluster.yml"
    file.write_text(CLUSTER.replace("%d", "no-port"))
    for words in (["up"], ["config", "check"], ["serve", "--node", "n1"]):
        result = invoke(*words, "--config", str(file))
        assert result.exit_code == 2
        assert "$.nodes[0]" in result.stderr
        assert "no-port" in result.stderr


def test_serve_rejects_node_missing_from_config(cluster_file: Path) -> None:
    result = invoke("serve", "--node", "n9", "--config", str(cluster_file))
    assert result.exit_code == 2
    assert "n1" in result.stderr


def test_up_with_a_port_in_use_starts_nothing(tmp_path: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        file = tmp_path / "cluster.yml"
        file.write_text(CLUSTER % (port, 7701))
        result = invoke("up", "--config", str(file))
    assert result.exit_code == 1
    assert f"node n1 cannot listen on 127.0.0.1:{port} (http): the port is in use" in result.stderr
    assert not (tmp_path / "data").exists()


def test_demo_forwards_options_and_returns_exit_code(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    asked: dict[str, Any] = {}

    def demo(**options: Any) -> int:
        asked.update(options)
        return 1

    monkeypatch.setattr("holdfast_demo.runner.run_demo", demo)
    messages = tmp_path / "messages.csv"
    messages.write_text("")
    words = ["--messages", str(messages), "--workers", "3", "--without-fence", "--seed", "7"]
    assert invoke("demo", *words, "--json", "--ui").exit_code == 1
    assert asked == {
        "messages": messages,
        "workers": 3,
        "without_fence": True,
        "without_once": False,
        "without_reconciler": False,
        "seed": 7,
        "json_output": True,
        "ui": True,
    }
