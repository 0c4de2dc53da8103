"""Tests of the guarantees in `capabilities.SQLITE` when the file is deleted, replaced, aliased or on a full disk."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from sqlalchemy import create_engine, event, update

import holdfast
from holdfast.stores.sql.schema import tables
from holdfast.stores.sql.sqlite import files
from kit.mounts import run_where_mounted

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    Connect = Callable[..., holdfast.AsyncClient]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(90)]

PATIENCE_SECONDS = 20.0
TTL_SECONDS = 1.0


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "locks.db"


@pytest.fixture
async def connect(file: Path) -> AsyncIterator[Connect]:
    """Yield a function that creates a client of the SQLite file. All clients are closed after the test."""
    made: list[holdfast.AsyncClient] = []

    def client(address: str = f"sqlite:///{file}", **settings: Any) -> holdfast.AsyncClient:
        made.append(holdfast.connect(address, **{"timeout": PATIENCE_SECONDS, **settings}))
        return made[-1]

    yield client
    await asyncio.gather(*(each.aclose() for each in made))


async def token_of(client: holdfast.AsyncClient, key: str) -> int:
    assert await client.acquire_lock(key)
    grant = client.grant_of(key)
    assert grant is not None
    return grant.token


def remove_all(file: Path) -> None:
    for each in file.parent.glob(f"{file.name}*"):
        each.unlink()


def replace_by_an_empty_one(file: Path) -> None:
    new = file.with_name("new")
    new.touch()
    remove_all(file)
    new.rename(file)


@pytest.mark.parametrize("harm", [remove_all, replace_by_an_empty_one])
@pytest.mark.usefixtures("without_lease_pause")
async def test_holder_loses_its_lock_and_tokens_keep_rising_after_the_database_is_deleted(
    file: Path, connect: Connect, harm: Callable[[Path], None]
) -> None:
    """If the SQLite database is deleted, a holder must learn that its lock is gone, and tokens must still rise.

    time 0: the database is deleted while a lock is held
    time 1: another client gets the lock, with a higher fencing token
    time 2: the first holder renews and learns of the loss
    """
    lost = asyncio.Event()
    holder = connect(ttl=TTL_SECONDS, on_lost=lambda _: lost.set())
    first = await token_of(holder, "k")
    harm(file)
    assert await token_of(connect(), "k") > first
    async with asyncio.timeout(PATIENCE_SECONDS):
        await lost.wait()
    assert await token_of(holder, "another") > first


async def test_deleted_wal_file_leaves_at_most_one_holder(file: Path, connect: Connect) -> None:
    """If SQLite's write-ahead log file is deleted while a lock is held, only one client may end up holding the lock.

    That file contains the newest changes, including the grant. Either the holder's connection saves them in time and it
    keeps the lock, or another client gets the lock and the first holder is told of its loss.
    """
    lost = asyncio.Event()
    holder, other = connect(ttl=3 * TTL_SECONDS, on_lost=lambda _: lost.set()), connect()
    first = await token_of(holder, "k")
    file.with_name(f"{file.name}-wal").unlink()
    was_taken = await other.acquire_lock("k")
    if was_taken:
        async with asyncio.timeout(PATIENCE_SECONDS):
            await lost.wait()
    (only,) = (await other.read_lock("k")).holders
    assert (only.token > first) == was_taken
    assert lost.is_set() == was_taken


@pytest.mark.usefixtures("without_lease_pause")
async def test_fences_keep_rising_after_the_database_file_is_replaced_by_an_older_copy(
    file: Path, connect: Connect
) -> None:
    async with connect() as client:
        await token_of(client, "k")
    backup = file.with_name("backup")
    shutil.copy(file, backup)
    async with connect() as client:
        last = [await token_of(client, f"k/{number}") for number in range(5)][-1]
    shutil.copy(backup, file)
    assert await token_of(connect(), "k/0") > last


async def test_file_of_an_older_version_continues_its_tokens_and_honors_the_fence_floor_option(
    file: Path, connect: Connect
) -> None:
    """In a SQLite file where an older Holdfast counted fencing tokens from 1, the count must continue without a jump.

    Users may store these tokens in small integer columns. Tokens may jump only if the URL asks for it with `fence_floor`.
    """
    engine = create_engine(f"sqlite:///{file}")
    with engine.begin() as connection:
        tables.prepare_database(connection)
        connection.execute(update(tables.store).values(token=41))
    engine.dispose()
    assert await token_of(connect(), "k") == 42
    assert await token_of(connect(f"sqlite:///{file}?fence_floor=1000"), "k/2") == 1001
    assert await token_of(connect(f"sqlite:///{file}?fence_floor=7"), "k/3") == 1002


TAKE = """
import sys, holdfast
with holdfast.connect_sync(sys.argv[1]) as client, client.lock("k"):
    print("both have the lock")
