"""A real Redis on a free port of loopback, which keeps nothing on disk.

Rule: it is ended by its process id, with the block that started it.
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
    """`with RedisServer() as server:` runs one. `before`: what stands before its command; `settings`: what stands behind it."""

    def __init__(
        self, *, port: int = 0, before: Sequence[str] = (), settings: Sequence[str] = ()
    ) -> None:
        self.port: Final = port or find_free_ports(1)[0]
        self.settings: Final = list(settings)
        """As of the next start."""
        self._before = tuple(before)
        self._process: subprocess.Popen[bytes] | None = None
        self._directory = Path()

    @property
    def url(self) -> str:
        """The address of its database."""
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
        """To be closed. It asks once."""
        return redis.Redis.from_url(self.url, retry=None, decode_responses=True)

    def empty(self) -> None:
        """Forget everything."""
        with self.client() as client:
            client.flushall()

    def start(self, *, until_loaded: bool = True) -> None:
        """Again after `kill`, with what was saved last, or with nothing in it."""
        log = self._directory / "log"
        with log.open("wb") as output:
            self._process = subprocess.Popen(  # noqa: S603 - a fixed command
                [*self._before, _binary(), "--port", str(self.port), "--bind", "127.0.0.1", "--save", "",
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
        """kill -9: what it knew is gone."""
        assert self._process is not None
        self._process.kill()
        self._process.wait()

    def _stop(self) -> None:
        process, self._process = self._process, None
        stop(process, self._directory, SIGTERM)


def _binary() -> Path:
    found = programs.find(*programs.REDIS)
    if found is None:
        raise CannotStart("there is no redis-server: tools/get_servers.sh gets one")
    return found
