"""A program that exercises every use of redis-py by the Redis store. test_versions.py runs it for each library version.

    python -W error library_program.py PORT VERSION

Rule: any warning or log line makes the program fail. On success it prints `done`.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
import sys
import tempfile
from pathlib import Path
from unittest import mock

import redis
import trustme

import holdfast
from holdfast.api.blocking.loop_thread import LoopThread
from holdfast.stores.redis import connections as redis_connections

SILENCE_SECONDS = 1.0
"""After which the library takes a connection for broken; a waiter hears nothing for longer than that."""


class Failing(logging.Handler):
    """A log handler that collects warnings for a later check, because raising in a background task would not fail the run."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.told: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.told.append(record.getMessage())


async def use(url: str) -> None:
    """Exercise the store: acquire a lock, wait longer than redis-py's socket timeout, get notified, and list locks."""
    renewals: asyncio.Queue[float] = asyncio.Queue()
    async with (
        holdfast.connect(url, ttl=4 * SILENCE_SECONDS, on_renewed=renewals.put_nowait) as one,
        holdfast.connect(url) as other,
    ):
        async with one.lock("k") as grant:
            assert not await other.acquire_lock("k")
            waiting = asyncio.create_task(other.acquire_lock("k", wait=30.0))
            while not (await one.read_lock("k")).queue_length:
                pass  # each round is a call to the server
            for _ in range(2):  # nobody tells the waiter anything meanwhile
                await renewals.get()
            assert [each.key for each in (await one.list_locks()).locks] == ["k"]
        assert await waiting
        held = other.grant_of("k")
        assert held is not None
        assert held.token > grant.token
        await asyncio.gather(*(one.acquire_lock(f"many/{number}") for number in range(100)))


def use_blocking(url: str) -> None:
    with holdfast.connect_sync(url) as client, client.lock("blocking", wait=5.0) as grant:
        assert grant.fence
        with mock.patch.object(
            LoopThread, "run_coroutine", autospec=True, side_effect=LoopThread.run_coroutine
        ) as on_loop:

            def is_cycle_direct() -> bool:
                on_loop.reset_mock()
                assert client.acquire_lock("direct")
                assert client.release_lock("direct")
                return not on_loop.called

            assert any(is_cycle_direct() for _ in range(10_000))


async def use_tls(port: int) -> None:
    """Check that TLS rejects a certificate for another host name and accepts one for the right name."""
    authority = trustme.CA()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        upstream, to_server = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(_copy(reader, to_server), _copy(upstream, writer))

    with tempfile.TemporaryDirectory() as folder:
        trusted = Path(folder) / "ca.pem"
        authority.cert_pem.write_to_path(str(trusted))
        for name in ("127.0.0.1", "other.example"):
            context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
            authority.issue_cert(name).configure_cert(context)
            server = await asyncio.start_server(serve, "127.0.0.1", 0, ssl=context)
            async with server:
                at = server.sockets[0].getsockname()[1]
                url = f"rediss://127.0.0.1:{at}/0?ssl_ca_certs={trusted}"
                is_named = name == "127.0.0.1"
                # A refused certificate is tried again until the timeout.
                async with holdfast.connect(url, timeout=30.0 if is_named else 2.0) as client:
                    try:
                        assert await client.acquire_lock("tls")
                        taken = True
                    except holdfast.Unreachable as error:
                        assert "certificate" in str(error)  # noqa: PT017 - a program, not a test
                        taken = False
                assert taken is is_named, name
                if is_named:
                    await asyncio.to_thread(use_blocking, url)


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    try:
        while piece := await reader.read(65536):
            writer.write(piece)
            await writer.drain()
    except ConnectionError:
        pass  # the other side has gone, too
    finally:
        writer.close()


def main() -> int:
    port, version = int(sys.argv[1]), sys.argv[2]
    assert redis.__version__ == version, redis.__version__
    log = Failing()
    logging.getLogger().addHandler(log)
    redis_connections.RESPONSE_TIMEOUT_SECONDS = SILENCE_SECONDS  # type: ignore[misc]  # before redis.py is loaded
    url = f"redis://127.0.0.1:{port}/0"
    asyncio.run(use(url))
    use_blocking(url)
    asyncio.run(use_tls(port))
    assert not log.told, log.told
    print("done")  # noqa: T201 - what the test reads
    return 0


if __name__ == "__main__":
    sys.exit(main())
