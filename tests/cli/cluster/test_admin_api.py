"""Tests of the admin commands that choose which node to contact: `step-down`, `replace-node` and `backup`."""

from __future__ import annotations

import json
import socket
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import TYPE_CHECKING, Any

import aiohttp
import pytest
from click.testing import CliRunner, Result

from holdfast.cli.app import command
from holdfast.cli.cluster import admin_api
from holdfast_coordinator.cli import membership, replacement

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path


class Node:
    """A fake HTTP node that passes health checks and answers other requests with `status` and `body`.

    If `status` is 0, the node disconnects instead of answering.
    """

    def __init__(self) -> None:
        self.status = 200
        self.body: Any = {"leader": "n2"}
        self.missing_bytes = 0
        self.paths: list[str] = []
        self.on_call: Callable[[], None] = lambda: None
        node = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                self.rfile.read(int(self.headers.get("Content-Length", 0)))
                if self.path == "/healthz":
                    self.send_response(200)
                    self.end_headers()
                    return
                node.paths.append(self.path)
                node.on_call()
                if not node.status:
                    return
                raw = json.dumps(node.body).encode()
                self.send_response(node.status)
                self.send_header("Content-Length", str(len(raw) + node.missing_bytes))
                self.end_headers()
                self.wfile.write(raw)

            do_GET = do_POST

            def log_message(self, *_: Any) -> None:
                pass

        self.server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.address = f"127.0.0.1:{self.server.server_port}"

    def refuses(self, status: int, code: str) -> None:
        self.status, self.body = status, {"code": code, "detail": f"because of {code}"}


