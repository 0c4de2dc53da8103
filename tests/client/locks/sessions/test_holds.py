"""Tests of a client's `HoldRegistry`: who owns each hold, and which hold `release_lock` finds for a key."""

from __future__ import annotations

import threading
import weakref
from collections import Counter

import pytest

from holdfast.errors import LossCode, NotAcquired
from holdfast.locks.grant import Grant, hold_of
from holdfast.locks.options import DEFAULTS, LockOptions
from holdfast.locks.sessions import by_key, holds
from holdfast.locks.sessions.by_key import NOT_HELD_MESSAGE
from holdfast.locks.sessions.callers import find_origin
from holdfast.locks.sessions.hold import ClientHold, Hooks
from holdfast.locks.sessions.holds import (
    LOGGED_LOCKS_MAX,
    HoldRegistry,
    describe_grants,
)
from holdfast.locks.sessions.lease import Lease
from holdfast.locks.sessions.self_waits import raise_if_self_deadlock

ME, OTHER = threading.Thread(name="me"), threading.Thread(name="other")
OWNER = "worker"
SHARED = LockOptions(mode="shared")


class Clock:
    """A fake clock whose time changes only when a test sets `time`."""

    time = 0.0

    def now(self) -> float:
        return self.time


class Books(HoldRegistry):
    """A `HoldRegistry` with a fake clock and a helper that registers grants with a ten-second lease."""

    def __init__(self) -> None:
        super().__init__()
        holds._registries.discard(weakref.ref(self))  # other tests must not find these locks
        self.clock = Clock()
        self._last = 0

    def grant(
        self, *keys: str, holder: object = ME, mode: str = "exclusive", plain: bool = True
    ) -> ClientHold:
        self._last += 1
        lease = Lease(10.0, self.clock.time, self.clock.time + 10.0)
        made = Grant(
            token=self._last, fences=dict.fromkeys(keys, self._last), keys=keys, mode=mode, previous_by_key={},
            previous_horizon=0, checkpoint_by_key={}, limit=None, lease=lease, bound=None, clock=self.clock,  # type: ignore[arg-type]
            holder=holder, hooks=Hooks(),
        )  # fmt: skip
        hold = hold_of(made)
        user = by_key.begin_claim(self, keys, find_origin(None), None) if plain else object()
        assert hold.enter(user)
        self.add(hold, user)
        if plain:
            assert user.take(hold)
        return hold

    def find_hold_to_release(self, key):
        use = by_key.prepare_release(self, key, find_origin(None), failed=False)
        return use if isinstance(use, str) else use.hold

    def raise_if_self_deadlock(self, keys, options, holder, owner):
        own = self.list_holds_of_holder(keys, holder)
        raise_if_self_deadlock(own, keys, options, holder, owner)

    def counts(self) -> dict[object, int]:
        counts = Counter(hold.holder for hold in self._holds)
        assert set(counts) == set(filter(self.is_holding, (ME, OTHER)))
        return counts


@pytest.mark.parametrize("plain", [True, False])
def test_registry_counts_grants_per_holder_until_unregistered(plain: bool) -> None:
    books = Books()
    assert books.counts() == {}
    one, two = books.grant("a", "b", plain=plain), books.grant("c", plain=plain)
    assert (len(books), books.counts()) == (3, {ME: 2})
    assert books.unregister(one)
    assert (len(books), books.counts()) == (1, {ME: 1})
    assert not books.unregister(one)
    assert (len(books), books.counts()) == (1, {ME: 1})
    assert books.unregister(two)
    assert (len(books), books.counts()) == (0, {})


def test_lock_that_is_lost_before_its_caller_gets_it_leaves_nothing_registered() -> None:
    books = Books()
    hold = books.grant("k", plain=False)
    assert hold.lose(LossCode.FORCED, "an operator has forced it")
    assert books.unregister(hold)
    books.give_to_caller(hold, OTHER)
    assert books.counts() == {}


