"""Tests that no cancellation or disconnect between request and grant leaks a lock of the asynchronous client."""

from __future__ import annotations

import pytest

from interruption import async_sweeps as sweeps
from interruption.local_nodes import FOLLOWER, LEADER
from interruption.stepped_loop import run_stepped

transports = pytest.mark.parametrize("stream", [True, False], ids=["stream", "http"])
acquires = pytest.mark.parametrize("waits", [False, True], ids=["immediate", "waiting"])


@pytest.mark.slow
@transports
@acquires
@pytest.mark.parametrize("call", [sweeps.lock, sweeps.acquire_lock, sweeps.once])
def test_cancellation_at_any_step_leaks_no_lock(
    call: sweeps.Call, waits: bool, stream: bool
) -> None:
    assert not run_stepped(sweeps.sweep_client(call, "cancel", stream=stream, waits=waits))


@pytest.mark.slow
@transports
@acquires
@pytest.mark.parametrize("fault", ["disconnect", "both"])
def test_disconnect_at_any_step_leaks_no_lock(
    fault: sweeps.Fault, waits: bool, stream: bool
) -> None:
    """No lock may be left behind when a client's connection breaks at any step of an acquire.

    The caller must still get the lock. If the caller is also cancelled, the client must withdraw its request over a new
    connection.
    """
    call = sweeps.once if waits else sweeps.lock
    assert not run_stepped(sweeps.sweep_client(call, fault, stream=stream, waits=waits))


@pytest.mark.slow
@transports
def test_cancellation_while_the_client_connects_leaks_no_lock(stream: bool) -> None:
    sweep = sweeps.sweep_client(
        sweeps.lock, "cancel", stream=stream, waits=False, setting="new client"
    )
    assert not run_stepped(sweep)


@pytest.mark.slow
@acquires
def test_cancellation_while_two_nodes_have_the_request_leaks_no_lock(waits: bool) -> None:
    sweep = sweeps.sweep_client(
        sweeps.lock, "cancel", stream=True, waits=waits, setting="mute node"
    )
    assert not run_stepped(sweep)


@pytest.mark.slow
@transports
def test_the_node_withdraws_the_waiter_of_a_client_that_vanished_at_any_step(stream: bool) -> None:
    assert not run_stepped(sweeps.sweep_vanishing_waiter(stream=stream))


@pytest.mark.parametrize("node", [LEADER, FOLLOWER])
@pytest.mark.parametrize(("version", "waits"), [("1.1", False), ("1.0", False), ("1.1", True)])
def test_node_releases_the_grant_of_an_http_caller_that_disconnects_at_any_step(
    version: str, node: str, waits: bool
) -> None:
    assert not run_stepped(sweeps.sweep_plain_caller(node=node, waits=waits, version=version))
