"""Forks processes that share a client of an in-memory store. The argument names a check, which fails with an assertion."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import multiprocessing
import os
import sys
from typing import TYPE_CHECKING, Any

import holdfast
import holdfast.testing
from holdfast.stores.memory import transport

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

FORK = multiprocessing.get_context("fork")
ANSWER_SECONDS = 60


@contextlib.contextmanager
def worker(work: Callable[[], object]) -> Iterator[str]:
    """Run `work` in a forked process that lives until the block ends, and yield "ran" or "refused"."""
    ours, theirs = FORK.Pipe()

    def run() -> None:
        try:
            work()
        except holdfast.Unsuitable as error:
            theirs.send("refused" if "sqlite://" in str(error) else str(error))
        else:
            theirs.send("ran")
        theirs.poll(ANSWER_SECONDS)

    process = FORK.Process(target=run)
    process.start()
    theirs.close()
    try:
        assert ours.poll(ANSWER_SECONDS)
        yield ours.recv()
    finally:
        process.kill()
        process.join()


def run_two(work: Callable[[], object]) -> tuple[str, str]:
    with worker(work) as first, worker(work) as second:
        return first, second


def check_one_at_a_time(work: Callable[[], object]) -> None:
    assert run_two(work) == ("ran", "refused")
    with worker(work) as successor:
        assert successor == "ran"


def check_clients() -> None:
    with holdfast.connect_sync("memory://") as hf:
        hf.read_lock("warm-up")
        check_one_at_a_time(lambda: hf.acquire_lock("k"))

        @hf.once("mail")
        def send() -> None: ...

        check_one_at_a_time(send)
    shared = holdfast.connect("memory://")
    check_one_at_a_time(lambda: asyncio.run(shared.acquire_lock("k")))
    with holdfast.testing.Cluster() as cluster:
        check_one_at_a_time(lambda: cluster.connect_sync().acquire_lock("k"))


def check_parent_that_locks() -> None:
    with holdfast.connect_sync("memory://") as hf, hf.lock("k") as grant:
        assert run_two(lambda: hf.acquire_lock("k")) == ("refused", "refused")
        assert run_two(lambda: holdfast.connect_sync("memory://").lock("k", wait=0).acquire()) == (
            "ran",
            "ran",
        )
        assert not grant.is_lost


def check_daemons() -> None:
    """One daemon locks after its parent has closed the client. The other has closed all descriptors, and reused them."""
    hf = holdfast.connect_sync("memory://")
    assert hf.acquire_lock("k")
    closed = FORK.Event()
    daemon = FORK.Process(
        target=lambda: sys.exit(not (closed.wait(ANSWER_SECONDS) and hf.acquire_lock("k")))
    )
    daemon.start()
    hf.close()
    closed.set()
    daemon.join()
    assert daemon.exitcode == 0

    hf = holdfast.connect_sync("memory://")
    if (child := os.fork()) == 0:
        os.closerange(3, 256)
        os._exit(0 if hf.acquire_lock("k") else 1)
    assert os.waitpid(child, 0)[1] == 0


def check_collected_client() -> None:
    """The parent drops its client without closing it. A claim that stayed would also slow down each later one."""
    clients = [holdfast.connect("memory://")]

    async def lock() -> None:
        async with clients[0].lock("k"):
            pass

    asyncio.run(lock())
    dropped = FORK.Event()
    child = FORK.Process(target=lambda: (dropped.wait(ANSWER_SECONDS), asyncio.run(lock())))
    child.start()
    clients.clear()
    gc.collect()
    dropped.set()
    child.join()
    assert child.exitcode == 0


def check_celery() -> None:
    from celery import Celery

    from holdfast.contrib.celery import client_of

    app = Celery(broker="memory://")
    app.conf.holdfast_address = "memory://"
    app.WorkController(pool_cls="solo", concurrency=1)
    check_one_at_a_time(lambda: client_of(app).acquire_lock("k"))


def check_django() -> None:
    from django.conf import settings

    settings.configure(HOLDFAST_ADDRESS="memory://")
    from holdfast.contrib._django_client import PROJECT_CLIENT

    check_one_at_a_time(lambda: PROJECT_CLIENT.acquire_lock("k"))
    import django.test.runner  # noqa: F401 - its parallel workers are meant to have a store each

    assert run_two(lambda: PROJECT_CLIENT.acquire_lock("k")) == ("ran", "ran")


def check_starlette() -> None:
    from starlette.applications import Starlette

    from holdfast.contrib import starlette

    running = contextlib.AsyncExitStack()  # until the worker is killed
    outcomes: list[asyncio.Future[object]] = []

    async def lock_once(client: holdfast.AsyncClient, key: str, *_: object) -> None:
        outcomes.append(asyncio.ensure_future(client.acquire_lock(key)))
        await asyncio.Event().wait()

    async def serve() -> None:
        await running.enter_async_context(lifespan(Starlette()))
        await asyncio.sleep(0)  # starts the campaign
        await outcomes[0]

    starlette.lead = lock_once  # type: ignore[attr-defined, assignment]  # a campaign would only log the refusal
    lifespan = starlette.leader_lifespan("memory://", "leader", lambda _: asyncio.sleep(0))
    check_one_at_a_time(lambda: asyncio.new_event_loop().run_until_complete(serve()))


CHECKS: dict[str, Any] = {
    name.removeprefix("check_"): each
    for name, each in globals().items()
    if name.startswith("check_")
}

if __name__ == "__main__":
    transport.CLAIM_PAUSES = (0.0,)  # type: ignore[misc]  # no process is still ending
    CHECKS[sys.argv[1]]()
