"""Tests of the checks by which install.sh decides whether it may stop a node, or give it a release."""

from __future__ import annotations

import http.server
import secrets
import threading
from types import SimpleNamespace

import pytest

import holdfast
from holdfast._version import PREVIOUS_RELEASE
from holdfast.table.formats.levels import HIGHEST_LEVEL, LOWEST_SERVED_LEVEL
from holdfast_coordinator.bundles.files.installer import ask_cluster
from holdfast_coordinator.bundles.files.installer.ask_cluster import Node
from holdfast_coordinator.local_cluster import find_free_ports

READY = Node(True, None)
NO_LEADER = Node(True, "no leader")
DOWN = Node(False, "no answer")


def cut_off_from(name):
    return Node(True, None, {"peers": [{"name": name, "connected": False}]})


@pytest.fixture
def check_quorum(tmp_path, monkeypatch):
    """Return a function that checks whether n1 may stop. Each argument has the nodes' answers to one poll."""
    (tmp_path / "peers").write_text('{"founding": true, "known": {}} 0')

    def check(*polls):
        answers = ({f"n{number}": each for number, each in enumerate(poll, 1)} for poll in polls)
        cluster = SimpleNamespace(
            config=SimpleNamespace(node=lambda name: SimpleNamespace(data_dir=tmp_path)),
            urls={"n1": ""},
            fetch_voter_urls=dict,
            fetch_node=lambda url: polls[0][0],
            fetch_nodes=lambda urls: next(answers),
        )
        monkeypatch.setattr(ask_cluster, "_poll", lambda seconds: range(len(polls)))
        return ask_cluster.check_quorum(cluster, "n1")

    return check


@pytest.mark.parametrize(
    "nodes",
    [
        [READY],
        [READY, READY],
        [READY, READY, DOWN],
        [READY, READY, NO_LEADER],
        [NO_LEADER, READY, DOWN],
        [READY, cut_off_from("n3"), cut_off_from("n2")],
        [READY, READY, READY, DOWN],
        [READY, READY, READY, DOWN, DOWN],
        [DOWN, DOWN, DOWN],
    ],
)
def test_node_that_the_quorum_may_need_is_not_stopped(check_quorum, nodes):
    with pytest.raises(SystemExit, match="without n1, no quorum"):
        check_quorum(nodes)


def test_node_is_stopped_if_the_others_keep_a_quorum_or_none_exists(check_quorum):
    assert check_quorum([READY, READY, READY]) == "ready"
    assert check_quorum([READY, READY, READY, READY, DOWN]) == "ready"
    assert check_quorum([NO_LEADER, READY, READY]) == "idle"
    assert check_quorum([NO_LEADER, DOWN, DOWN]) == "idle"


def test_election_is_neither_a_refusal_nor_a_sign_that_no_quorum_exists(check_quorum):
    assert check_quorum([NO_LEADER] * 3, [READY] * 3) == "ready"
    with pytest.raises(SystemExit, match="n3: no answer"):
        check_quorum([NO_LEADER, NO_LEADER, DOWN], [READY, READY, DOWN])


def test_node_that_waits_to_be_admitted_needs_no_quorum(check_quorum, tmp_path):
    (tmp_path / "peers").write_text('{"founding": false, "known": {}} 0')
    assert check_quorum([NO_LEADER, READY, DOWN]) == "idle"


def test_node_that_listens_on_all_interfaces_is_asked_at_its_raft_host():
    assert ask_cluster.find_url("https://0.0.0.0:1", "b.example:2") == "https://b.example:1"
    assert ask_cluster.find_url("http://[::]:1", "[2001:db8::3]:2") == "http://[2001:db8::3]:1"
    assert ask_cluster.find_url("https://a.example:1", "b.example:2") == "https://a.example:1"


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le"])
def test_token_that_is_not_utf8_is_refused_with_the_name_of_its_file(tmp_path, encoding):
    node = "{name: n1, http: '127.0.0.1:1', raft: '127.0.0.1:2'}"
    (tmp_path / "cluster.yml").write_text(f"cluster: test\ndata_dir: data\nnodes: [{node}]")
    (tmp_path / "cluster.secret").write_text(secrets.token_hex(32))
    (tmp_path / "backup.token").write_text("token", encoding=encoding)
    with pytest.raises(SystemExit, match=r"backup\.token is not UTF-8 text; save it as UTF-8"):
        ask_cluster.Cluster("n1", tmp_path, tmp_path)


