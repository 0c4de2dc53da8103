"""Tests that the advice of `Stale` keeps the books right, and that its remedy for a new store works for all keys."""

from __future__ import annotations

import asyncio
import re
import sqlite3
import uuid
from contextlib import closing
from typing import TYPE_CHECKING, Any

import pytest

import holdfast
from holdfast.fencing import Stale
from holdfast_ledger import Ledger
from kit.cluster import run_in_background
from kit.command import run

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from kit.cluster import ClusterFactory

FLOORS = {"low": 2**50, "high": 2**51}
"""Floors above the first fence of any new store. They are in different incarnations of a cluster."""


@pytest.fixture
def ledger(tmp_path: Path) -> Iterator[Ledger]:
    """Yield a ledger whose floors come from a store that is lost."""
    with Ledger(tmp_path / "books.db") as opened:
        for key, floor in FLOORS.items():
            opened.raise_floor(key, floor)
        yield opened


def capture(hf: holdfast.Client, ledger: Ledger, key: str) -> None:
    with hf.lock(key, wait=30) as grant:
        ledger.capture(grant, payment=key, customer="c", amount=100, currency="EUR")


def read_remedy(hf: holdfast.Client, ledger: Ledger, folder: Path) -> tuple[list[str], int]:
    """Get refused on the key with the lower floor. Return the code in the error's note, and the result of its query."""
    with pytest.raises(Stale) as caught:
        capture(hf, ledger, "low")
    query, *steps = re.findall(r"`(.*?)`", " ".join(caught.value.__notes__))
    with closing(sqlite3.connect(folder / "books.db")) as database:
        (floor,) = database.execute(query).fetchone()
    return steps, floor


def assert_all_keys_book(hf: holdfast.Client, ledger: Ledger) -> None:
    for key in FLOORS:
        capture(hf, ledger, key)
    assert {each.payment for each in ledger.bookings()} == set(FLOORS)


def test_stale_keeps_its_text_and_its_note_begins_with_the_redelivery() -> None:
    stale = Stale("k", 1, 2)
    assert str(stale) == "stale: presented fence 1, but fence 2 has already been seen"
    assert stale.__notes__[0].startswith("Stop this attempt, and deliver the message again")


@pytest.mark.parametrize("error", [Stale, holdfast.LockLost, holdfast.NotAcquired])
def test_error_that_leaves_work_undone_advises_a_redelivery(error: type[Exception]) -> None:
    assert "deliver the message again" in " ".join(str(error.__doc__).lower().split())


@pytest.mark.parametrize(
    "store",
    [
        "memory",
        "sqlite",
        pytest.param("postgres", marks=pytest.mark.needs("postgres_server")),
        pytest.param("mysql", marks=pytest.mark.needs("mysql_server")),
        pytest.param("redis", marks=pytest.mark.needs("redis_server")),
    ],
)
def test_remedy_of_the_note_for_an_address_lets_all_keys_book(
    store: str, ledger: Ledger, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    local = {"memory": f"memory://{uuid.uuid4().hex}", "sqlite": f"sqlite:///{tmp_path}/locks.db"}
    address = local.get(store) or request.getfixturevalue(f"{store}_url")
    with holdfast.connect_sync(address) as hf:
        (parameter, _), floor = read_remedy(hf, ledger, tmp_path)
    with holdfast.connect_sync(f"{address}?{parameter.replace('N', str(floor))}") as hf:
        assert_all_keys_book(hf, ledger)


def test_remedy_of_the_note_for_a_cluster_lets_all_keys_book_and_keeps_locks_and_records(
    new_cluster: ClusterFactory, ledger: Ledger, tmp_path: Path
) -> None:
    cluster = new_cluster(nodes=1)
    with run_in_background(cluster) as loop, holdfast.connect_sync(cluster.endpoints, ttl=60) as hf:
        with hf.lock("done") as grant:
            grant.complete("paid", retain=3600)
        with hf.lock("held") as held:
            (_, call), floor = read_remedy(hf, ledger, tmp_path)
            exec(call, {"hf": hf, "N": floor})  # noqa: S102 - our own note
            assert [each.token for each in hf.read_lock("held").holders] == [held.token]
        for step in (cluster.kill, cluster.start):
            asyncio.run_coroutine_threadsafe(step("n1"), loop).result()
        assert_all_keys_book(hf, ledger)
        with pytest.raises(holdfast.AlreadyDone):
            hf.lock("done").acquire()


def test_restore_with_a_higher_incarnation_passes_a_floor_that_no_import_takes(
    new_cluster: ClusterFactory, ledger: Ledger, tmp_path: Path
) -> None:
    ledger.raise_floor("high", 2**52 + 5)
    backup, old = tmp_path / "the.backup", new_cluster(tmp_path / "old", nodes=1)
    with run_in_background(old), holdfast.connect_sync(old.endpoints) as hf:
        with hf.lock("done") as grant:
            grant.complete("paid", retain=3600)
        _, floor = read_remedy(hf, ledger, tmp_path)
        with pytest.raises(holdfast.BadRequest, match="holdfast restore"):
            hf.import_records([], floor=floor, operator="olga")
        assert run("backup", backup, "--endpoints", old.endpoints).exit_code == 0

    def restore(config: Any) -> None:
        assert run("restore", backup, "--holds", "keep", "--config", config).exit_code == 0

    settings = f"incarnation: {floor // 2**40 + 1}"
    new = new_cluster(tmp_path / "new", nodes=1, settings=settings, before_start=restore)
    with run_in_background(new), holdfast.connect_sync(new.endpoints) as hf:
        assert_all_keys_book(hf, ledger)
        with pytest.raises(holdfast.AlreadyDone):
            hf.lock("done").acquire()
