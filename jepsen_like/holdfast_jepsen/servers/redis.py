"""A real Redis or Valkey server on a free loopback port, without persistence by default."""

from __future__ import annotations

from pathlib import Path
from signal import SIGTERM
from typing import Any

import redis

from holdfast_jepsen.servers import CannotStart, TemporaryServer, programs


class RedisServer(TemporaryServer):
    """A temporary Redis server. Its settings are arguments for `redis-server`."""

    scheme = "redis"
    _stop_signal = SIGTERM

    @property
    def url(self) -> str:
        """Return the URL of the server's database 0."""
        return f"redis://127.0.0.1:{self.port}/0"

    def client(self) -> redis.Redis:
        """Return a new Redis client that does not retry. The caller must close it."""
        return redis.Redis.from_url(self.url, retry=None, decode_responses=True)

    def execute(self, *command: str) -> Any:
        """Run one command on a new connection, and return its reply."""
        with self.client() as client:
            return client.execute_command(*command)

    def empty(self) -> None:
        """Delete all keys on the server."""
        with self.client() as client:
            client.flushall()

    def start(self, *, until_loaded: bool = True) -> None:
        """Start the server, and wait until it responds. With `until_loaded`, also wait until it has loaded its saved data."""

        def ping() -> None:
            try:
                with self.client() as client:
                    client.ping()
            except redis.BusyLoadingError:
                if until_loaded:
                    raise

        self._launch(
            [self._find_program(), self.directory / "redis.conf", "--port", str(self.port), "--bind", "127.0.0.1",
             "--save", "", "--appendonly", "no", "--dir", self.directory,
             "--repl-diskless-sync", "yes", "--repl-diskless-sync-delay", "0", *self.settings],
            ping, redis.RedisError,
        )  # fmt: skip

    kill = TemporaryServer.crash

    def _initialize(self) -> None:
        (self.directory / "redis.conf").touch()  # a Sentinel does not start without one

    def _find_program(self) -> Path:
        found = programs.find(*programs.REDIS)
        if found is None:
            raise CannotStart("there is no redis-server: tools/install/get_servers.sh gets one")
        return found


class ValkeyServer(RedisServer):
    """A temporary Valkey server, which clients reach under a `redis://` address."""

    def _find_program(self) -> Path:
        found = programs.VALKEY if programs.VALKEY.exists() else programs.find("valkey-server")
        if found is None:
            raise CannotStart("there is no valkey-server: tools/install/get_valkey.sh gets one")
        return found
