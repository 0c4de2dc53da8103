"""A real PostgreSQL server on a free loopback port, with a temporary data directory.

PostgreSQL refuses to run as root, so root runs it as `nobody`.
"""

from __future__ import annotations

import contextlib
import os
import pwd
import shutil
import subprocess
from pathlib import Path
from signal import SIGINT, SIGQUIT
from typing import TYPE_CHECKING, Any, Final

import psycopg

from holdfast_jepsen.servers import CannotStart, TemporaryServer, programs

if TYPE_CHECKING:
    from collections.abc import Sequence

UNPRIVILEGED: Final = "nobody"
SUPERUSER: Final = "holdfast"


class PostgresServer(TemporaryServer):
    """A temporary PostgreSQL server with default durability. Its settings have the form `"fsync=off"`."""

    scheme = "postgresql"
    _stop_signal = SIGINT  # "fast shutdown", which ends the connections
    _crash_signal = SIGQUIT  # "immediate shutdown"
    _databases = 0

    def url(self, database: str = "postgres") -> str:
        """Return the SQLAlchemy URL of a database on this server."""
        return f"postgresql+psycopg://{SUPERUSER}@127.0.0.1:{self.port}/{database}"

    def new_database(self) -> str:
        """Create an empty database on this server, and return its URL."""
        self._databases += 1
        name = f"test_{self._databases}"
        with self._connected() as connection:
            connection.execute(f"CREATE DATABASE {name}".encode())
        return self.url(name)

    def drop_database(self, url: str) -> None:
        """Drop the database at `url`, terminating its open connections."""
        name = url.rpartition("/")[2]
        with self._connected() as connection:
            connection.execute(f"DROP DATABASE {name} WITH (FORCE)".encode())

    def query(self, statement: str) -> Any:
        """Run one statement that returns one value, and return that value."""
        with self._connected() as connection:
            [(value,)] = connection.execute(statement.encode()).fetchall()
            return value

    def _connected(self) -> psycopg.Connection[Any]:
        return psycopg.connect(
            f"postgresql://{SUPERUSER}@127.0.0.1:{self.port}/postgres", autocommit=True
        )

    def _initialize(self) -> None:
        who = build_unprivileged_options()
        if who:
            os.chown(self.directory, who["user"], who["group"])
        self._binaries = _binaries(who, self.directory)
        self._process_options = {
            "cwd": "/",
            "env": {"LC_ALL": "C", "HOME": str(self.directory), "PATH": os.environ["PATH"]},
            **who,
        }
        self._create_data()

    def _create_data(self) -> None:
        options = (
            "--auth=trust",
            "--encoding=UTF8",
            "--locale=C",
            "--no-sync",
            "--username",
            SUPERUSER,
        )
        self._run(self._binaries / "initdb", "--pgdata", self.directory / "data", *options)

    def start(self) -> None:
        """Start the server and wait until it accepts connections. After `crash`, it recovers the committed data."""
        options = (f"port={self.port}", "listen_addresses=127.0.0.1", "unix_socket_directories=")
        settings = (f"--{each}" for each in (*options, *self.settings))
        self._launch(
            [self._binaries / "postgres", "-D", self.directory / "data", *settings],
            lambda: self._connected().close(),
            psycopg.OperationalError,
        )


class PostgresStandby(PostgresServer):
    """An asynchronous standby, which begins as a base backup of the server at `source_port`."""

    def __init__(
        self,
        settings: Sequence[str] = (),
        *,
        source_port: int,
        port: int = 0,
        before: Sequence[str] = (),
    ) -> None:
        super().__init__(settings, port=port, before=before)
        self._source_port = source_port

    def _create_data(self) -> None:
        source = f"postgresql://{SUPERUSER}@127.0.0.1:{self._source_port}/"
        options = ("--write-recovery-conf", "--checkpoint=fast", "--no-sync", "--dbname", source)
        self._run(self._binaries / "pg_basebackup", "--pgdata", self.directory / "data", *options)


def build_unprivileged_options() -> dict[str, Any]:
    """Return the `subprocess` arguments that run a child as `nobody`, or an empty dict if the harness does not run as root."""
    if os.geteuid() != 0:
        return {}
    nobody = pwd.getpwnam(UNPRIVILEGED)
    return {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}


def _binaries(who: dict[str, Any], directory: Path) -> Path:
    """Return a directory from which the unprivileged user can run `initdb` and `postgres`, or raise `CannotStart`."""
    found = list(programs.places("initdb"))
    for initdb in found:
        with contextlib.suppress(PermissionError, subprocess.CalledProcessError):
            subprocess.run(  # noqa: S603 - a fixed command
                [initdb, "--version"], check=True, capture_output=True, cwd="/", **who
            )
            return initdb.parent
    for initdb in found:
        if initdb.parents[1].name == "pginstall":
            return _copied(initdb.parents[2], directory) / "pginstall" / "bin"
    if found:
        raise CannotStart(
            f"{found[0]} is where {UNPRIVILEGED} may not enter, and PostgreSQL does not run as root: apt-get install postgresql"
        )
    raise CannotStart("there is no PostgreSQL: tools/install/get_servers.sh gets one")


def _copied(package: Path, directory: Path) -> Path:
    """Copy the PostgreSQL bundled in a Python package into `directory`, readable by all users, and return the copy's path.

    The wheel's shared libraries are copied too, because the programs find them by relative path. Other builds stop working when
    they are moved.
    """
    for source in (package, package.with_name(f"{package.name}.libs")):
        if source.exists():
            shutil.copytree(source, directory / source.name, symlinks=True)
    for each in directory.rglob("*"):
        if not each.is_symlink():
            each.chmod(0o755)
    return directory / package.name
