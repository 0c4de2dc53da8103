"""A real Redis server on a free loopback port, without persistence by default.

The server is stopped by its process id when its `with` block ends.
"""

from __future__ import annotations

import subprocess
import tempfile
import time
from pathlib import Path
from signal import SIGTERM
from typing import TYPE_CHECKING, Final, Self

import redis

from holdfast_coordinator.local_cluster import find_free_ports
from holdfast_jepsen.servers import CannotStart, programs, stop

if TYPE_CHECKING:
    from collections.abc import Sequence

READY_WITHIN_SECONDS: Final = 10.0
POLL_SECONDS: Final = 0.02


class RedisServer:
    """A temporary Redis server that runs during a `with` block.

    Args:
        port: The port to listen on, or 0 for a free one.
        before: A prefix for the server's command line.
        settings: Additional arguments for `redis-server`.
    """

    def __init__(
        self, *, port: int = 0, before: Sequence[str] = (), settings: Sequence[str] = ()
    ) -> None:
        self.port: Final = port or find_free_ports(1)[0]
        self.settings: Final = list(settings)
        """The additional `redis-server` arguments. Changes apply at the next start."""
        self._before = tuple(before)
        self._process: subprocess.Popen[bytes] | None = None
        self._directory = Path()

    @property
    def url(self) -> str:
        """Return the URL of the server's database 0."""
        return f"redis://127.0.0.1:{self.port}/0"

    def __enter__(self) -> Self:
        self._directory = Path(tempfile.mkdtemp(prefix="holdfast-redis-"))
        try:
            self.start()
        except BaseException:
            self._stop()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._stop()

    def client(self) -> redis.Redis:
        """Return a new Redis client that does not retry. The caller must close it."""
        return redis.Redis.from_url(self.url, retry=None, decode_responses=True)

    def empty(self) -> None:
        """Delete all keys on the server."""
        with self.client() as client:
            client.flushall()

    def start(self, *, until_loaded: bool = True) -> None:
        """Start the server, and wait until it responds. With `until_loaded`, also wait until it has loaded its saved data."""
        log = self._directory / "log"
        config = self._directory / "redis.conf"
        config.touch()  # a Sentinel does not start without one
        with log.open("wb") as output:
            self._process = subprocess.Popen(  # noqa: S603 - a fixed command
                [*self._before, _binary(), config, "--port", str(self.port), "--bind", "127.0.0.1", "--save", "",
                 "--appendonly", "no", "--dir", self._directory,
                 "--repl-diskless-sync", "yes", "--repl-diskless-sync-delay", "0", *self.settings],
                stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True,
            )  # fmt: skip
        for _ in range(int(READY_WITHIN_SECONDS / POLL_SECONDS)):
            if self._process.poll() is not None:
                break
            with self.client() as client:
                try:
                    client.ping()
                except redis.BusyLoadingError:
                    if not until_loaded:
                        return
                except redis.RedisError:
                    pass
                else:
                    return
                time.sleep(POLL_SECONDS)  # another process: there is no event to wait for
        raise CannotStart(log.read_text(errors="replace")[-1000:])

    def kill(self) -> None:
        """Kill the server with SIGKILL, losing all unsaved data."""
        assert self._process is not None
        self._process.kill()
        self._process.wait()

    def _stop(self) -> None:
        process, self._process = self._process, None
        stop(process, self._directory, SIGTERM)


def _binary() -> Path:
    found = programs.find(*programs.REDIS)
    if found is None:
        raise CannotStart("there is no redis-server: tools/install/get_servers.sh gets one")
    return found
