"""Real PostgreSQL servers: one for the test run, with an empty database for each test, and a standby.

The shared server does not sync, because its tests are about transactions and not about the disk. `HOLDFAST_TEST_POSTGRES` names
another database instead, as a SQLAlchemy URL; that database is EMPTIED.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
from typing import TYPE_CHECKING, Any, Final

import psycopg
import pytest

from holdfast_jepsen.servers import CannotStart
from holdfast_jepsen.servers.postgres import SUPERUSER, PostgresServer
from kit.requirements import cannot_run
from kit.waiting import block_until

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

GIVEN: Final = "HOLDFAST_TEST_POSTGRES"
EPHEMERAL: Final = ("fsync=off", "synchronous_commit=off", "full_page_writes=off")


@pytest.fixture(scope="session")
def postgres_server() -> Iterator[PostgresServer]:
    """Yield the PostgreSQL server that the test run shares, or fail the test if it cannot be started."""
    with contextlib.ExitStack() as stack:
        try:
            server = stack.enter_context(PostgresServer(EPHEMERAL))
        except (CannotStart, OSError) as error:
            cannot_run("postgres", str(error))
        yield server


if os.environ.get(GIVEN):

    @pytest.fixture
    def postgres_url() -> Iterator[str]:
        """Yield the URL in `HOLDFAST_TEST_POSTGRES`, and empty that database afterwards."""
        yield os.environ[GIVEN]
        address = os.environ[GIVEN].replace("postgresql+psycopg://", "postgresql://", 1)
        with psycopg.connect(address, autocommit=True) as connection:
            connection.execute("DROP SCHEMA public CASCADE")
            connection.execute("CREATE SCHEMA public")

else:

    @pytest.fixture
    def postgres_url(postgres_server: PostgresServer) -> Iterator[str]:
        """Return the SQLAlchemy URL (`postgresql+psycopg://...`) of an empty database."""
        url = postgres_server.new_database()
        yield url
        postgres_server.drop_database(url)


class Standby(PostgresServer):
    """An asynchronous PostgreSQL replica that can be promoted without the primary's latest changes."""

    def __init__(self, primary: PostgresServer, settings: Sequence[str] = ()) -> None:
        super().__init__(settings)
        self._primary = primary

    def _initialize(self) -> None:
        super()._initialize()
        data = self.directory / "data"
        shutil.rmtree(data)
        where = f"postgresql://{SUPERUSER}@127.0.0.1:{self._primary.port}/"
        copied = subprocess.run(  # noqa: S603 - the server's own program
            [self._binaries / "pg_basebackup", "--pgdata", data, "--dbname", where, "--write-recovery-conf",
             "--checkpoint=fast", "--no-sync"],
            capture_output=True, text=True, check=False, **self._process_options,
        )  # fmt: skip
        if copied.returncode != 0:
            raise CannotStart(f"pg_basebackup: {copied.stderr[-700:]}")

    def catch_up(self) -> None:
        """Wait until the standby has everything that the primary has written so far."""
        written = _ask(self._primary, "SELECT pg_current_wal_lsn()::text")
        block_until(lambda: _ask(self, f"SELECT pg_last_wal_replay_lsn() >= '{written}'"))

    def fall_behind(self) -> None:
        """Stop replication from the primary, so that the standby misses later changes."""
        _ask(self, "ALTER SYSTEM SET primary_conninfo = ''", has_answer=False)
        _ask(self, "SELECT pg_reload_conf()")
        block_until(lambda: not _ask(self, "SELECT count(*) FROM pg_stat_wal_receiver"))

    def take_over(self) -> None:
        """Promote the standby to primary."""
        _ask(self, "SELECT pg_promote()")


def _ask(server: PostgresServer, question: str, *, has_answer: bool = True) -> Any:
    with psycopg.connect(server.url().replace("+psycopg", ""), autocommit=True) as connection:
        answer = connection.execute(question.encode())
        return (answer.fetchone() or (None,))[0] if has_answer else None
