"""Tests that a leader confirms a read only with a quorum's acknowledgements of appends that follow the read."""

from __future__ import annotations

from unittest.mock import Mock, patch

import msgpack
import pytest
from msgspec.structs import replace
from one_node import JUST, SHORTEST, Node, follower, leader
from raft_schedules import append

from holdfast_coordinator.raft.core import confirmation, messages
from holdfast_coordinator.raft.core.messages import Ack, TermNotice
from holdfast_coordinator.raft.membership.new_directories import NewDirectories
from holdfast_coordinator.raft.ports import UNFINISHED


def acknowledge(node, *peers, term=1):
    for peer in peers:
        node.hears(peer, Ack(term, node.kernel.last_index + 1, True, False, node.stamps[peer]))


def established_leader(*peers):
    node = leader(*peers)
    acknowledge(node, *node.stamps)
    node.after(0)
    return node


def test_read_needs_a_quorum_of_later_appends_and_writes_no_entry():
    node, first, second = established_leader("n2", "n3", "n4", "n5"), Mock(), Mock()
    last_index = node.kernel.last_index
    assert node.kernel.confirm_read(first)
    assert [each.wants_ack for _, each in node.after(0)] == [True] * 4
    assert node.kernel.confirm_read(second)
    acknowledge(node, "n2", "n2")
    assert not first.called
    acknowledge(node, "n3", "n4", "n5")
    assert (first.call_count, second.call_count) == (1, 0)
    node.after(0)
    acknowledge(node, "n4", "n5")
    assert (first.call_count, second.call_count, node.kernel.last_index) == (1, 1, last_index)


def test_read_of_a_deposed_leader_is_never_confirmed():
    node, confirmed = established_leader(), Mock()
    assert node.kernel.confirm_read(confirmed)
    node.after(0)
    node.hears("n2", TermNotice(2))
    acknowledge(node, "n3")
    acknowledge(node, "n3", term=2)
    assert not confirmed.called


@pytest.mark.parametrize("create", [follower, leader])
def test_follower_and_leader_without_a_commit_of_its_term_confirm_nothing(create):
    assert not create().kernel.confirm_read(Mock())


def test_leader_confirms_nothing_until_it_has_applied_its_commits():
    """A follower may have applied them, and answered its callers."""
    node = established_leader()
    node.host.queue.append(b"entry")
    node.after(0)
    acknowledge(node, "n2")
    with patch.object(node.host, "apply", return_value=UNFINISHED):
        node.after(0)
    assert not node.kernel.confirm_read(Mock())
    node.after(0)
    assert node.kernel.confirm_read(Mock())


def test_peer_whose_directory_is_not_admitted_confirms_nothing():
    node, confirmed = established_leader(), Mock()
    assert node.kernel.confirm_read(confirmed)
    node.after(0)
    with patch.object(NewDirectories, "can_count_ack", return_value=False):
        acknowledge(node, "n2")
    assert not confirmed.called
    acknowledge(node, "n3")
    assert confirmed.called


def test_sole_voter_confirms_at_once():
    node, confirmed = Node(), Mock()
    for seconds in (SHORTEST + JUST, 0, 0, 0):
        node.after(seconds)
    assert node.kernel.confirm_read(confirmed)
    assert confirmed.called


def test_waiting_reads_are_bounded(monkeypatch):
    monkeypatch.setattr(confirmation, "WAITING_MAX", 2)
    kernel = established_leader().kernel
    assert [kernel.confirm_read(Mock()) for _ in range(3)] == [True, True, False]


@pytest.mark.parametrize("wants_ack", [False, True])
def test_follower_acknowledges_an_empty_append_again_only_on_request(wants_ack):
    sent = replace(append(1, 1), wants_ack=wants_ack)
    received = messages.decode(msgpack.unpackb(msgpack.packb(messages.encode(sent))), 1_000)
    assert received == sent
    assert len(follower().hears("n2", received)) == wants_ack
