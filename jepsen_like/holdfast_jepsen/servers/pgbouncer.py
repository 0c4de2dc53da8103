"""A real PgBouncer on a free loopback port, in front of a temporary PostgreSQL server.

The program is the system's, or Debian's from `tools/install/get_pgbouncer.sh`. The *current* one, which tracks prepared statements,
comes from `tools/install/build_pgbouncer.sh`. Like PostgreSQL, PgBouncer refuses to run as root.
"""

from __future__ import annotations

import os
import shutil
import socket
import sys
from pathlib import Path
from typing import Final

import psycopg

from holdfast_jepsen.servers import CannotStart, TemporaryServer
from holdfast_jepsen.servers.postgres import SUPERUSER, build_unprivileged_options

UNPACKED: Final = Path(sys.prefix) / "lib" / "pgbouncer" / "pgbouncer"
BUILT: Final = Path(sys.prefix) / "lib" / "pgbouncer-current" / "pgbouncer"
INSTALLERS: Final = {
    False: "tools/install/get_pgbouncer.sh",
    True: "tools/install/build_pgbouncer.sh",
}
"""The script that provides the program, by whether that is the current one."""


def find_pgbouncer(*, is_current: bool = False) -> Path | None:
    """Return the path of the program, or None if it is not installed."""
    if is_current:
        return BUILT if BUILT.exists() else None
    found = shutil.which("pgbouncer", path=f"{os.environ['PATH']}:/usr/sbin:{UNPACKED.parent}")
    return None if found is None else Path(found)


class PgBouncerServer(TemporaryServer):
    """A pooler with up to `pool_size` connections to each database of `server`. `mode` is "transaction" or "session"."""

    scheme = "pgbouncer"

    def __init__(
        self,
        server: TemporaryServer,
        *,
        mode: str = "transaction",
        pool_size: int = 4,
        is_current: bool = False,
    ) -> None:
        super().__init__([f"pool_mode = {mode}", f"default_pool_size = {pool_size}"])
        self.is_current: Final = is_current
        self._server_port = server.port
        self._program = Path()

    def redirect(self, url: str) -> str:
        """Return the address through the pooler for the address `url` of a database on the server."""
        return url.replace(f":{self._server_port}/", f":{self.port}/")

    def read_version(self) -> str:
        """Return the version of the program, such as "1.18.0"."""
        return self._run(self._program, "--version").decode().split()[1]

    def change_setting(self, name: str, value: object) -> None:
        """Change a setting of the running pooler, which keeps its connections."""
        console = f"postgresql://{SUPERUSER}@127.0.0.1:{self.port}/pgbouncer"
        with psycopg.connect(console, autocommit=True) as connection:
            connection.execute(f"SET {name} = '{value}'".encode())

    def _initialize(self) -> None:
        program = find_pgbouncer(is_current=self.is_current)
        if program is None:
            raise CannotStart(f"there is no PgBouncer: {INSTALLERS[self.is_current]} gets one")
        if program in (UNPACKED, BUILT):  # the unprivileged user may be unable to enter its folder
            program = shutil.copytree(program.parent, self.directory / "program") / program.name
        self._program = program
        self.directory.chmod(0o755)
        (self.directory / "users").write_text(f'"{SUPERUSER}" ""\n')
        environment = {**os.environ, "LD_LIBRARY_PATH": str(program.parent)}
        self._process_options = {"env": environment, **build_unprivileged_options()}

    def start(self) -> None:
        """Start the pooler, and wait until it accepts connections."""
        lines = [
            "[databases]",
            f"* = host=127.0.0.1 port={self._server_port}",
            "[pgbouncer]",
            "listen_addr = 127.0.0.1",
            f"listen_port = {self.port}",
            "unix_socket_dir =",
            "auth_type = trust",
            f"auth_file = {self.directory / 'users'}",
            f"admin_users = {SUPERUSER}",
            *self.settings,
        ]
        file = self.directory / "pgbouncer.ini"
        file.write_text("\n".join(lines) + "\n")
        self._launch(
            [self._program, file],
            lambda: socket.create_connection(("127.0.0.1", self.port)).close(),
            ConnectionError,
        )
