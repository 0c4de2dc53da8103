"""A real PgBouncer on a free loopback port, in front of a temporary PostgreSQL server.

The program is the system's, or Debian's from `tools/install/get_pgbouncer.sh`. Like PostgreSQL, it refuses to run as root.
"""

from __future__ import annotations

import os
import shutil
import socket
import sys
from pathlib import Path
from typing import Final

from holdfast_jepsen.servers import CannotStart, TemporaryServer
from holdfast_jepsen.servers.postgres import SUPERUSER, PostgresServer, build_unprivileged_options

UNPACKED: Final = Path(sys.prefix) / "lib" / "pgbouncer" / "pgbouncer"
REMEDY: Final = "tools/install/get_pgbouncer.sh gets one"


def find_pgbouncer() -> Path | None:
    """Return the path of the program, or None if it is not installed."""
    found = shutil.which("pgbouncer", path=f"{os.environ['PATH']}:/usr/sbin:{UNPACKED.parent}")
    return None if found is None else Path(found)


class PgBouncerServer(TemporaryServer):
    """A pooler with up to `pool_size` connections to each database of `server`. `mode` is "transaction" or "session"."""

    scheme = "pgbouncer"

    def __init__(
        self, server: PostgresServer, *, mode: str = "transaction", pool_size: int = 4
    ) -> None:
        super().__init__([f"pool_mode = {mode}", f"default_pool_size = {pool_size}"])
        self._server_port = server.port
        self._program = Path()

    def redirect(self, url: str) -> str:
        """Return the address through the pooler for the address `url` of a database on the server."""
        return url.replace(f":{self._server_port}/", f":{self.port}/")

    def read_version(self) -> str:
        """Return the version of the program, such as "1.18.0"."""
        return self._run(self._program, "--version").decode().split()[1]

    def _initialize(self) -> None:
        program = find_pgbouncer()
        if program is None:
            raise CannotStart(f"there is no PgBouncer: {REMEDY}")
        if program == UNPACKED:  # the unprivileged user may be unable to enter its folder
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
            *self.settings,
        ]
        file = self.directory / "pgbouncer.ini"
        file.write_text("\n".join(lines) + "\n")
        self._launch(
            [self._program, file],
            lambda: socket.create_connection(("127.0.0.1", self.port)).close(),
            ConnectionError,
        )
