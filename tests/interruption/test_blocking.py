"""Tests that no `KeyboardInterrupt` in the blocking client leaks a lock or leaves its grant as the current one."""

from __future__ import annotations

import pytest

from interruption import blocking_sweeps as sweeps

pytestmark = sweeps.IGNORE_ABANDONED_OBJECTS


@pytest.mark.slow
@pytest.mark.parametrize(
    ("call", "waits"),
    [
        (sweeps.lock, True),
        (sweeps.reentered_lock, False),
        (sweeps.acquire_lock, False),
        (sweeps.locked, False),
        (sweeps.once, False),
        pytest.param(sweeps.locked_task, False, id="LockedTask"),
        pytest.param(sweeps.once_task, False, id="OnceTask"),
    ],
)
def test_interrupt_at_any_step_leaks_no_lock(call: sweeps.Call, waits: bool) -> None:
    assert sweeps.sweep_blocking(call, waits=waits) == []


@pytest.mark.slow
def test_interrupt_over_plain_http_leaks_no_lock() -> None:
    assert sweeps.sweep_blocking(sweeps.lock, waits=False, stream=False) == []


@pytest.mark.slow
def test_interrupt_in_the_first_call_of_a_thread_leaks_no_lock() -> None:
    assert sweeps.sweep_blocking(sweeps.lock, waits=False, new_threads=True) == []
