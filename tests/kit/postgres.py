"""A real PostgreSQL for the tests: `postgres_url` is the address of an empty database of the test's own.

Rules: the server (`holdfast_jepsen.servers.postgres`) is started once in a test run, and is ended with it.
`HOLDFAST_TEST_POSTGRES` names another server's database instead (a SQLAlchemy URL; the database is EMPTIED). Its durability is
switched off: what is tested here is what transactions do, not what the disk does.
"""

from __future__ import annotations

import contextlib
import os
from typing import TYPE_CHECKING, Final

import psycopg
import pytest

from holdfast_jepsen.servers import CannotStart
from holdfast_jepsen.servers.postgres import PostgresServer
from kit.absent import cannot_run

if TYPE_CHECKING:
    from collections.abc import Iterator

GIVEN: Final = "HOLDFAST_TEST_POSTGRES"
EPHEMERAL: Final = ("fsync=off", "synchronous_commit=off", "full_page_writes=off")


@pytest.fixture(scope="session")
def postgres_server() -> Iterator[PostgresServer]:
    """The server of this test run; a test that needs it fails, loudly, where it cannot be started."""
    with contextlib.ExitStack() as stack:
        try:
            server = stack.enter_context(PostgresServer(EPHEMERAL))
        except (CannotStart, OSError) as error:
            cannot_run("postgres", str(error))
        yield server


@pytest.fixture
def postgres_url(request: pytest.FixtureRequest) -> Iterator[str]:
    """The SQLAlchemy URL (`postgresql+psycopg://...`) of an empty database."""
    given = os.environ.get(GIVEN)
    if given:
        yield given
        address = given.replace("postgresql+psycopg://", "postgresql://", 1)
        with psycopg.connect(address, autocommit=True) as connection:
            connection.execute("DROP SCHEMA public CASCADE")
            connection.execute("CREATE SCHEMA public")
        return
    server: PostgresServer = request.getfixturevalue("postgres_server")
    url = server.new_database()
    yield url
    server.drop_database(url)
