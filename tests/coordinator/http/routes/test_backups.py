"""Tests of the backup route: a backup is complete, includes acknowledged writes, and only one runs at a time."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import pytest

from holdfast.table.machine import Machine
from holdfast.table.outcomes import Refused
from holdfast_coordinator.node.types import AdminRefused
from holdfast_coordinator.raft.snapshot import snapshots

if TYPE_CHECKING:
    from pathlib import Path


async def test_backup_is_complete_and_includes_acknowledged_writes(
    caller: Any, node: Any, tmp_path: Path
) -> None:
    await caller.acquire("k")
    reply = await caller.post("/v1/cluster/backup", None)
    assert (reply.status, reply.headers["Content-Type"]) == (200, "application/octet-stream")
    assert reply.headers["Cache-Control"] == "no-store"
    (tmp_path / "backup").write_bytes(reply.raw)
    header, payload = snapshots.read_verified_snapshot(tmp_path / "backup")
    assert (header.cluster, header.info.index, header.info.term) == ("test", 3, 2)
    assert Machine.restore(payload).state_hash() == node.machine.state_hash()


@pytest.mark.parametrize(
    ("code", "status", "shown"),
    [("no_leader", 503, "no_leader"), ("conflict", 409, "conflict")],
)
async def test_refused_backup_returns_the_matching_http_status_and_error_code(
    caller: Any, node: Any, code: Any, status: int, shown: str
) -> None:
    node.admin_refusal = AdminRefused(code, "because of this")
    reply = await caller.post("/v1/cluster/backup", None)
    assert (reply.status, reply.code) == (status, shown)


async def test_backup_without_quorum_returns_503_no_leader(caller: Any, node: Any) -> None:
    """A backup needs a quorum, because a node's local state may lack acknowledged writes."""
    node.read_refusal = Refused("no_leader", "nobody leads")
    reply = await caller.post("/v1/cluster/backup", None)
    assert (reply.status, reply.code) == (503, "no_leader")


async def test_concurrent_backup_returns_503_overloaded(caller: Any, node: Any) -> None:
    began, go_on = asyncio.Event(), asyncio.Event()
    open_backup = node.open_backup

    async def slow() -> Any:
        began.set()
        await go_on.wait()
        return await open_backup()

    node.open_backup = slow
    first = asyncio.ensure_future(caller.post("/v1/cluster/backup", None))
    await began.wait()
    reply = await caller.post("/v1/cluster/backup", None)
    assert (reply.status, reply.code) == (503, "overloaded")
    go_on.set()
    assert (await first).status == 200
    assert (await caller.post("/v1/cluster/backup", None)).status == 200
