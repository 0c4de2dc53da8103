"""Tests that the lock stores of recent releases open whole on every database. tools/sql_fixtures.py writes the fixtures."""

from __future__ import annotations

import gzip
from pathlib import Path

import psycopg
import pytest

import holdfast

pytestmark = [pytest.mark.slow, pytest.mark.sampled("client", per_file=True)]

STORES = Path(__file__).parents[1] / "fixtures" / "stores"
SERVERS = [
    pytest.param(each, marks=pytest.mark.needs(f"{each}_server"))
    for each in ("postgres", "mysql", "mariadb")
]


@pytest.fixture(params=["sqlite", *SERVERS])
def client(request, release, tmp_path):
    """Restore the store of `release`, and yield a client for it."""
    folder, kind = STORES / release, request.param
    if kind == "sqlite":
        (tmp_path / "store.db").write_bytes(gzip.decompress((folder / "store.db.gz").read_bytes()))
        url = f"sqlite:///{tmp_path / 'store.db'}"
    elif kind == "postgres":
        url = request.getfixturevalue("postgres_url")
        with psycopg.connect(url.replace("+psycopg", "")) as connection:
            connection.execute((folder / "store.sql").read_bytes())
    else:
        url = request.getfixturevalue(f"{kind}_url")
        request.getfixturevalue(f"{kind}_server").run_script(
            url, (folder / f"store.{kind}.sql").read_bytes()
        )
    with holdfast.connect_sync(url) as client:
        yield client


@pytest.mark.parametrize("release", sorted(each.name for each in STORES.iterdir()))
def test_holds_waiters_results_and_doubts_survive_the_first_shared_lock(client, release):
    before = client.list_locks("held").locks
    client.end_verification(reason="a restored fixture", operator="test")
    with client.shared("often") as grant:
        assert grant.previous.ended == "released"
    for locks in (before, client.list_locks("held").locks):
        assert [(each.key, each.queue_length) for each in locks] == [
            ("held", 0),
            ("held/a", 1),
            ("held/b", 0),
        ]
        assert all(each.holders[0].token < grant.token for each in locks)
    if release == "0.5.0":
        assert (locks[1].holders[0].held, locks[1].waiters[0].waited) == (0.0, 0.0)
    with pytest.raises(holdfast.NotAcquired), client.shared("held", wait=0):
        pytest.fail("the body ran")

    @client.once("payments/{payment}")
    def collect(payment: str, amount: int) -> int:
        pytest.fail("the body ran")

    assert collect("paid", 1999) == 1999
    assert [each.key for each in client.closures(by="in_doubt").closed] == [
        "crashed",
        "doubt",
        "payments/unknown",
    ]


@pytest.mark.parametrize("release", ["0.6.0"])
def test_readers_permits_notes_and_forces_are_kept(client):
    client.end_verification(reason="a restored fixture", operator="test")
    readers = client.read_lock("read").holders
    assert [(each.mode, each.context) for each in readers] == [("shared", "größe")] * 2
    assert not client.acquire_lock("read")
    with client.shared("read") as grant:
        assert grant.fence == readers[0].token
    permits = client.read_lock("permits")
    assert [each.limit for each in (*permits.holders, *permits.waiters)] == [1, 1]
    assert client.read_lock("noted").holders[0].context == "größe"
    previous = client.read_lock("forced").previous
    repeated = client.force_release("forced", token=previous.token, reason="again", operator="test")
    assert (previous.ended, previous.floor) == ("forced", repeated.floor)
