"""A real PostgreSQL server on a free loopback port, with a temporary data directory.

The server is stopped by its process id when its `with` block ends. PostgreSQL refuses to run as root, so root runs it as `nobody`.
"""

from __future__ import annotations

import contextlib
import os
import pwd
import shutil
import subprocess
import tempfile
import time
from pathlib import Path
from signal import SIGINT, SIGQUIT
from typing import TYPE_CHECKING, Any, Final, Self

import psycopg

from holdfast_coordinator.local_cluster import find_free_ports
from holdfast_jepsen.servers import CannotStart, programs, stop

if TYPE_CHECKING:
    from collections.abc import Sequence

READY_WITHIN_SECONDS: Final = 30.0
POLL_SECONDS: Final = 0.02
UNPRIVILEGED: Final = "nobody"
SUPERUSER: Final = "holdfast"


class PostgresServer:
    """A temporary PostgreSQL server with default durability, which runs during a `with` block.

    Args:
        settings: Server settings such as `"fsync=off"`.
        before: A prefix for the server's command line.
    """

    def __init__(self, settings: Sequence[str] = (), *, before: Sequence[str] = ()) -> None:
        self.port: Final = find_free_ports(1)[0]
        self._settings = tuple(settings)
        self._before = tuple(before)
        self._databases = 0
        self._process: subprocess.Popen[bytes] | None = None
        self._directory = Path()
        self._binaries = Path()
        self._quiet: dict[str, Any] = {}

    def __enter__(self) -> Self:
        self._directory = Path(tempfile.mkdtemp(prefix="holdfast-postgres-"))
        try:
            self._initialise()
            self.start()
        except BaseException:
            self._stop()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._stop()

    @property
    def process(self) -> subprocess.Popen[bytes] | None:
        """Return the postmaster, which is the parent of the server's other processes, or None outside the `with` block."""
        return self._process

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

    def _connected(self) -> psycopg.Connection[Any]:
        return psycopg.connect(
            f"postgresql://{SUPERUSER}@127.0.0.1:{self.port}/postgres", autocommit=True
        )

    def _initialise(self) -> None:
        who = _unprivileged()
        if who:
            os.chown(self._directory, who["user"], who["group"])
        self._binaries = _binaries(who, self._directory)
        self._quiet = {
            "stdin": subprocess.DEVNULL,
            "cwd": "/",
            "env": {"LC_ALL": "C", "HOME": str(self._directory), "PATH": os.environ["PATH"]},
            **who,
        }
        made = subprocess.run(  # noqa: S603 - a fixed command
            [self._binaries / "initdb", "--pgdata", self._directory / "data", "--auth=trust", "--encoding=UTF8",
             "--locale=C", "--no-sync", "--username", SUPERUSER],
            capture_output=True, text=True, check=False, **self._quiet,
        )  # fmt: skip
        if made.returncode != 0:
            raise CannotStart(f"initdb: {made.stdout[-300:]}{made.stderr[-700:]}")

    def start(self) -> None:
        """Start the server and wait until it accepts connections. After `crash`, it recovers the committed data."""
        options = (f"port={self.port}", "listen_addresses=127.0.0.1", "unix_socket_directories=")
        log = self._directory / "log"
        with log.open("wb") as output:
            self._process = subprocess.Popen(  # noqa: S603 - a fixed command
                [*self._before, self._binaries / "postgres", "-D", self._directory / "data",
                 *_each("-c", (*options, *self._settings))],
                stdout=output, stderr=output, start_new_session=True, **self._quiet,
            )  # fmt: skip
        self._wait_ready(log)

    def crash(self) -> None:
        """Stop all server processes with an immediate shutdown, so that the next start must recover from the write-ahead log."""
        assert self._process is not None
        self._process.send_signal(SIGQUIT)
        self._process.wait()

    def _wait_ready(self, log: Path) -> None:
        assert self._process is not None
        why: object = ""
        for _ in range(int(READY_WITHIN_SECONDS / POLL_SECONDS)):
            if self._process.poll() is not None:
                break
            try:
                self._connected().close()
            except psycopg.OperationalError as error:
                why = error
                time.sleep(POLL_SECONDS)  # another process: there is no event to wait for
            else:
                return
        raise CannotStart(f"{why}\n{log.read_text(errors='replace')[-1000:]}")

    def _stop(self) -> None:
        process, self._process = self._process, None
        stop(process, self._directory, SIGINT)  # "fast shutdown", which ends the connections


def _each(option: str, values: tuple[str, ...]) -> list[str]:
    return [part for value in values for part in (option, value)]


def _unprivileged() -> dict[str, Any]:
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
