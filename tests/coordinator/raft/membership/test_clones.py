"""Tests that a second process under a node's name neither displaces nor discredits the connected one."""

from __future__ import annotations

import contextlib
import shutil
from collections import Counter

import pytest
from test_directory_gate import NAMES
from test_rollback import Copies, cluster  # noqa: F401 - a fixture

from holdfast_coordinator.raft.membership.peers import DIRECTORY_MISMATCH, ROLLED_BACK
from holdfast_coordinator.raft.transport import peer_connection
from holdfast_coordinator.raft.transport.rejections import SECOND_PROCESS
from kit.waiting import until

# ruff: noqa: F811 - the tests take the imported fixture
pytestmark = pytest.mark.slow
PEERS = ("n2", "n3")


@pytest.fixture
async def elsewhere(cluster, tmp_path):
    """Yield another machine for n1, which is the node that dials all its peers."""
    machine = Copies(tmp_path / "elsewhere")
    machine.members = cluster.members | {"n1": machine.members["n1"]}
    await until(lambda: is_connected(cluster))
    yield machine
    for name in list(machine.engines):
        await machine.stop(name)


def is_connected(cluster):
    return all(len(each.connected_peers) == 2 for each in cluster.engines.values())


def count_rejections(cluster):
    return min(cluster.engines[name].stats.frames_rejected[SECOND_PROCESS] for name in PEERS)


@pytest.mark.parametrize("directory", ["current", "outdated", "empty"])
async def test_second_process_is_refused_and_leaves_no_mark_on_the_original(
    cluster, elsewhere, caplog, monkeypatch, directory
):
    monkeypatch.setattr(peer_connection, "LIVE_PING_PERIODS", 1200)  # the machine may stall
    if directory != "empty":
        shutil.copytree(cluster.path / "n1", elsewhere.path / "n1")
    if directory == "outdated":
        await cluster.stop("n1")
        await cluster.start("n1")
        await until(lambda: is_connected(cluster))
    clone = await elsewhere.start("n1")
    await until(lambda: count_rejections(cluster) > 1 or "refuses n1" in caplog.text)
    assert "refuses n1" not in caplog.text
    assert "stop the refused process" in caplog.text
    assert ("is not the one that the cluster knows" in caplog.text) == (directory == "empty")
    await cluster.commit(b"grant")
    assert not clone.connected_peers
    assert [cluster.refused(name) for name in NAMES] == [{}, {}, {}]
    if directory != "empty":
        await until(lambda: elsewhere.refused("n1") == {"n1": ROLLED_BACK})

    await elsewhere.stop("n1")
    await cluster.stop("n1")
    await until(lambda: "n1" not in cluster.engines["n2"].connected_peers)
    assert cluster.refused("n2") == {}


async def test_refusal_of_an_empty_directory_is_forgotten_when_the_original_returns(
    cluster, elsewhere
):
    await cluster.stop("n1")
    await elsewhere.start("n1")
    await until(lambda: cluster.refused("n2") == {"n1": DIRECTORY_MISMATCH})
    await elsewhere.stop("n1")
    await cluster.start("n1")
    await until(lambda: is_connected(cluster))
    await cluster.stop("n1")
    await until(lambda: "n1" not in cluster.engines["n2"].connected_peers)
    assert cluster.refused("n2") == {}


async def test_verdict_of_a_clone_that_arrives_after_the_original_connected_is_not_reported(
    cluster,
):
    await until(lambda: is_connected(cluster))
    resources = cluster.engines["n1"]._resources
    resources.rollback_detector.on_peer_rolled_back("n2", resources.registry.known["n2"].directory)
    assert cluster.refused("n1") == {}
    assert "nothing to replace" in await cluster.replace("n2")


async def test_restarted_node_joins_before_its_silent_connections_time_out_and_is_not_reported(
    cluster, monkeypatch, caplog
):
    """After a power cut, the peers are not told that the old connections are gone. Duplicates of the sockets imitate that."""
    refusals = Counter()
    refuse = peer_connection.PeerConnection._refuse_second_process

    def count_and_refuse(connection, established):
        refusals[established] += 1
        refuse(connection, established)

    monkeypatch.setattr(peer_connection.PeerConnection, "_refuse_second_process", count_and_refuse)
    monkeypatch.setattr(peer_connection, "IDLE_TIMEOUT_SECONDS", 600)
    await until(lambda: is_connected(cluster))
    with contextlib.ExitStack() as sockets:
        for connection in cluster.engines["n1"]._resources.network._connections.values():
            sockets.enter_context(connection._transport.get_extra_info("socket").dup())
        with monkeypatch.context() as patch:
            patch.setattr(peer_connection, "LIVE_PING_PERIODS", 1200)
            await cluster.stop("n1")
            await cluster.start("n1")
            await until(lambda: max(refusals.values(), default=0) > 2)
        await until(lambda: is_connected(cluster))
        await cluster.commit(b"grant")
    assert count_rejections(cluster) == 0
    assert SECOND_PROCESS not in caplog.text
    assert [cluster.refused(name) for name in NAMES] == [{}, {}, {}]
