"""Freeze the data that a release stores, so that tests of all later versions can open it without installing that release.

    python tools/data_fixtures.py CHECKOUT VERSION

CHECKOUT has the source of the release, and may be this tree. Its own code writes everything: `data_writer.py` runs on its client,
beside its node and its command. The tool starts the database servers. Run it once for each release, and never edit the output.

tests/fixtures/releases/VERSION gets these files, as far as the release has the feature. All but the last are compressed with gzip.

    store.sqlite.gz, witness.sqlite.gz     a SQLite store, and the file beside it
    store.postgres.gz                      a dump of the store; likewise `mysql` and `mariadb`
    store.redis.gz                         JSON: each key with its type, value and remaining TTL
    store.cluster.gz                       the output of `holdfast backup`
    ledger.sqlite.gz                       the ledger; likewise `postgres`, `mysql` and `mariadb`
    export.sqlite.gz, export.cluster.gz    the output of `holdfast records export` for those two stores
    history.cluster.gz                     the output of `holdfast history export`
    history.restored.gz                    the same, from a cluster that was restored from the backup
    written.json                           what the writer has printed for each store, ledger and history, and when all was frozen
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import gzip
import json
import os
import sqlite3
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from data_writer import CRASHING_TTL_SECONDS
from sqlalchemy.engine import make_url

from holdfast.runtime.wall_clock import wall_time_ms
from holdfast_coordinator.local_cluster import LocalCluster
from holdfast_jepsen.servers.mysql import MariadbServer, MysqlServer
from holdfast_jepsen.servers.postgres import PostgresServer
from holdfast_jepsen.servers.redis import RedisServer

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

RELEASES: Final = Path(__file__).parents[1] / "tests" / "fixtures" / "releases"
WRITER: Final = Path(__file__).with_name("data_writer.py")
PROGRAM_SECONDS_MAX: Final = 300.0
EXPIRY_SECONDS: Final = CRASHING_TTL_SECONDS + 5
"""The time after which the leases of the writer's crashed attempts have ended."""


class Release:
    """Runs Python on the source of a checkout."""

    def __init__(self, checkout: Path) -> None:
        source_roots = f"{checkout}/client{os.pathsep}{checkout}/coordinator"
        self.python = ("env", f"PYTHONPATH={source_roots}", sys.executable, "-B")
        self.has_mysql = any((checkout / "client").rglob("*mysql*"))
        self.has_exports = any((checkout / "client").rglob("record_file.py"))

    def run(self, *arguments: object) -> bytes:
        """Run Python with `arguments`, and return its output."""
        command = [*self.python, *map(str, arguments)]
        return subprocess.check_output(command, timeout=PROGRAM_SECONDS_MAX)  # noqa: S603 - the release's own code


class ReleaseCluster(LocalCluster):
    """One node of a release."""

    def __init__(self, release: Release, directory: Path, **options: Any) -> None:
        super().__init__(directory, nodes=1, name="frozen", **options)
        self._release = release

    def build_command(self, name: str) -> Sequence[str]:
        arguments = ("serve", "--node", name, "--config", str(self.config_path))
        return (*self._release.python, "-m", "holdfast", *arguments)