@pytest.mark.parametrize("answers_at", ["listening", "announced"])
def test_own_node_is_asked_where_it_listens_and_else_where_it_is_announced(
    tmp_path, monkeypatch, answers_at
):
    class Ready(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.end_headers()
            self.wfile.write(b"{}")

    raft, closed = find_free_ports(2)
    with http.server.HTTPServer(("127.0.0.1", 0), Ready) as server:
        ports = {"listening": closed, "announced": closed, answers_at: server.server_port}
        node = f"{{name: n1, http: '127.0.0.1:{ports['announced']}', raft: '127.0.0.1:{raft}'}}"
        (tmp_path / "cluster.yml").write_text(f"cluster: test\ndata_dir: data\nnodes: [{node}]")
        (tmp_path / "cluster.secret").write_text(secrets.token_hex(32))
        (tmp_path / "backup.token").write_text("token")
        (tmp_path / "backup.env").touch()
        monkeypatch.setenv("HOLDFAST_LISTEN", f"http=127.0.0.1:{ports['listening']}")
        cluster = ask_cluster.Cluster("n1", tmp_path, tmp_path)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            assert ask_cluster.ask_readiness(cluster, "n1") == "ready"
        finally:
            server.shutdown()


@pytest.mark.parametrize(
    ("level", "answer"), [(HIGHEST_LEVEL, "supported"), (HIGHEST_LEVEL + 1, "unsupported")]
)
def test_release_is_refused_by_the_clusters_level_and_not_by_its_version(level, answer):
    report = {"version": "99.0", "format_levels": {"current": level, "max": 99}}
    nodes = {"n1": DOWN, "n2": Node(True, None, report)}
    cluster = SimpleNamespace(urls={}, fetch_nodes=lambda urls: nodes)
    assert ask_cluster.check_format_level(cluster, "n1") == answer


def test_serving_node_that_gives_no_report_leaves_the_level_unknown(capsys):
    nodes = {"n1": DOWN, "n2": Node(True, None, why_no_report="unknown token")}
    cluster = SimpleNamespace(urls={}, fetch_nodes=lambda urls: nodes)
    assert ask_cluster.check_format_level(cluster, "n1") == "unknown"
    assert "n2 did not report its format level: unknown token" in capsys.readouterr().err


def running(version, level=LOWEST_SERVED_LEVEL, *, is_ready=True):
    report = {"version": version, "format_levels": {"current": level}}
    return Node(True, None if is_ready else "no leader", report)


def check_peers(nodes):
    answers = {f"n{number}": node for number, node in enumerate(nodes, 1)}
    return ask_cluster.check_peers(SimpleNamespace(urls={}, fetch_nodes=lambda urls: answers), "n1")


PREVIOUS, OLDER = running(PREVIOUS_RELEASE), running("0.7.0")
OLDER_WITHOUT_LEADER = running("0.7.0", is_ready=False)
UPGRADED = running(holdfast.__version__)


@pytest.mark.parametrize(
    ("nodes", "problem"),
    [
        ([OLDER, OLDER, OLDER], "n2 runs Holdfast 0.7.0, n3 runs Holdfast 0.7.0, but"),
        ([PREVIOUS, PREVIOUS, OLDER], "n3 runs Holdfast 0.7.0, but"),
        ([running(PREVIOUS_RELEASE, 11)] * 2, "n2 serves at format level 11, but"),
        ([DOWN, DOWN, OLDER_WITHOUT_LEADER], "n3 runs Holdfast 0.7.0, but"),
    ],
    ids=["old cluster", "one old peer", "pinned level", "one node was not stopped"],
)
def test_running_cluster_that_this_release_cannot_join_is_outdated(nodes, problem, capsys):
    assert check_peers(nodes) == "outdated"
    message = capsys.readouterr().err
    assert message.startswith(problem)
    assert f"first bring all nodes to {PREVIOUS_RELEASE}, remove format_level_max" in message


@pytest.mark.parametrize(
    ("nodes", "answer"),
    [
        ([PREVIOUS, PREVIOUS, UPGRADED], "current"),
        ([PREVIOUS, running(f"{PREVIOUS_RELEASE}+patched"), running("0.100.0")], "current"),
        ([OLDER, PREVIOUS, PREVIOUS], "current"),
        ([DOWN, DOWN, DOWN], "unknown"),
        ([DOWN, running(holdfast.__version__, 8, is_ready=False), DOWN], "current"),
        ([DOWN, running(PREVIOUS_RELEASE, 1, is_ready=False), DOWN], "current"),
        ([OLDER_WITHOUT_LEADER] * 2 + [UPGRADED] * 3, "current"),
        ([READY, READY, READY], "unknown"),
    ],
    ids=[
        "rolling upgrade",
        "other spellings",
        "the only old node is this one",
        "all stopped",
        "first node after an outage",
        "not founded",
        "two nodes have missed the outage",
        "no reports",
    ],
)
def test_cluster_that_this_release_can_join_or_that_is_stopped_is_not_outdated(nodes, answer):
    assert check_peers(nodes) == answer


def test_expired_certificate_prevents_a_restart_unless_it_is_the_nodes_own(check_quorum):
    expired = Node(True, None, why_no_report="certificate verify failed: certificate has expired")
    assert check_quorum([expired, READY, READY]) == "ready"
    with pytest.raises(SystemExit, match="First install a renewal"):
        check_quorum([expired, expired, READY])


def test_node_that_returns_with_another_release_is_no_success():
    node = Node(True, None, {"version": PREVIOUS_RELEASE})
    with pytest.raises(SystemExit, match="another program"):
        ask_cluster.wait_until_ready(
            SimpleNamespace(urls={"n1": ""}, fetch_node=lambda url: node), "n1"
        )
