"""Tests of the rankings and wait chains that the console computes from a store's listing."""

from __future__ import annotations

import pytest

from holdfast.cli.store_console.overviews import CHAIN_LINKS_MAX, Chain, Overview
from holdfast.protocol.views import HolderView, LockState, QueuedView


def hold(session: str, context: str | None = "task 1", **more: int) -> HolderView:
    return HolderView(1, session, context=context, **more)


def build_lock(
    key: str, *holders: HolderView, waiting: str = "", context: str | None = "task 1"
) -> LockState:
    """Return a lock for which each session in the words of `waiting` has queued."""
    waiters = [QueuedView(each, context=context, keys=[key]) for each in waiting.split()]
    return LockState(key, list(holders), waiters, len(waiters))


def trace(*locks: LockState) -> Chain:
    return Overview(locks, is_partial=False).trace_chain(locks[0])


def test_ranking_orders_by_queue_or_by_age_and_puts_unknown_ages_last() -> None:
    locks = [
        build_lock("ageless", hold("a")),
        build_lock("old", hold("b", held_ms=900)),
        build_lock("wanted", hold("c", held_ms=5), waiting="x y"),
    ]
    overview = Overview(locks, is_partial=False)
    assert [each.key for each in overview.rank("waiters", 2).locks] == ["wanted", "old"]
    assert [each.key for each in overview.rank("held", 3).locks] == ["old", "wanted", "ageless"]


@pytest.mark.parametrize(
    ("holding", "waiting", "is_followed"),
    [
        ("task 1", "task 1", True),
        ("import (thread 3)", "export (thread 3)", True),
        ("thread 3", "export (thread 3)", True),
        (None, "task 2", True),
        ("task 1", "task 2", False),
        ("job (task 1) (task 2)", "task 1", False),
    ],
)
def test_chain_follows_the_task_whatever_its_note(
    holding: str | None, waiting: str, is_followed: bool
) -> None:
    chain = trace(
        build_lock("a", hold("one", holding)),
        build_lock("b", hold("two"), waiting="one", context=waiting),
    )
    assert [each.key for each in chain.links] == (["a", "b"] if is_followed else ["a"])


def test_wait_of_the_same_session_for_the_held_key_is_no_deadlock() -> None:
    chain = trace(build_lock("a", hold("one", None), waiting="one", context=None))
    assert (chain.cycle, chain.links[0].waits_for) == (False, [])


@pytest.mark.parametrize(
    ("others", "is_deadlock"), [((), True), ((hold("three", limit=2),), False)]
)
def test_cycle_through_a_semaphore_is_a_deadlock_only_without_other_holders(
    others: tuple[HolderView, ...], is_deadlock: bool
) -> None:
    semaphore = build_lock("b", hold("two", limit=2), *others, waiting="one")
    assert trace(build_lock("a", hold("one"), waiting="two"), semaphore).cycle is is_deadlock


def test_wait_for_several_keys_is_followed_to_the_one_that_is_held() -> None:
    waiter = QueuedView("one", context="task 1", keys=["free", "held"])
    chain = trace(
        build_lock("a", hold("one")),
        LockState("free", [], [waiter], 1),
        LockState("held", [hold("two")], [waiter], 1),
    )
    assert [each.key for each in chain.links] == ["a", "held"]


def test_long_chain_is_cut_without_becoming_a_cycle() -> None:
    chain = trace(
        *(build_lock(f"k{each}", hold(f"s{each}"), waiting=f"s{each - 1}") for each in range(30))
    )
    assert (len(chain.links), chain.cycle) == (CHAIN_LINKS_MAX, False)
