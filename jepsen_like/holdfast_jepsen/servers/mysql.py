"""Real MySQL and MariaDB servers on a free loopback port, with a temporary data directory.

`tools/install/get_mysql.sh` gets the programs.
"""

from __future__ import annotations

import getpass
import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Final

import pymysql

from holdfast_jepsen.servers import CannotStart, TemporaryServer

if TYPE_CHECKING:
    from collections.abc import Sequence

SUPERUSER: Final = "root"


class MysqlServer(TemporaryServer):
    """A temporary MySQL server with default durability. Its settings have the form `"sync_binlog=0"`."""

    scheme = "mysql"
    _program: ClassVar[str] = "bin/mysqld"
    _own_options: ClassVar[tuple[str, ...]] = ("--mysqlx=off",)
    _installer: ClassVar[tuple[str, ...]] = (
        _program,
        "--initialize-insecure",
        "--innodb-doublewrite=off",
    )
    """The program that creates the data directory, and its own options."""
    _databases = 0

    @property
    def home(self) -> Path:
        """Return the directory in which the server is installed."""
        return Path(sys.prefix) / "lib" / self.scheme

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
        arguments = ("--no-defaults", *where, url.rpartition("/")[2], *options)
        return self._run(self.home / "bin" / program, *arguments, script=script)

    def _list_options(self) -> list[str]:
        places = (
            f"--basedir={self.home}",
            f"--datadir={self.directory / 'data'}",
            f"--tmpdir={self.directory}",
        )
        return ["--no-defaults", f"--user={getpass.getuser()}", *places]

    def _initialize(self) -> None:
        if not (self.home / self._program).exists():
            raise CannotStart(f"there is no {self._program}: tools/install/get_mysql.sh gets one")
        environment = {"PATH": os.environ["PATH"], "LD_LIBRARY_PATH": str(self.home / "lib")}
        self._process_options = {"env": environment}
        program, *options = self._installer
        self._run(self.home / program, *self._list_options(), *options)

    def start(self) -> None:
        """Start the server and wait until it accepts connections. After `crash`, it recovers the committed data."""
        where = (
            f"--port={self.port}",
            "--bind-address=127.0.0.1",
            f"--socket={self.directory / 'socket'}",
        )
        settings = (*self._own_options, *(f"--{each}" for each in self.settings))
        self._launch(
            [self.home / self._program, *self._list_options(), *where, *settings],
            lambda: self.connect().close(),
            pymysql.OperationalError,
        )


class MariadbServer(MysqlServer):
    """A temporary MariaDB server with default durability, which runs during a `with` block."""

    scheme = "mariadb"
    _program = "sbin/mariadbd"
    _own_options = ()
    _installer = (
        "bin/mariadb-install-db",
        "--auth-root-authentication-method=normal",
        "--skip-test-db",
        "--skip-name-resolve",
        "--innodb-flush-log-at-trx-commit=0",
    )
