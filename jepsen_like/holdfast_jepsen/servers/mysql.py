"""Real MySQL and MariaDB servers on a free loopback port, with a temporary data directory.

A server is stopped by its process id when its `with` block ends. `tools/install/get_mysql.sh` gets the programs.
"""

from __future__ import annotations

import getpass
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from signal import SIGKILL
from typing import TYPE_CHECKING, Any, ClassVar, Final, Self

import pymysql

from holdfast_coordinator.local_cluster import find_free_ports
from holdfast_jepsen.servers import CannotStart, stop

if TYPE_CHECKING:
    from collections.abc import Sequence

READY_WITHIN_SECONDS: Final = 60.0
POLL_SECONDS: Final = 0.02
SUPERUSER: Final = "root"


class MysqlServer:
    """A temporary MySQL server with default durability, which runs during a `with` block.

    Args:
        settings: Server options such as `"sync_binlog=0"`. The attribute of this name applies to the next `start`.
        before: A prefix for the server's command line.
    """

    scheme: ClassVar[str] = "mysql"
    _program: ClassVar[str] = "bin/mysqld"
    _own_options: ClassVar[tuple[str, ...]] = ("--mysqlx=off",)

    def __init__(self, settings: Sequence[str] = (), *, before: Sequence[str] = ()) -> None:
        self.port: Final = find_free_ports(1)[0]
        self.home: Final = Path(sys.prefix) / "lib" / self.scheme
        self.settings = list(settings)
        self.directory = Path()
        self.process: subprocess.Popen[bytes] | None = None
        self._before = tuple(before)
        self._databases = 0
        self._environment = {"PATH": os.environ["PATH"], "LD_LIBRARY_PATH": str(self.home / "lib")}

    def __enter__(self) -> Self:
        if not (self.home / self._program).exists():
            raise CannotStart(f"there is no {self._program}: tools/install/get_mysql.sh gets one")
        self.directory = Path(tempfile.mkdtemp(prefix=f"holdfast-{self.scheme}-"))
        try:
            self._initialize()
            self.start()
        except BaseException:
            stop(self.process, self.directory, SIGKILL)
            raise
        return self

    def __exit__(self, *_: object) -> None:
        stop(self.process, self.directory, SIGKILL)

    def url(self, database: str) -> str:
        """Return Holdfast's address of a database on this server."""
        return f"{self.scheme}://{SUPERUSER}@127.0.0.1:{self.port}/{database}"

    def new_database(self) -> str:
        """Create an empty database with the server's default collation, and return its address."""
        self._databases += 1
        self.query(f"CREATE DATABASE test_{self._databases}")
        return self.url(f"test_{self._databases}")

    def drop_database(self, url: str) -> None:
        """Drop the database at `url`, terminating its open connections."""
        name = url.rpartition("/")[2]
        listing = f"SELECT id FROM information_schema.processlist WHERE db = '{name}'"  # noqa: S608 - a name of `new_database`
        for (number,) in self.query(listing):
            try:
                self.query(f"KILL {number}")
            except pymysql.OperationalError as error:
                if error.args[0] != pymysql.constants.ER.NO_SUCH_THREAD:
                    raise
        self.query(f"DROP DATABASE IF EXISTS {name}")

    def connect(self, url: str = "", **options: Any) -> pymysql.Connection[Any]:
        """Open a connection as the superuser, with autocommit, to the database at `url` or to none."""
        where: dict[str, Any] = {
            "host": "127.0.0.1",
            "port": self.port,
            "database": url.rpartition("/")[2] or None,
        }
        usual: dict[str, Any] = {
            "user": SUPERUSER,
            "autocommit": True,
            "ssl_disabled": True,
            "read_timeout": 60,
        }
        return pymysql.connect(**where | usual | options)

    def query(self, statement: str, url: str = "") -> list[tuple[Any, ...]]:
        """Run one statement as the superuser, in the database at `url`, and return its rows."""
        with self.connect(url) as connection, connection.cursor() as cursor:
            cursor.execute(statement)
            return list(cursor.fetchall())

    def dump(self, url: str, *options: str) -> bytes:
        """Return the output of the server's own dump program for the database at `url`."""
        program = "mysqldump" if self.scheme == "mysql" else "mariadb-dump"
        return self._run_client(program, url, options)

    def run_script(self, url: str, script: bytes) -> None:
        """Run `script`, such as a dump, in the database at `url` with the server's own client."""
        self._run_client(self.scheme, url, (), script)

    def _run_client(
        self, program: str, url: str, options: Sequence[str], script: bytes = b""
    ) -> bytes:
        where = ("--host=127.0.0.1", f"--port={self.port}", f"--user={SUPERUSER}")
        return self._run(
            f"bin/{program}",
            "--no-defaults",
            *where,
            url.rpartition("/")[2],
            *options,
            script=script,
        )

    def _run(self, program: str, *arguments: str, script: bytes = b"") -> bytes:
        ran = subprocess.run(  # noqa: S603 - the server's own program
            [self.home / program, *arguments],
            input=script, capture_output=True, check=False, env=self._environment, timeout=READY_WITHIN_SECONDS,
        )  # fmt: skip
        if ran.returncode != 0:
            raise CannotStart(
                f"{program}: {(ran.stderr or ran.stdout)[-1000:].decode(errors='replace')}"
            )
        return ran.stdout

    def _list_options(self) -> list[str]:
        places = (
            f"--basedir={self.home}",
            f"--datadir={self.directory / 'data'}",
            f"--tmpdir={self.directory}",
        )
        return ["--no-defaults", f"--user={getpass.getuser()}", *places]

    def _initialize(self) -> None:
        self._run(
            self._program,
            *self._list_options(),
            "--initialize-insecure",
            "--innodb-doublewrite=off",
        )

    def start(self) -> None:
        """Start the server and wait until it accepts connections. After `crash`, it recovers the committed data."""
        where = (
            f"--port={self.port}",
            "--bind-address=127.0.0.1",
            f"--socket={self.directory / 'socket'}",
        )
        log = self.directory / "log"
        with log.open("wb") as output:
            self.process = subprocess.Popen(  # noqa: S603 - a fixed command
                [*self._before, self.home / self._program, *self._list_options(), *where, *self._own_options,
                 *(f"--{each}" for each in self.settings)],
                stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True, env=self._environment,
            )  # fmt: skip
        why: object = ""
        for _ in range(int(READY_WITHIN_SECONDS / POLL_SECONDS)):
            if self.process.poll() is not None:
                break
            try:
                self.connect().close()
            except pymysql.OperationalError as error:
                why = error
                time.sleep(POLL_SECONDS)  # another process: there is no event to wait for
            else:
                return
        raise CannotStart(f"{why}\n{log.read_text(errors='replace')[-1000:]}")

    def crash(self) -> None:
        """Kill the server, so that the next start must recover from the redo log."""
        assert self.process is not None
        self.process.kill()
        self.process.wait()


class MariadbServer(MysqlServer):
    """A temporary MariaDB server with default durability, which runs during a `with` block."""

    scheme = "mariadb"
    _program = "sbin/mariadbd"
    _own_options = ()

    def _initialize(self) -> None:
        accounts = (
            "--auth-root-authentication-method=normal",
            "--skip-test-db",
            "--skip-name-resolve",
        )
        self._run(
            "bin/mariadb-install-db",
            *self._list_options(),
            *accounts,
            "--innodb-flush-log-at-trx-commit=0",
        )
