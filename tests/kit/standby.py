"""A PostgreSQL that follows another one asynchronously, as standbys do by default, and can take over without its last changes."""

from __future__ import annotations

import shutil
import subprocess
from typing import TYPE_CHECKING, Any, Final

import psycopg

from holdfast_jepsen.servers import CannotStart
from holdfast_jepsen.servers.postgres import SUPERUSER, PostgresServer

if TYPE_CHECKING:
    from collections.abc import Sequence

LOOKS_MAX: Final = 10_000


class Standby(PostgresServer):
    """`with Standby(primary) as standby:` copies the primary and follows it."""

    def __init__(self, primary: PostgresServer, settings: Sequence[str] = ()) -> None:
        super().__init__(settings)
        self._primary = primary

    def _initialise(self) -> None:
        super()._initialise()
        data = self._directory / "data"
        shutil.rmtree(data)
        where = f"postgresql://{SUPERUSER}@127.0.0.1:{self._primary.port}/"
        copied = subprocess.run(  # noqa: S603 - the server's own program
            [self._binaries / "pg_basebackup", "--pgdata", data, "--dbname", where, "--write-recovery-conf",
             "--checkpoint=fast", "--no-sync"],
            capture_output=True, text=True, check=False, **self._quiet,
        )  # fmt: skip
        if copied.returncode != 0:
            raise CannotStart(f"pg_basebackup: {copied.stderr[-700:]}")

    def catch_up(self) -> None:
        """Return when it has everything that the primary has written so far."""
        written = _ask(self._primary, "SELECT pg_current_wal_lsn()::text")
        for _ in range(LOOKS_MAX):
            if _ask(self, f"SELECT pg_last_wal_replay_lsn() >= '{written}'"):
                return
        raise CannotStart("the standby does not catch up")

    def fall_behind(self) -> None:
        """It gets no changes any more."""
        _ask(self, "ALTER SYSTEM SET primary_conninfo = ''", has_answer=False)
        _ask(self, "SELECT pg_reload_conf()")
        for _ in range(LOOKS_MAX):
            if not _ask(self, "SELECT count(*) FROM pg_stat_wal_receiver"):
                return
        raise CannotStart("the standby goes on following")

    def take_over(self) -> None:
        """It is the primary from now on, with what it has."""
        _ask(self, "SELECT pg_promote()")


def _ask(server: PostgresServer, question: str, *, has_answer: bool = True) -> Any:
    with psycopg.connect(server.url().replace("+psycopg", ""), autocommit=True) as connection:
        answer = connection.execute(question.encode())
        return (answer.fetchone() or (None,))[0] if has_answer else None
