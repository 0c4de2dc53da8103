"""Tests that a permanently unreachable store raises an error immediately instead of after the timeout."""

from __future__ import annotations

import asyncio
import os
import ssl
from typing import TYPE_CHECKING

import pytest
import trustme

import holdfast
from holdfast.stores.sql.sqlite import files

if TYPE_CHECKING:
    from pathlib import Path

AT_ONCE = 10.0
"""Less than the time after which a client gives up by itself, and far more than a refusal takes."""


async def refusal_of(address: str) -> str:
    async with holdfast.connect(address) as client, asyncio.timeout(AT_ONCE):
        with pytest.raises(holdfast.Unreachable) as refused:
            await client.acquire_lock("k")
    return str(refused.value)


@pytest.mark.parametrize(
    ("right", "wrong", "told"),
    [
        ("/postgres", "/nowhere", 'database "nowhere" does not exist'),
        ("//holdfast@", "//stranger@", 'role "stranger" does not exist'),
        ("/postgres", "/postgres?sslmode=require", "SSL was required"),
    ],
)
async def test_wrong_postgres_database_role_or_sslmode_fails_fast(
    postgres_url: str, right: str, wrong: str, told: str
) -> None:
    head, _, _ = postgres_url.rpartition("/")
    address = f"{head}/postgres".replace(right, wrong)
    assert told in await refusal_of(address)


async def test_uncreatable_sqlite_file_error_names_cause(tmp_path: Path) -> None:
    """If a SQLite file cannot be created, the error must say why, such as a missing folder.

    SQLite itself reports only "unable to open database file", whatever the cause.
    """
    missing = tmp_path / "new"
    assert f"there is no folder {missing}: make it" in await refusal_of(
        f"sqlite:///{missing}/locks.db"
    )
    assert f"{tmp_path} is a folder" in await refusal_of(f"sqlite:///{tmp_path}")


def test_sqlite_open_failure_names_missing_permissions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If a SQLite file cannot be opened, the error must say whether the file or its folder lacks permissions.

    The test patches `os.access`, because real file permissions do not apply when the tests run as root.
    """
    file = tmp_path / "locks.db"
    assert files.diagnose_open_failure(str(file)) is None
    monkeypatch.setattr(os, "access", lambda path, mode: path != tmp_path)
    assert "may not write in the folder" in str(files.diagnose_open_failure(str(file)))
    file.touch()
    monkeypatch.setattr(os, "access", lambda path, mode: path != file)
    assert "may not read and write" in str(files.diagnose_open_failure(str(file)))


async def test_untrusted_redis_certificate_fails_fast() -> None:
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    trustme.CA().issue_cert("127.0.0.1").configure_cert(context)

    def answer(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.close()

    server = await asyncio.start_server(answer, "127.0.0.1", 0, ssl=context)
    async with server:
        port = server.sockets[0].getsockname()[1]
        assert "certificate verify failed" in await refusal_of(f"rediss://127.0.0.1:{port}/0")