"""


@pytest.mark.usefixtures("root_privileges")
async def test_database_file_mounted_without_its_directory_is_refused(
    file: Path, connect: Connect
) -> None:
    """The client must refuse a SQLite file that is mounted into a container without its directory.

    Two such containers would have separate write-ahead log files, so both could grant the same lock.
    """
    assert await connect().acquire_lock("k")
    second = file.parent / "container" / "locks.db"
    second.parent.mkdir()
    second.touch()
    told = await asyncio.to_thread(run_where_mounted, file, second, TAKE, f"sqlite:///{second}")
    assert "both have the lock" not in told
    assert f"{second} is mounted by itself" in told
    assert "mount its folder instead" in told


async def test_hard_linked_database_file_is_refused(file: Path, connect: Connect) -> None:
    """The client must refuse a SQLite file that has a second hard link, but accept a symbolic link.

    Each hard link would get its own write-ahead log file, so two clients could both be granted the same lock.
    """
    async with connect() as client:
        assert await client.acquire_lock("k")
        symbolic = file.with_name("symbolic.db")
        symbolic.symlink_to(file)
        assert not await connect(f"sqlite:///{symbolic}").acquire_lock("k")
        other = file.with_name("other.db")
        other.hardlink_to(file)
        with pytest.raises(holdfast.Refused, match=r"has 2 names \(hard links\)"):
            await connect(f"sqlite:///{other}").acquire_lock("k")


async def test_a_file_on_a_network_drive_is_refused(
    file: Path, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client must refuse a SQLite file on a network drive.

    SQLite's write-ahead log needs memory that is shared by all users of the file, which separate machines do not have.
    """
    folder = str(file.parent).replace(" ", "\\040")
    table = file.with_name("mountinfo")
    table.write_text(
        f"28 1 254:0 / / rw - ext4 /dev/vda rw\n40 28 0:41 / {folder} rw shared:9 - nfs4 host:/data rw\n"
    )
    monkeypatch.setattr(files, "MOUNTS", table)
    with pytest.raises(holdfast.Refused, match=r"is on a network drive \(nfs4\)"):
        await connect().acquire_lock("k")


async def test_acquire_on_a_full_disk_fails_immediately_and_has_no_effect(
    file: Path, connect: Connect
) -> None:
    client = connect(ttl=60.0, timeout=3600.0)
    assert await client.acquire_lock("k")
    engine = client._transport._store._engine  # type: ignore[attr-defined]
    limits = {"pages": 1}

    def limit(connection: Any) -> None:
        connection.exec_driver_sql(f"PRAGMA max_page_count = {limits['pages']}")

    event.listen(engine, "begin", limit)  # below the present size, SQLite keeps that
    keys = [f"{number}".rjust(400, "x") for number in range(200)]

    async def take_all() -> None:
        for key in keys:
            await client.acquire_lock(key)

    with pytest.raises(holdfast.Unreachable, match="is full"):
        await take_all()
    held = [each for each in keys if client.grant_of(each) is not None]
    assert [each.key for each in (await client.list_locks("x")).locks] == held
    limits["pages"] = 1_000_000
    assert await client.acquire_lock(keys[-1])


OPEN_WITHOUT_ROOM = """
import json, os, resource, sys
import holdfast
from click.testing import CliRunner
from holdfast.cli.app import command
from holdfast_ledger import Ledger

address, books = f"sqlite:///{sys.argv[1]}", sys.argv[1] + ".ledger"

def ship():
    with holdfast.connect_sync(address, timeout=timeout) as hf:
        return hf.once("orders/1", retain=60)(lambda: "shipped")()

def lock():
    with holdfast.connect_sync(address, timeout=timeout) as hf, hf.lock("k"):
        return "locked"

def book():
    with Ledger(books) as ledger:
        return ledger.check_balanced().captures

def attempt(call):
    try:
        return call()
    except Exception as error:
        return f"{type(error).__name__}: {error}"

timeout = 20
lock(), book()
unlimited, statvfs = resource.getrlimit(resource.RLIMIT_FSIZE), os.statvfs
resource.setrlimit(resource.RLIMIT_FSIZE, (1024, unlimited[1]))
os.statvfs = lambda path: os.statvfs_result((4096, 4096, 1000, 0, 0, 100, 50, 50, 0, 255))
full = [*map(attempt, (ship, lock, book)), CliRunner().invoke(command, ["ls", "--endpoints", address]).output]
os.statvfs, timeout = statvfs, 0.2
with_room = [*map(attempt, (ship, book))]
resource.setrlimit(resource.RLIMIT_FSIZE, unlimited)
timeout = 20
print(json.dumps([full, with_room, ship()]))
"""


def test_file_that_cannot_be_opened_blames_the_disk_only_if_it_is_full(file: Path) -> None:
    """A limit on the size of files makes SQLite fail as on a full disk, with "disk I/O error"."""
    program = [sys.executable, "-B", "-c", OPEN_WITHOUT_ROOM, str(file)]
    done = subprocess.run(program, stdout=subprocess.PIPE, check=True)  # noqa: S603 - ours
    full, with_room, afterwards = json.loads(done.stdout)
    classes = [each.partition(":")[0] for each in full]
    assert classes == ["LimitReached", "Unreachable", "OperationalError", "holdfast"]
    assert all("is full" in each for each in full)
    assert "disk I/O error" in with_room[1]
    assert not any("is full" in each for each in with_room)
    assert afterwards == "shipped"


@pytest.mark.parametrize(
    ("blocks", "free_blocks", "inodes", "free_inodes", "is_full"),
    [(99, 7, 9, 9, True), (99, 99, 9, 0, True), (99, 16, 9, 1, False), (0, 0, 0, 0, False)],
)
def test_disk_is_full_without_room_for_data_or_for_a_file(
    file: Path,
    monkeypatch: pytest.MonkeyPatch,
    blocks: int,
    free_blocks: int,
    inodes: int,
    free_inodes: int,
    is_full: bool,
) -> None:
    counts = (blocks, free_blocks, free_blocks, inodes, free_inodes, free_inodes)
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((4096, 4096, *counts, 0, 255)))
    assert files.is_disk_full(str(file)) is is_full


async def test_relative_path_is_resolved_at_client_creation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "locks.db").touch()
    with holdfast.connect_sync("sqlite:///locks.db") as one:
        other = holdfast.connect_sync("sqlite:///locks.db")
        assert await asyncio.to_thread(one.acquire_lock, "k")
        (tmp_path / "elsewhere").mkdir()
        monkeypatch.chdir(tmp_path / "elsewhere")
        with other:
            assert not await asyncio.to_thread(other.acquire_lock, "k")
    assert not list((tmp_path / "elsewhere").iterdir())