class Freezer:
    """Lets a release write each kind of data, and collects the files."""

    def __init__(self, release: Release, directory: Path) -> None:
        self._release = release
        self._directory = directory
        self.files: dict[str, bytes] = {}
        self.written: dict[str, Any] = {}

    async def freeze(self) -> None:
        """Fill `files` and `written`."""
        async with contextlib.AsyncExitStack() as stack:
            dumps = self._write_databases(stack)
            cluster = ReleaseCluster(self._release, self._directory / "cluster")
            await stack.enter_async_context(cluster)
            self._write("history.cluster", cluster.endpoints)
            self._write("store.cluster", cluster.endpoints)
            await asyncio.sleep(EXPIRY_SECONDS)
            self.written["frozen_at_ms"] = wall_time_ms()
            self.files |= {name: dump() for name, dump in dumps.items()}
            if (witness := self._directory / "store.db-holdfast").exists():
                self.files["witness.sqlite"] = witness.read_bytes()
            self._save_output("store.cluster", cluster.endpoints, "backup")
            self._save_output("history.cluster", cluster.endpoints, "history", "export")
            if self._release.has_exports:
                sqlite_url = f"sqlite:///{self._directory / 'store.db'}"
                self._save_output("export.sqlite", sqlite_url, "records", "export")
                self._save_output("export.cluster", cluster.endpoints, "records", "export")
        await self._freeze_restored_history()

    def _write_databases(self, stack: contextlib.AsyncExitStack) -> dict[str, Callable[[], bytes]]:
        """Start the servers, fill a store and a ledger in each, and return the functions that dump them."""
        dumps: dict[str, Callable[[], bytes]] = {}

        def write(name: str, address: str, dump: Callable[..., bytes], *arguments: object) -> None:
            self._write(name, address)
            dumps[name] = lambda: dump(*arguments)

        postgres = stack.enter_context(PostgresServer())
        mysql_kinds = (MysqlServer, MariadbServer) if self._release.has_mysql else ()
        mysql_servers = [stack.enter_context(kind()) for kind in mysql_kinds]
        for what in ("store", "ledger"):
            file = self._directory / f"{what}.db"
            write(f"{what}.sqlite", f"sqlite:///{file}", dump_sqlite, file)
            url = postgres.new_database()
            write(f"{what}.postgres", url, dump_postgres, postgres, url)
            for server in mysql_servers:
                url = server.new_database()
                write(f"{what}.{server.scheme}", url, dump_mysql, server, url)
        redis = stack.enter_context(RedisServer())
        write("store.redis", redis.url, dump_redis, redis)
        return dumps

    async def _freeze_restored_history(self) -> None:
        def restore(config: Path) -> None:
            backup = self._directory / "store.cluster"
            options = ("--config", config, "--holds", "drop")
            self._release.run("-m", "holdfast", "restore", backup, *options)

        directory = self._directory / "restored"
        options = {"settings": "incarnation: 1", "before_start": restore}
        async with ReleaseCluster(self._release, directory, **options) as cluster:
            self._write("history.restored", cluster.endpoints)
            self._save_output("history.restored", cluster.endpoints, "history", "export")

    def _write(self, name: str, address: str) -> None:
        self.written[name] = json.loads(self._release.run(WRITER, name.partition(".")[0], address))

    def _save_output(self, name: str, address: str, *command: str) -> None:
        file = self._directory / name
        self._release.run("-m", "holdfast", *command, file, "--endpoints", address)
        self.files[name] = file.read_bytes()


def dump_sqlite(file: Path) -> bytes:
    """Return a database's file, after moving its write-ahead log into it."""
    with contextlib.closing(sqlite3.connect(file)) as connection:
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    return file.read_bytes()


def dump_postgres(server: PostgresServer, url: str) -> bytes:
    """Return a database as plain SQL."""
    where = make_url(url).set(drivername="postgresql").render_as_string(hide_password=False)
    made = subprocess.run(  # noqa: S603 - the server's own program
        [server._binaries / "pg_dump", "--inserts", "--no-owner", "--no-privileges", where],
        capture_output=True, check=True, **server._process_options,
    )  # fmt: skip
    # Omit psql meta-commands, pg_dump's version comments, and session settings, which other PostgreSQL versions may reject.
    settings = (b"\\", b"--", b"SET ", b"SELECT pg_catalog.set_config")
    lines = [each for each in made.stdout.splitlines() if each and not each.startswith(settings)]
    return b"\n".join(lines) + b"\n"


def dump_mysql(server: MysqlServer, url: str) -> bytes:
    """Return a database as the output of the server's own dump program."""
    own = ["--set-gtid-purged=OFF"] if server.scheme == "mysql" else []
    return server.dump(url, "--skip-comments", "--hex-blob", *own)


def dump_redis(server: RedisServer) -> bytes:
    """Return every key with its type, value and remaining TTL, as JSON."""
    with server.client() as client:
        readers: dict[str, Any] = {
            "string": client.get,
            "hash": client.hgetall,
            "set": lambda name: sorted(client.smembers(name)),
            "zset": lambda name: client.zrange(name, 0, -1, withscores=True),
        }
        keys = {}
        for name in sorted(client.scan_iter("*")):
            kind, ttl_ms = client.type(name), max(client.pttl(name), 0)
            keys[name] = {"type": kind, "value": readers[kind](name), "ttl_ms": ttl_ms}
    return json.dumps(keys, indent=1).encode()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("checkout", type=Path, help="the root of the release's source")
    parser.add_argument("version", help="the name of the new directory")
    options = parser.parse_args()
    checkout, output = options.checkout.resolve(), RELEASES / options.version
    if not (checkout / "client" / "holdfast").is_dir():
        parser.error(f"{checkout} has no client/holdfast; name the root of a checkout")
    if output.exists():
        parser.error(f"{output} exists, and frozen data is never made again; name a new version")
    with tempfile.TemporaryDirectory() as name:
        freezer = Freezer(Release(checkout), Path(name))
        asyncio.run(freezer.freeze())
    output.mkdir(parents=True)
    for name, content in freezer.files.items():
        (output / f"{name}.gz").write_bytes(gzip.compress(content, mtime=0))
    (output / "written.json").write_text(json.dumps(freezer.written, sort_keys=True) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
