"""Tests that the interruption sweeps detect lock leaks planted in the client's hand-over and the node's cleanup."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from holdfast.api.blocking.lock import BlockingLock
from holdfast.locks.acquiring.acquiring import Acquirer
from holdfast.locks.sessions.session import Session
from holdfast_coordinator.http.stream.connection import StreamConnection
from holdfast_coordinator.node.submissions import FutureSubmission, SubmissionTracker
from interruption import async_sweeps, blocking_sweeps
from interruption.local_nodes import FOLLOWER
from interruption.stepped_loop import run_stepped


def do_nothing(*_: object) -> None:
    pass


def test_cancellation_test_catches_lock_leak_from_an_injected_await_after_the_grant(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    acquire = Acquirer.acquire

    async def acquire_and_yield(*args: Any, **options: Any) -> object:
        grant = await acquire(*args, **options)
        await asyncio.sleep(0)
        return grant

    monkeypatch.setattr(Acquirer, "acquire", acquire_and_yield)
    sweep = async_sweeps.sweep_client(async_sweeps.lock, "cancel", stream=True, waits=False)
    assert len(run_stepped(sweep)) == 1


def test_cancellation_test_catches_injected_bug_that_never_withdraws_the_acquire(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Session, "clean_up", do_nothing)
    assert run_stepped(
        async_sweeps.sweep_client(async_sweeps.once, "both", stream=True, waits=True)
    )


@pytest.mark.slow
@blocking_sweeps.IGNORE_ABANDONED_OBJECTS
def test_interrupt_test_catches_lock_leak_from_an_injected_call_after_the_grant(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    enter = BlockingLock.__enter__

    def enter_and_call(lock: Any) -> object:
        grant = enter(lock)
        do_nothing()
        return grant

    monkeypatch.setattr(BlockingLock, "__enter__", enter_and_call)
    assert blocking_sweeps.sweep_blocking(blocking_sweeps.lock, waits=False, patience=0.2)


def test_disconnect_test_catches_injected_bug_that_keeps_a_disconnected_callers_lock(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    record = SubmissionTracker.record_outcome
    monkeypatch.setattr(
        SubmissionTracker,
        "record_outcome",
        lambda *args, **named: do_nothing(record(*args, **named)),
    )
    assert run_stepped(async_sweeps.sweep_plain_caller(node=FOLLOWER, waits=False, version="1.1"))


def test_disconnect_test_catches_injected_bug_that_leaks_a_grant_unread_by_http_handler(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(FutureSubmission, "delivered_outcome", None)
    assert run_stepped(async_sweeps.sweep_plain_caller(node=FOLLOWER, waits=False, version="1.0"))


@pytest.mark.slow
def test_disconnect_test_catches_injected_bug_that_keeps_the_waiter_of_a_closed_stream(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(StreamConnection, "_abandon_requests", do_nothing)
    assert run_stepped(async_sweeps.sweep_vanishing_waiter(stream=True))
