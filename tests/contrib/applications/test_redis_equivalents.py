"""Tests of what docs/guide/coming-from.md gives for redis-py's `extend`, `locked` and `owned`, and for `AcquireLock`."""

from __future__ import annotations

import re
import time
from typing import Any

import pytest

import holdfast
from kit.waiting import block_until

from .page_programs import GUIDE

KEY = "reports/daily"
PAGE = (GUIDE / "coming-from.md").read_text()


def read_calls(start: str, end: str) -> list[str]:
    """Return the calls of `hf` and `grant` that the page has between two texts."""
    return re.findall(r"`((?:hf|grant)\.[^`]+)`", PAGE.split(start)[1].split(end)[0])


LIMITED_LOCK, EXTEND = read_calls("| redis-py `lock.extend(30)`", "\n")
(LOCKED,) = read_calls("| redis-py `lock.locked()`", "\n")
(OWNED,) = read_calls("| redis-py `lock.owned()`", "\n")
ACQUIRE, RELEASE = read_calls("| `AcquireLock`", "\n")


def evaluate(call: str, hf: holdfast.Client, grant: holdfast.Grant | None = None) -> Any:
    return eval(call, {"hf": hf, "grant": grant, "key": KEY})  # noqa: S307 - our own page


def test_locked_is_true_for_everybody_and_owned_only_until_the_release(locks, observer) -> None:
    with locks.client() as hf:
        with hf.lock(KEY) as grant:
            assert evaluate(LOCKED, hf) is evaluate(LOCKED, observer) is True
            assert evaluate(OWNED, hf, grant) is True
        assert evaluate(LOCKED, hf) is evaluate(OWNED, hf, grant) is False


def test_extension_restarts_the_limit_of_the_work(locks) -> None:
    with (
        holdfast.connect_sync(locks.address, ttl=100) as hf,
        evaluate(LIMITED_LOCK, hf) as grant,
    ):
        assert grant.remaining() <= 30
        block_until(lambda: grant.remaining() < 29.8)
        deadline = grant.remaining() + time.monotonic()
        evaluate(EXTEND, hf, grant)
        assert grant.remaining() + time.monotonic() > deadline + 0.1


@pytest.mark.slow
def test_lost_lock_is_neither_owned_nor_extended_while_its_successor_keeps_it_locked(
    locks, observer
) -> None:
    with holdfast.connect_sync(locks.address, ttl=1) as hf:
        lock = evaluate(LIMITED_LOCK, hf)
        grant = lock.acquire()
        observer.force_release(KEY, token=grant.token, reason="test", operator="test")
        with observer.lock(KEY, wait=None):
            block_until(lambda: grant.is_lost)
            assert (evaluate(OWNED, hf, grant), evaluate(LOCKED, hf)) == (False, True)
            with pytest.raises(holdfast.LockLost):
                evaluate(EXTEND, hf, grant)
            with pytest.raises(holdfast.LockLost):
                lock.release()


def test_acquire_lock_returns_false_until_the_holder_releases(locks, observer) -> None:
    with locks.client() as hf:
        assert (evaluate(ACQUIRE, hf), evaluate(ACQUIRE, observer)) == (True, False)
        evaluate(RELEASE, hf)
        assert evaluate(ACQUIRE, observer) is True
