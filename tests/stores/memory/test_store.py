"""Tests of the in-memory store: named tables, token counter files, processes, forks and event loops."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
from pathlib import Path

import pytest

import holdfast
from holdfast.stores.memory.store import get_memory_node
from kit.waiting import until

pytestmark = pytest.mark.slow

ONE_GRANT = """
import asyncio, sys, holdfast
async def main():
    async with holdfast.connect(sys.argv[1]) as client, client.lock("k") as grant:
        print(grant.token)
asyncio.run(main())
"""


def in_a_process(address: str) -> subprocess.CompletedProcess[str]:
    """Acquire one lock in a subprocess that prints the token, and return the finished process."""
    return subprocess.run(  # noqa: S603 - our own script
        [sys.executable, "-c", ONE_GRANT, address], capture_output=True, text=True, check=False
    )


def test_lock_table_is_imported_only_for_memory_store() -> None:
    script = (
        "import sys, holdfast; holdfast.connect({!r}); print('holdfast.table.state' in sys.modules)"
    )
    told = [
        subprocess.run(  # noqa: S603 - our own script
            [sys.executable, "-c", script.format(address)],
            capture_output=True,
            text=True,
            check=True,
        ).stdout.strip()
        for address in ("http://127.0.0.1:7601", "memory://")
    ]
    assert told == ["False", "True"]


def test_counter_file_keeps_tokens_rising_across_processes(tmp_path: Path) -> None:
    path = tmp_path / "counter"
    address = f"memory://{path}"
    tokens = [int(in_a_process(address).stdout) for _ in range(2)]
    path.unlink()
    tokens.append(int(in_a_process(address).stdout))
    assert tokens == sorted(set(tokens))
    path.write_text("00000000000000000003\n")
    assert [int(in_a_process(address).stdout) for _ in range(2)] == [
        3 * 2**32 + 1,
        3 * 2**32 + 100 + 1,
    ]
    assert [int(in_a_process("memory://").stdout) for _ in range(2)] == [1, 1]


async def test_fencing_tokens_start_above_the_minimum_given_in_the_store_url(
    tmp_path: Path,
) -> None:
    """With `fence_floor=N` in a store's address, all new fencing tokens must be greater than N.

    This lets an application move to a new store although its database has already seen high tokens from the old one.
    """
    for address in ("memory://floor", f"memory://{tmp_path / 'counter'}"):
        async with holdfast.connect(address) as early, early.lock("k") as first:
            floor = first.fence + 10**6 * 41
            async with (
                holdfast.connect(f"{address}?fence_floor={floor}") as client,
                client.lock("a") as grant,
            ):
                assert grant.fence == floor + 1
            async with (
                holdfast.connect(f"{address}?fence_floor=5") as client,
                client.lock("a") as grant,
            ):
                assert grant.fence == floor + 2


async def test_second_process_on_same_counter_file_is_refused(tmp_path: Path) -> None:
    """An in-memory store can keep its fencing token counter in a file, and must refuse a second process on that file.

    Each process would have its own locks in memory, so both could hold the same key.
    """
    address = f"memory://{tmp_path / 'counter'}"
    async with holdfast.connect(address) as client:
        assert await client.acquire_lock("k")
        other = await asyncio.to_thread(in_a_process, address)
        assert other.returncode != 0
        assert "is used by another process" in other.stderr


def test_unrelated_file_given_as_token_counter_is_refused_and_not_overwritten(
    tmp_path: Path,
) -> None:
    path = tmp_path / "notes.txt"
    path.write_text("remember the milk")
    with pytest.raises(ValueError, match="is not a file of a memory store"):
        holdfast.connect(f"memory://{path}")
    assert path.read_text() == "remember the milk"
    with pytest.raises(ValueError, match="cannot be used"):
        holdfast.connect(f"memory://{tmp_path / 'missing' / 'file'}")


async def test_deleted_counter_file_is_recreated(tmp_path: Path) -> None:
    """An in-memory store must recreate the file that holds its fencing token counter if something deletes that file.

    Otherwise a second process could start on the same path, and tokens could decrease after a restart.
    """
    path = tmp_path / "counter"
    for _ in range(3):
        assert in_a_process(f"memory://{path}").returncode == 0
    async with holdfast.connect(f"memory://{path}") as client:
        assert await client.acquire_lock("k")
        path.unlink()
        assert await client.acquire_lock("other")
        grant = client.grant_of("other")
        assert grant is not None
        assert int(path.read_text()) > grant.token
        second = await asyncio.to_thread(in_a_process, f"memory://{path}")
        assert "is used by another process" in second.stderr
    assert [each.name for each in tmp_path.glob("*")] == ["counter"]  # noqa: ASYNC240


async def test_holder_loses_its_lock_and_acquires_fail_after_the_token_counter_file_is_replaced(
    tmp_path: Path,
) -> None:
    path, other = tmp_path / "counter", tmp_path / "other"
    async with holdfast.connect(f"memory://{path}", ttl=1.0) as client:
        with pytest.raises(holdfast.LockLost):  # noqa: PT012
            async with client.lock("k"):
                other.write_text("7")
                other.replace(path)
                assert in_a_process(f"memory://{path}").returncode == 0
                await asyncio.Event().wait()  # until the body is cancelled
        with pytest.raises(holdfast.Refused, match="was replaced"):
            await client.acquire_lock("k")


async def test_each_memory_address_has_separate_lock_table() -> None:
    async with (
        holdfast.connect("memory://a-name") as one,
        holdfast.connect("memory://another") as other,
        holdfast.connect("memory://a-name") as same,
    ):
        assert await one.acquire_lock("k")
        assert await other.acquire_lock("k")
        assert not await same.acquire_lock("k")


def test_waiter_on_another_event_loop_gets_the_lock_after_release() -> None:
    waits, tokens = threading.Event(), []

    async def hold() -> None:
        async with holdfast.connect("memory://loops") as client:
            async with client.lock("k") as grant:
                tokens.append(grant.token)
                thread.start()
                await until(lambda: client.read_lock("k"), lambda lock: lock.queue_length)
                assert not waits.is_set()
            await asyncio.to_thread(thread.join)

    async def wait() -> None:
        async with (
            holdfast.connect("memory://loops") as client,
            client.lock("k", wait=30.0) as grant,
        ):
            waits.set()
            tokens.append(grant.token)

    thread = threading.Thread(target=lambda: asyncio.run(wait()))
    asyncio.run(hold())
    assert tokens == [1, 2]


async def test_grant_reports_that_lock_history_from_earlier_processes_is_unknown(
    tmp_path: Path,
) -> None:
    """An in-memory store forgets its lock holders at a restart, so a grant must say that earlier holders are unknown.

    Otherwise a caller could read `previous=None` as "this key was never held".
    """
    address = f"memory://{tmp_path / 'counter'}"
    before = int(in_a_process(address).stdout)
    async with holdfast.connect(address) as client, client.lock("k") as grant:
        assert grant.previous is None
        assert before < grant.previous_horizon < grant.token


async def test_value_in_the_counter_file_is_always_higher_than_every_granted_token(
    tmp_path: Path,
) -> None:
    path = tmp_path / "counter"
    address = f"memory://{path}"
    async with holdfast.connect(address) as client:
        for _ in range(3):
            get_memory_node(address).raise_token_floor(int(path.read_text()) - 1)
            async with client.lock("k") as grant:
                assert grant.token < int(path.read_text())
