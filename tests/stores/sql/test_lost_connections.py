"""Tests of what the loss of one connection does to the other connections of a SQL store."""

from __future__ import annotations

import contextlib

import pytest
import sqlalchemy as sa

from holdfast.stores.address import parse_store_address
from holdfast.stores.sql.connections import pipeline
from holdfast.stores.sql.runner.database import Database

pytestmark = pytest.mark.slow

END_OWN_CONNECTION = {
    "postgres_url": "SELECT pg_terminate_backend(pg_backend_pid())",
    "mariadb_url": "KILL CONNECTION CONNECTION_ID()",
}


@pytest.mark.parametrize("limit", ["", "?max_connections=8"])
@pytest.mark.parametrize(
    "server",
    [
        pytest.param("postgres_url", marks=pytest.mark.needs("postgres_server")),
        pytest.param("mariadb_url", marks=pytest.mark.needs("mariadb_server")),
    ],
)
def test_after_a_lost_connection_no_other_is_reused_or_leaked(request, server, limit):
    address = parse_store_address(request.getfixturevalue(server) + limit)
    is_open = {}

    with contextlib.closing(Database(address)) as database:
        engine = database.engine
        sa.event.listen(engine, "connect", lambda driver, _: is_open.update({driver: True}))
        sa.event.listen(engine, "close", lambda driver, _: is_open.update({driver: False}))
        with engine.connect(), engine.connect() as lost:
            engine.connect().close()
            with pytest.raises(sa.exc.DBAPIError):
                list(pipeline.send(lost, sa.text(END_OWN_CONNECTION[server]), {}))
            assert list(is_open.values()) == [True, False, False]
        with engine.connect(), engine.connect(), engine.connect():
            assert list(is_open.values()) == [False, False, False, True, True, True]
        with engine.connect():  # the new ones are reused
            assert len(is_open) == 6

    assert not any(is_open.values())