@pytest.fixture(autouse=True)
def short_election(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the time for which admin commands wait for a leader."""
    monkeypatch.setattr(admin_api, "LEADER_WAIT_SECONDS", 0.02)
    monkeypatch.setattr(admin_api, "RETRY_INTERVAL_SECONDS", 0.01)


def serve_node() -> Iterator[Node]:
    node = Node()
    thread = threading.Thread(target=node.server.serve_forever, args=(0.01,))
    thread.start()
    yield node
    node.server.shutdown()
    thread.join()
    node.server.server_close()


@pytest.fixture
def node() -> Iterator[Node]:
    yield from serve_node()


@pytest.fixture
def second() -> Iterator[Node]:
    yield from serve_node()


COMMANDS = ["step-down", "backup"]


def run(name: str, endpoints: str, tmp_path: Path) -> Result:
    file = [str(tmp_path / "the.backup")] if name == "backup" else []
    return CliRunner().invoke(command, [name, "--endpoints", endpoints, *file])


@pytest.mark.parametrize("written", ["{}", "http://{}/", " {} ,"])
def test_endpoints_are_accepted_with_or_without_scheme(
    node: Node, tmp_path: Path, written: str
) -> None:
    endpoints = written.format(node.address)
    assert run("step-down", endpoints, tmp_path).exit_code == 0
    run("backup", endpoints, tmp_path)
    assert node.paths == ["/v1/cluster/step-down", "/v1/cluster/backup"]


@pytest.mark.parametrize("name", COMMANDS)
def test_invalid_endpoint_url_exits_2(tmp_path: Path, name: str) -> None:
    result = run(name, "ftp://127.0.0.1", tmp_path)
    assert result.exit_code == 2
    assert "an endpoint must be http://host:port" in result.stderr


@pytest.mark.parametrize("name", COMMANDS)
@pytest.mark.parametrize(
    ("status", "code", "exit_code"),
    [
        (401, "unauthenticated", 1),
        (403, "forbidden", 1),
        (400, "bad_request", 2),
        (503, "no_leader", 69),
    ],
)
def test_refused_admin_request_prints_the_reason_and_exits_with_the_matching_code(
    node: Node, tmp_path: Path, name: str, status: int, code: str, exit_code: int
) -> None:
    """When a node refuses an admin command, the exit code must tell a script whether a retry can help.

    Exit code 69 means that a retry may succeed, so a missing permission must give a different code.
    """
    node.refuses(status, code)
    result = run(name, f"http://{node.address}", tmp_path)
    assert result.exit_code == exit_code
    assert f"because of {code}" in result.stderr
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("name", [*COMMANDS, "ui"])
def test_wrong_scheme_error_suggests_plain_http(node: Node, tmp_path: Path, name: str) -> None:
    """If a user writes `https://` for a node that speaks plain HTTP, the error must suggest `http://`.

    Without that hint, the mistake looks like a cluster that is down.
    """
    result = run(name, f"https://{node.address}", tmp_path)
    assert result.exit_code == 1
    assert f"It speaks plain HTTP: write http://{node.address}" in result.stderr


def test_members_shows_which_nodes_vote(node: Node) -> None:
    shown = {"http": "http://n2:7601", "raft": "n2:7701", "match_index": 7}
    members = [
        {"name": "n2", "votes": True, "state": "leader", **shown},
        {"name": "n4", "votes": False, "state": "follower", **shown},
    ]
    node.body = {"node": "n2", "leader": "n2", "term": 3, "nodes": members}
    result = CliRunner().invoke(command, ["members", "--endpoints", node.address])
    assert result.exit_code == 0, result.output
    lines = result.stdout.splitlines()
    assert [line.split()[:4] for line in lines[-2:]] == [
        ["n2", "leader", "votes", "0"],
        ["n4", "follower", "learns", "0"],
    ]


def test_admin_request_is_retried_during_election(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(admin_api, "LEADER_WAIT_SECONDS", 30.0)
    node.refuses(503, "no_leader")

    def elect() -> None:
        if len(node.paths) == 3:
            node.status, node.body = 200, {"leader": "n2"}

    node.on_call = elect
    done = CliRunner().invoke(command, ["step-down", "--endpoints", node.address])
    assert (done.exit_code, done.stdout) == (0, "n2 is now the leader\n"), done.output
    assert len(node.paths) == 3


def test_piped_members_table_does_not_wrap_rows(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """When `holdfast members` writes to a pipe, each node must stay on one line, so that `grep` finds long names."""
    monkeypatch.delenv("COLUMNS", raising=False)
    name = "payments/" + "x" * 200
    member = {
        "name": name,
        "state": "leader",
        "match_index": 1,
        "raft": "r:1",
        "http": "http://h:1",
    }
    node.body = {"node": name, "leader": name, "term": 1, "nodes": [member]}
    shown = CliRunner().invoke(command, ["members", "--endpoints", node.address])
    assert any(name in line and "http://h:1" in line for line in shown.stdout.splitlines())


async def test_forbidden_membership_change_is_not_retried(node: Node) -> None:
    """A request to remove a node must fail at once if the caller lacks the permission (HTTP 403).

    If it were retried like a temporary conflict (HTTP 409), `holdfast members apply` would wait for half an hour.
    """
    async with aiohttp.ClientSession() as http:
        world = membership.HttpMembershipApi(http, [f"http://{node.address}"], 9)
        node.refuses(409, "conflict")
        assert await world.remove_member("n4") == "because of conflict"
        node.refuses(403, "forbidden")
        with pytest.raises(admin_api.AdminRequestError, match="because of forbidden"):
            await world.remove_member("n4")


def test_cli_reports_a_conflict_even_if_the_next_endpoint_responds_with_no_leader(
    node: Node,
) -> None:
    """`holdfast replace-node` tries several nodes, and must report the most useful of their errors.

    One node rejects the replacement as a conflict. The next one only says that it knows no leader, as a node that is
    being replaced does. The user must see the conflict.
    """
    node.on_call = lambda: node.refuses(
        *((409, "conflict") if len(node.paths) % 2 else (503, "no_leader"))
    )
    port = node.server.server_port
    endpoints = f"127.0.0.1:{port},localhost:{port}"
    result = CliRunner().invoke(command, ["replace-node", "n3", "--endpoints", endpoints])
    assert (result.exit_code, "because of conflict" in result.stderr) == (1, True)


ADD = [
    "members",
    "add",
    "n4",
    "--raft",
    "127.0.0.1:1",
    "--http",
    "http://127.0.0.1:2",
    "--wait",
    "0",
]
REMOVE = ["members", "remove", "n3"]
NOT_IDEMPOTENT = [["step-down"], ["replace-node", "n3"], REMOVE]


def run_on(words: list[str], *addresses: str) -> Result:
    return CliRunner().invoke(command, [*words, "--endpoints", ",".join(addresses)])


@pytest.mark.parametrize("words", NOT_IDEMPOTENT, ids=" ".join)
@pytest.mark.parametrize(
    ("status", "body"),
    [(0, {}), (200, "cut off"), (500, {"code": "internal"}), (502, "a proxy's page"), (504, {})],
)
def test_request_with_unknown_outcome_is_retried_only_if_idempotent(
    node: Node, second: Node, words: list[str], status: int, body: object
) -> None:
    node.status, node.body = status, body
    result = run_on(words, node.address, second.address)
    assert (result.exit_code, len(node.paths), second.paths) == (69, 1, [])
    assert "the outcome is unknown" in result.stderr


@pytest.mark.parametrize(("words", "exit_code"), list(zip(NOT_IDEMPOTENT, [1, 1, 69], strict=True)))
def test_cli_reports_unknown_outcome_if_one_node_returns_conflict_and_the_next_times_out(
    node: Node, second: Node, words: list[str], exit_code: int
) -> None:
    node.refuses(409, "conflict")
    second.refuses(504, "unknown_outcome")
    result = run_on(words, node.address, second.address)
    assert (result.exit_code, len(node.paths), len(second.paths)) == (exit_code, 1, 1)
    assert "the outcome is unknown" in result.stderr
    assert "because of unknown_outcome" in result.stderr


def test_an_idempotent_request_goes_to_the_next_node_after_a_lost_response(
    node: Node, second: Node
) -> None:
    node.status = 0
    assert run_on(ADD, node.address, second.address).exit_code == 0
    assert node.paths == second.paths == ["/v1/cluster/members/add"]


@pytest.mark.parametrize(("status", "code"), [(409, "conflict"), (403, "forbidden")])
def test_cli_reports_unknown_outcome_if_a_response_is_lost_and_the_retry_is_refused(
    node: Node, second: Node, status: int, code: str
) -> None:
    node.status = 0
    second.refuses(status, code)
    result = run_on(ADD, node.address, second.address)
    assert result.exit_code == 69
    assert "the outcome is unknown" in result.stderr
    assert f"because of {code}" in result.stderr


@pytest.mark.parametrize(
    ("status", "body"),
    [
        (503, {"code": "no_leader"}),
        (503, {"code": "overloaded"}),
        (409, {"code": "conflict"}),
        (404, {"code": "not_found"}),
        (404, "another server's page"),
        (404, {"error": "another server's API"}),
    ],
)
def test_declined_request_is_retried_on_next_node(
    node: Node, second: Node, status: int, body: object
) -> None:
    node.status, node.body = status, body
    assert run_on(["step-down"], node.address, second.address).exit_code == 0
    assert node.paths == second.paths == ["/v1/cluster/step-down"]


@pytest.mark.slow
def test_admin_request_is_not_sent_to_a_node_that_ignores_the_health_check(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`holdfast step-down` must send its request only to a node that has just answered a health check.

    A frozen node would read the request when it resumes, and cause a second, unwanted change of leader.
    """
    monkeypatch.setattr(admin_api, "PROBE_TIMEOUT_SECONDS", 1.0)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        result = run_on(["step-down"], f"127.0.0.1:{silent.getsockname()[1]}", node.address)
        assert (result.exit_code, node.paths) == (0, ["/v1/cluster/step-down"])
        silent.setblocking(False)
        with silent.accept()[0] as connection:
            assert connection.recv(4096).startswith(b"GET /healthz ")
        with pytest.raises(BlockingIOError):
            silent.accept()


def test_members_command_prefers_the_leaders_response_and_falls_back_to_the_highest_term(
    node: Node, second: Node
) -> None:
    def shown() -> str:
        return json.loads(run_on(["members", "--json"], node.address, second.address).stdout)[
            "node"
        ]

    node.body = {"node": "n1", "leader": "n2", "term": 3}
    second.body = {"node": "n2", "leader": "n2", "term": 3}
    assert shown() == "n2"
    second.body = {"node": "n2", "leader": "n3", "term": 2}
    assert shown() == "n1"
    node.refuses(400, "bad_request")  # as a Raft port does
    assert shown() == "n2"


def test_an_interrupted_backup_starts_again_at_the_next_node(
    node: Node, second: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("holdfast_coordinator.offline.backups.inspect_backup", lambda *_: {})
    node.body, node.missing_bytes, second.body = "the first part of a long backup", 1, "whole"
    result = run_on(["backup", str(tmp_path / "file"), "--json"], node.address, second.address)
    assert result.exit_code == 0
    assert node.paths == ["/v1/cluster/backup", "/v1/cluster/backup/confirm"]
    assert (tmp_path / "file").read_text() == '"whole"'


async def test_node_replacement_reports_unknown_outcome_if_a_response_is_lost_and_a_retry_refused(
    node: Node,
) -> None:
    addresses = {"n1": replacement.NodeAddresses(f"http://{node.address}", "127.0.0.1:1")}
    async with aiohttp.ClientSession() as http:
        api = replacement.HttpReplacementApi(http, addresses, 9)
        node.refuses(409, "conflict")
        assert await api.admit_replacement(["n1"], "n3") == "because of conflict"
        for status in (0, 409):
            node.status = status
            assert "the outcome is unknown" in str(await api.admit_replacement(["n1"], "n3"))
