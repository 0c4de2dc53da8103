"""Tests that a SQL store that has lost data grants no locks until all forgotten holders have given up theirs."""

from __future__ import annotations

import pytest
from sqlalchemy import NullPool, create_engine

import holdfast
from holdfast.stores.sql.mysql import tables as mysql_tables
from kit.mysql import to_sqlalchemy_url

from .shop import OPERATOR

STORES = ("sqlite", "postgres", "mariadb")


@pytest.fixture(autouse=True)
def repair_at_once(monkeypatch):
    monkeypatch.setattr(mysql_tables, "POLLS_BEFORE_REPAIR", 0)


def drop_tables(address, *names):
    with create_engine(to_sqlalchemy_url(address), poolclass=NullPool).begin() as connection:
        for name in names:
            connection.exec_driver_sql(f"DROP TABLE holdfast_{name}")


@pytest.mark.slow
async def test_lock_that_the_store_has_lost_is_granted_only_after_its_holder_has_lost_it(
    address, clients, key
):
    """After a SQL store has lost its table of locks, it must pause new grants until the old holders have noticed.

    A holder notices at its next renewal. Here the new client's lease is shorter than the time until that renewal, so a
    pause as long as the new client's lease would not be enough.
    """
    lost = []
    holder = clients(ttl=4.5, on_lost=lost.append)
    assert await holder.acquire_lock(key)
    drop_tables(address, "locks")
    assert await clients(ttl=1.0).acquire_lock(key)
    assert len(lost) == 1


@pytest.mark.slow
async def test_call_during_the_pause_raises_instead_of_reporting_a_holder_until_an_operator_ends_it(
    address, clients, key
):
    async with clients() as first:
        assert await first.acquire_lock(key)
    drop_tables(address, "locks", "sessions", "records")
    assert len(await clients().verification_periods()) == 1
    client = clients(ttl=600.0)
    assert not await client.release_lock(key)
    with pytest.raises(holdfast.HoldfastError, match=r"grants none for another 59\d\.\d s"):
        await clients(ttl=600.0, timeout=1.5).acquire_lock(key)
    await client.end_verification(**OPERATOR)
    assert await client.acquire_lock(key)


@pytest.mark.slow
async def test_long_lease_of_another_session_does_not_lengthen_the_pause(address, clients, key):
    """After a SQL store has lost data, it pauses new grants for one lease, so that the old holders can notice.

    Another client's one-hour lease must not make that pause last an hour. An acquire must sit out the pause if its `wait`
    is long enough, even though the client's `timeout` is shorter.
    """
    assert await clients(ttl=3600.0).acquire_lock(f"{key}/nightly")
    drop_tables(address, "queue")
    async with clients(ttl=2.5, timeout=2.0).lock(key, wait=30.0) as grant:
        assert grant.previous is None
