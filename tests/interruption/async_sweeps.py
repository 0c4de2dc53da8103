"""Sweeps that interrupt an asynchronous caller at every step from its request to its grant.

A sweep repeats one call with a new key each time, and interrupts it one step later each time, until the grant comes first. It
returns the stranded keys. The client is used through its public methods only, with the loop's clock in place of the real one.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import socket
from contextlib import AsyncExitStack, suppress
from typing import TYPE_CHECKING, Literal

import holdfast
from holdfast.locks.options import build_hooks
from holdfast.locks.settings import Ports, settings_of
from interruption.local_nodes import FOLLOWER, HOST, LEADER, TTL_SECONDS, LocalNodes, local_nodes
from interruption.stepped_loop import LoopClock, running_loop

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    Call = Callable[[holdfast.AsyncClient, str, float, Callable[[], object]], Awaitable[None]]
    """Takes a client, a key, the seconds to wait, and a function to call while it holds the key."""

Fault = Literal["cancel", "disconnect", "both"]
Setting = Literal["warm", "new client", "mute node"]

STEPS_MIN, STEPS_MAX = 4, 500
WAIT_SECONDS = 600.0
MUTE_SECONDS = 1.4
"""Long enough for the client to turn to another node."""
CLEANUP_SECONDS = 8.0
"""Longer than a node's grace for a reconnect, and than a few retries of the client's cleanup."""


async def lock(
    hf: holdfast.AsyncClient, key: str, wait: float, on_grant: Callable[[], object]
) -> None:
    async with hf.lock(key, wait=wait):
        on_grant()


async def acquire_lock(
    hf: holdfast.AsyncClient, key: str, wait: float, on_grant: Callable[[], object]
) -> None:
    assert await hf.acquire_lock(key, wait), f"{key} was refused"
    on_grant()
    assert await hf.release_lock(key)


async def once(
    hf: holdfast.AsyncClient, key: str, wait: float, on_grant: Callable[[], object]
) -> None:
    # Without `recover`: a key that an interruption left in doubt makes the next call raise.
    @hf.once("{key}", wait=wait)
    async def work(key: str) -> None:
        on_grant()

    await work(key)


def connect(nodes: LocalNodes, *, stream: bool) -> holdfast.AsyncClient:
    """Return a client that sends its first request to the leader."""
    draw = itertools.cycle((0.1, 0.7, 0.4)).__next__  # the first number selects the first endpoint
    settings = settings_of(
        nodes.urls,
        ttl=TTL_SECONDS,
        owner=None,
        timeout=30.0,
        stream=stream,
        hooks=build_hooks(None, None),
    )
    return holdfast.AsyncClient(settings, Ports(clock=LoopClock(running_loop()), draw=draw))


async def sweep_client(
    call: Call, fault: Fault, *, stream: bool, waits: bool, setting: Setting = "warm"
) -> set[str]:
    """Interrupt a call of the client at every step, and return the stranded keys.

    In the setting `mute node`, the leader executes requests but its responses are late, so the client turns to the follower.
    """
    loop = running_loop()
    async with local_nodes() as nodes, AsyncExitStack() as clients:
        hf = await clients.enter_async_context(connect(nodes, stream=stream))
        assert await hf.acquire_lock("bystander")
        bystander = hf.grant_of("bystander")
        used: dict[str, holdfast.AsyncClient] = {}
        for step in range(STEPS_MAX):
            key = f"step/{step}"
            if setting != "warm":
                hf = await clients.enter_async_context(connect(nodes, stream=stream))
            if setting != "new client":
                await lock(hf, f"warm/{step}", 0.0, lambda: None)
            if waits:
                await nodes.occupy(key)
            used[key] = hf
            nodes.relays[LEADER].is_mute = setting == "mute node"
            recovery = loop.call_later(MUTE_SECONDS, nodes.relays[LEADER].unmute)
            is_interrupted = await _interrupt(
                nodes, call, hf, key, WAIT_SECONDS if waits else 0.0, fault, step
            )
            recovery.cancel()
            nodes.relays[LEADER].unmute()
            await asyncio.sleep(1e-3)  # returns only when the loop has nothing else to do
            if not is_interrupted:
                break
        assert STEPS_MIN <= step < STEPS_MAX - 1, f"the call took {step} steps"
        if setting == "mute node":
            assert nodes.relays[FOLLOWER].ends, "no client turned to the other node"
        await asyncio.sleep(CLEANUP_SECONDS)
        await nodes.vacate()
        assert bystander is not None
        assert not bystander.is_lost, "an interruption cost the client another lock"
        stranded = nodes.keys_in_use() - {"bystander"}
        if not stranded:
            async with asyncio.timeout_at(loop.time() + CLEANUP_SECONDS):
                await asyncio.gather(*(call(c, k, 0.0, lambda: None) for k, c in used.items()))
        return stranded


async def _interrupt(
    nodes: LocalNodes,
    call: Call,
    hf: holdfast.AsyncClient,
    key: str,
    wait: float,
    fault: Fault,
    step: int,
) -> bool:
    """Make one call, and return whether the fault came before the grant."""
    loop, grants = running_loop(), []
    task = asyncio.ensure_future(call(hf, key, wait, lambda: grants.append(loop.disarm())))

    def inject() -> None:
        if fault != "cancel":
            nodes.drop_connections()
        if fault != "disconnect":
            task.cancel()

    loop.act_after(step, inject)
    await asyncio.wait([task])
    if task.cancelled():
        assert fault != "disconnect"
        assert not grants, f"the body ran after the cancellation at step {step}"
        return True
    task.result()
    (is_interrupted,) = grants
    assert fault == "disconnect" or not is_interrupted, f"the cancellation at step {step} was lost"
    return is_interrupted


async def sweep_vanishing_waiter(*, stream: bool) -> set[str]:
    """Disconnect a waiting client permanently at each step until it is queued, and return the keys that keep a waiter.

    The client cannot withdraw its request, so the node must.
    """
    loop = running_loop()
    async with local_nodes() as nodes, AsyncExitStack() as clients:
        callers = [
            await clients.enter_async_context(connect(nodes, stream=stream)) for _ in range(16)
        ]
        tasks = []
        for number, hf in enumerate(callers):
            await lock(hf, "warm", 0.0, lambda: None)
            await nodes.occupy(f"step/{number}", yields=False)
        # Each client starts one step before the next, so one cut meets them all at different steps.
        for number, hf in enumerate(callers):
            tasks.append(loop.create_task(lock(hf, f"step/{number}", WAIT_SECONDS, lambda: None)))
            await asyncio.sleep(0)
        assert "step/0" in nodes.keys_in_use(), "the sweep ends before a caller is queued"
        for relay in nodes.relays.values():
            relay.is_refusing = True
        nodes.drop_connections()
        await asyncio.sleep(3.0)
        stranded = nodes.keys_in_use()
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        for relay in nodes.relays.values():
            relay.is_refusing = False
        return stranded


async def sweep_plain_caller(*, node: str, waits: bool, version: str) -> set[str]:
    """Disconnect an HTTP caller without a request id at every step, and return the stranded keys.

    The caller closes only its sending side, so it sees whether the node sent the grant before it noticed. Such a grant is the
    caller's, and ends the sweep. HTTP/1.0 never takes the node's fast path.
    """
    assert node in (LEADER, FOLLOWER)
    loop = running_loop()
    async with local_nodes() as nodes:
        for step in range(STEPS_MAX):
            key = f"step/{step}"
            if waits:
                await nodes.occupy(key)
            body = json.dumps({"key": key, "ttl_ms": 600_000, "wait_ms": 30_000 if waits else 0})
            request = (
                f"POST /v1/locks/acquire HTTP/{version}\r\nHost: {HOST}\r\n"
                f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}"
            )
            with socket.socket() as caller:
                caller.setblocking(False)
                await loop.sock_connect(caller, (HOST, nodes.relays[node].node_port))
                await asyncio.sleep(1e-3)
                caller.sendall(request.encode())
                loop.act_after(step, lambda caller=caller: caller.shutdown(socket.SHUT_WR))
                response = b""
                with suppress(ConnectionResetError):
                    response = await loop.sock_recv(caller, 65536)
                loop.disarm()
            if response:
                break
        assert b" 200 " in response.splitlines()[0], response
        assert step >= 2
        await asyncio.sleep(1.0)
        await nodes.vacate()
        return nodes.keys_in_use() - {key}
