"""A helper that runs PgBouncer on a free loopback port, in front of a test's PostgreSQL server.

It uses transaction pooling, which is the usual mode and the most restrictive for clients. The program is the
system's, or Debian's from `tools/install/get_pgbouncer.sh`. A test that cannot get it fails.
"""

from __future__ import annotations

import os
import pwd
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from signal import SIGINT
from typing import TYPE_CHECKING, Any, Final, Self

from holdfast_coordinator.local_cluster import find_free_ports
from holdfast_jepsen.servers import stop
from holdfast_jepsen.servers.postgres import SUPERUSER
from kit.requirements import cannot_run
from kit.waiting import block_until, is_listening

if TYPE_CHECKING:
    from holdfast_jepsen.servers.postgres import PostgresServer

GET: Final = Path(__file__).parents[2] / "tools" / "install" / "get_pgbouncer.sh"
BROUGHT: Final = Path(sys.prefix) / "lib" / "pgbouncer"


class PgBouncer:
    """A context manager that runs PgBouncer. Its `port` gives access to every database of the PostgreSQL server."""

    def __init__(self, server: PostgresServer) -> None:
        self.port: Final = find_free_ports(1)[0]
        self._server_port = server.port
        self._process: subprocess.Popen[bytes] | None = None
        self._directory = Path()

    def __enter__(self) -> Self:
        self._directory = Path(tempfile.mkdtemp(prefix="holdfast-pgbouncer-"))
        program = _program(self._directory)
        users = self._directory / "users"
        users.write_text(f'"{SUPERUSER}" ""\n')
        settings = self._directory / "pgbouncer.ini"
        settings.write_text(
            f"[databases]\n* = host=127.0.0.1 port={self._server_port}\n"
            f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {self.port}\nunix_socket_dir =\n"
            f"auth_type = trust\nauth_file = {users}\npool_mode = transaction\ndefault_pool_size = 4\n"
        )
        self._process = subprocess.Popen(  # noqa: S603 - a fixed command
            [program, "--quiet", settings],
            env={**os.environ, "LD_LIBRARY_PATH": str(program.parent)},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            **_not_root(self._directory),
        )
        self._wait_ready()
        return self

    def __exit__(self, *_: object) -> None:
        stop(self._process, self._directory, SIGINT)

    def _wait_ready(self) -> None:
        try:
            block_until(lambda: is_listening(self.port))
        except TimeoutError as error:
            self.__exit__()
            cannot_run("pgbouncer", str(error))


def _program(directory: Path) -> Path:
    """Return the path of the system's PgBouncer, or of a world-readable copy of the downloaded one."""
    found = shutil.which("pgbouncer", path=os.environ["PATH"] + ":/usr/sbin")
    if found is not None:
        return Path(found)
    if not BROUGHT.exists():
        brought = subprocess.run([GET], capture_output=True, text=True, check=False)  # noqa: S603 - ours
        if brought.returncode != 0:
            cannot_run("pgbouncer", f"{GET.name}: {brought.stderr.strip()[-300:]}")
    return Path(shutil.copytree(BROUGHT, directory / "program")) / "pgbouncer"


def _not_root(directory: Path) -> dict[str, Any]:
    """Return the `Popen` options that run PgBouncer as `nobody` when the tests run as root, which PgBouncer refuses."""
    if os.geteuid() != 0:
        return {}
    nobody = pwd.getpwnam("nobody")
    directory.chmod(0o755)
    return {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}
