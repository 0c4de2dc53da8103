"""Tests that a node keeps working while it applies one entry over many ticks, and applies that entry only once."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
from raft_schedules import Shielded

from holdfast_coordinator.raft.ports import UNFINISHED, PartlyAppliedMarker

if TYPE_CHECKING:
    from collections.abc import Callable

ROUNDS = 40


def slow(
    apply: Callable[[int, int, bytes], bool], seen: list[int]
) -> Callable[[int, int, bytes], bool | PartlyAppliedMarker]:
    """Wrap `apply` so that every entry takes `ROUNDS` calls to finish."""

    def applying(index: int, term: int, payload: bytes) -> bool | PartlyAppliedMarker:
        seen.append(index)
        return UNFINISHED if seen.count(index) < ROUNDS else apply(index, term, payload)

    return applying


@pytest.mark.parametrize("where", ["leader", "follower"])
def test_entry_applied_over_several_ticks_is_applied_once_and_in_order(where: str) -> None:
    three = Shielded()
    leader = three.elect()
    name = leader if where == "leader" else next(each for each in three.names if each != leader)
    host, term, seen = three.hosts[name], three.kernel(leader).term, list[int]()
    host.apply = slow(host.apply, seen)  # type: ignore[method-assign, assignment]
    for payload in (b"long", b"next"):
        three.propose(leader, payload)
    three.cluster.run_until(lambda: len(seen) == ROUNDS // 2, within=1)
    assert host.payloads == []
    assert three.kernel(name).applied_index == seen[0] - 1
    three.cluster.run_for(1)
    assert [three.hosts[each].payloads for each in three.names] == [[b"long", b"next"]] * 3
    assert seen == sorted(seen)
    assert (three.leader(), three.kernel(leader).term) == (leader, term)


def test_partially_applied_entry_is_applied_from_the_start_after_a_restart() -> None:
    three = Shielded()
    leader = three.elect()
    name = next(each for each in three.names if each != leader)
    seen: list[int] = []
    three.hosts[name].apply = slow(three.hosts[name].apply, seen)  # type: ignore[method-assign, assignment]
    three.propose(leader, b"long")
    three.cluster.run_until(lambda: len(seen) == ROUNDS // 2, within=1)
    three.crash(name)
    three.cluster.start(name)
    three.cluster.run_for(1)
    assert three.hosts[name].payloads == [b"long"]
