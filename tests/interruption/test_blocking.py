"""No `KeyboardInterrupt` between request and grant strands a lock of the blocking client."""

from __future__ import annotations

import pytest

from interruption import blocking_sweeps as sweeps

# An interrupt may come after a coroutine was created and before it was handed over.
pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited:RuntimeWarning")


@pytest.mark.parametrize("waits", [False, True], ids=["immediate", "waiting"])
@pytest.mark.parametrize("call", [sweeps.lock, sweeps.acquire_lock, sweeps.once])
def test_an_interrupt_at_any_step_strands_no_lock(call: sweeps.Call, waits: bool) -> None:
    assert sweeps.sweep_blocking(call, waits=waits) == []


def test_an_interrupt_over_plain_http_strands_no_lock() -> None:
    assert sweeps.sweep_blocking(sweeps.lock, waits=False, stream=False) == []


def test_an_interrupt_in_the_first_call_of_a_thread_strands_no_lock() -> None:
    assert sweeps.sweep_blocking(sweeps.lock, waits=False, new_threads=True) == []
