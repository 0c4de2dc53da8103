"""Tests that readers of the lock table wait while a log entry is half applied, and see no error or partial state."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import pytest

from holdfast_coordinator.config import TenantRateLimit
from holdfast_coordinator.node.applied_table import HalfAppliedError

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.table.machine import Machine
    from holdfast.table.outcomes import Refused
    from holdfast_coordinator.node.types import Unknown

    from .conftest import Caller, FakeNode

SESSION = "session-of-the-worker"
CALLS: list[tuple[str, str, dict[str, Any]]] = [
    ("GET", "/v1/locks", {"params": {"key": "k"}}),
    ("GET", "/v1/locks", {"params": {"prefix": "k", "consistency": "local"}}),
    ("POST", "/v1/locks/read", {"json": {"prefix": ""}}),
    ("GET", "/v1/locks/check", {"params": {"key": "k", "token": "1"}}),
    ("GET", "/v1/locks/explain", {"params": {"key": "k"}}),
    ("GET", "/v1/closed", {}),
    ("GET", "/v1/history", {"params": {"key": "k"}}),
    ("GET", "/v1/history/export", {}),
    ("GET", "/v1/cluster", {"params": {"state_hash": "true"}}),
    ("GET", "/v1/cluster/node", {}),
    ("GET", "/metrics", {}),
    ("POST", "/v1/locks/acquire", {"json": {"key": "j", "session": SESSION, "request_id": 9}}),
]
"""Everything that looks at the table; the last one because a quota's rate wants to know whether it was asked before."""


class Pausing:
    """A wrapper around the fake node whose lock table can be paused in the middle of a log entry."""

    def __init__(self, node: FakeNode) -> None:
        self._node = node
        self._whole = asyncio.Event()
        self._whole.set()
        self.looked_for = asyncio.Event()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._node, name)

    @property
    def machine(self) -> Machine:
        if not self._whole.is_set():
            raise HalfAppliedError
        return self._node.machine

    async def readable_table(self) -> Machine:
        self.looked_for.set()
        await self._whole.wait()
        return self._node.machine

    table_for_diagnostics = readable_table

    async def barrier(self) -> Refused | Unknown | None:
        """Wait for the half-applied entry first, as a real barrier does because it is a later log entry."""
        await self.readable_table()
        return await self._node.barrier()

    def pause(self) -> None:
        self._whole.clear()
        self.looked_for.clear()

    def go_on(self) -> None:
        self._whole.set()


@pytest.mark.parametrize(("method", "path", "how"), CALLS)
async def test_reads_wait_until_a_partly_applied_raft_entry_is_fully_applied(
    serve: Callable[..., Any], node: FakeNode, method: str, path: str, how: dict[str, Any]
) -> None:
    pausing = Pausing(node)
    caller: Caller = await serve(pausing, rates=[TenantRateLimit("", None, 1_000)])
    await caller.open(SESSION)
    await caller.acquire("k", session=SESSION, request_id=1)
    pausing.pause()
    asking = asyncio.create_task(caller.send(method, path, **how))
    looked_for = asyncio.create_task(pausing.looked_for.wait())
    await asyncio.wait({asking, looked_for}, return_when=asyncio.FIRST_COMPLETED)
    assert not asking.done()
    pausing.go_on()
    assert (await asking).status == 200