def test_list_of_manually_acquired_locks_omits_expired_ones_and_those_of_with_blocks() -> None:
    books = Books()
    plain, _ = books.grant("a"), books.grant("b", plain=False)
    assert books.manual_grants() == [plain]
    books.clock.time = 10.0
    assert books.manual_grants() == []


class TestWhatIsReleased:
    def test_slower_of_two_releases_does_not_free_the_key_of_a_later_claim(self) -> None:
        books = Books()
        (first,) = books.grant("a", "b").users
        first.end()
        later = books.grant("b")
        first.end()
        assert (books.claims.find("a"), books.find_hold_to_release("b")) == (None, later)

    def test_lock_held_by_a_with_block_cannot_be_released_by_key(self) -> None:
        books = Books()
        books.grant("k", holder=OTHER, plain=False)
        assert "a block of thread 'other' holds the lock" in str(books.find_hold_to_release("k"))
        books.grant("l", plain=False)
        assert "a block of thread 'me' holds the lock" in str(books.find_hold_to_release("l"))

    def test_release_of_unregistered_grant_is_refused_as_not_held(self) -> None:
        books = Books()
        grant = books.grant("k")
        assert books.find_hold_to_release(grant.grant) is grant
        books.unregister(grant)
        assert books.find_hold_to_release(grant.grant) == NOT_HELD_MESSAGE

    def test_first_release_of_a_lost_lock_has_nothing_more_to_log(self) -> None:
        books = Books()
        hold = books.grant("k")
        hold.lose(LossCode.FORCED, "forced")
        books.unregister(hold)
        assert [books.find_hold_to_release("k") for _ in range(2)] == ["", NOT_HELD_MESSAGE]


class TestTheSameHolderAgain:
    def test_holder_reenters_valid_grant_that_covers_requested_keys(self) -> None:
        books = Books()
        grant = books.grant("a", "b")
        assert books.find_reenterable(("a",), DEFAULTS, ME) is grant
        assert books.find_reenterable(("b", "a"), DEFAULTS, ME) is grant
        for keys, options, holder in (
            (("a", "c"), DEFAULTS, ME),
            (("a",), SHARED, ME),
            (("a",), DEFAULTS, OTHER),
        ):
            assert books.find_reenterable(keys, options, holder) is None
        books.clock.time = 10.0
        assert books.find_reenterable(("a",), DEFAULTS, ME) is None

    def test_acquire_that_would_wait_for_the_callers_own_lock_is_refused(self) -> None:
        books = Books()
        grant = books.grant("b")
        with pytest.raises(NotAcquired, match="'b' is held by the caller itself") as refused:
            books.raise_if_self_deadlock(("a", "b"), DEFAULTS, ME, OWNER)
        (holder,) = refused.value.holders
        assert (holder.token, holder.owner, holder.mode) == (grant.token, "worker", "exclusive")
        books.raise_if_self_deadlock(("b",), DEFAULTS, OTHER, OWNER)
        books.raise_if_self_deadlock(("a",), DEFAULTS, ME, OWNER)
        books.grant("c", mode="shared")
        books.raise_if_self_deadlock(("c",), SHARED, ME, OWNER)
        with pytest.raises(NotAcquired):
            books.raise_if_self_deadlock(("c",), DEFAULTS, ME, OWNER)
        books.clock.time = 10.0
        books.raise_if_self_deadlock(("b", "c"), DEFAULTS, ME, OWNER)


def test_describe_grants_truncates_long_lists() -> None:
    books = Books()
    grants = [books.grant(f"k{number}") for number in range(LOGGED_LOCKS_MAX + 1)]
    assert describe_grants(grants[:2]) == "'k0' (token 1), 'k1' (token 2)"
    assert "more" not in describe_grants(grants[:-1])
    assert describe_grants(grants).endswith(
        f"'k{LOGGED_LOCKS_MAX - 1}' (token {LOGGED_LOCKS_MAX}) and 1 more"
    )
