"""Tests that nodes started with `--bootstrap` next to a running cluster remain new nodes until it admits them."""

import pytest
from handshakes import handshake

from holdfast_coordinator.raft.membership.peers import FOUNDER, MEMBER, PeerRegistry
from holdfast_coordinator.raft.storage.disk import OsDisk

NAMES = ["n1", "n2", "n3", "n4", "n5"]


def directory_id(name):
    return name[1] * 32


@pytest.fixture
def start(tmp_path):
    opened = []

    def start(name, members):
        opened.append(OsDisk().open_directory(tmp_path / name))
        return PeerRegistry.open(
            opened[-1], node=name, directory=directory_id(name), members=members, bootstrap=True
        )

    yield start
    for files in opened:
        files.close()


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("admit_index", [0, 7], ids=["founders", "admitted members"])
def test_existing_cluster_refuses_a_late_bootstrapping_node_that_already_knows_the_members(
    start, admit_index, restarts
):
    leader, n4, n5 = start("n1", ["n1"]), start("n4", NAMES), start("n5", NAMES)
    assert handshake(n4, n5)
    for name in NAMES[:3]:
        if admit_index:
            n5.record_new_directory(name, admit_index, directory_id(name))
        else:
            n5.record_initial_member_directory(name, directory_id(name))
    if restarts:
        n5 = start("n5", NAMES)
    assert handshake(n4, n5)

    leader.members = frozenset(NAMES)
    assert not handshake(leader, n5)
    assert leader.newcomers == {"n5": directory_id("n5")}


def test_bootstrap_completes_only_after_a_direct_handshake_with_every_initial_member(start):
    n1, n2, n3 = (start(name, NAMES[:3]) for name in NAMES[:3])
    n1.record_initial_member_directory("n3", directory_id("n3"))
    assert handshake(n1, n2)
    assert n1.build_introduction().state == FOUNDER
    assert handshake(n1, n3)
    assert n1.build_introduction().state == MEMBER
