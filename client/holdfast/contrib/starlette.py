"""Leader election among the processes of a Starlette or FastAPI application (extra: `starlette`).

    async def run_scheduler(grant: holdfast.AsyncGrant) -> None: ...

    endpoints = "http://n1:7601,http://n2:7601"
    app = FastAPI(lifespan=leader_lifespan(endpoints, "leaders/scheduler", run_scheduler))

Every worker process (of gunicorn or uvicorn) has its own lifespan, and campaigns while it runs; the work runs in the leader.
`holdfast.contrib.leading` describes the election. The application starts at once: all processes serve requests.
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING, Any

import holdfast
from holdfast.contrib.leading import Leadership, lead, stop
from holdfast.runtime.logs import log
from holdfast.runtime.process_claims import ClaimScope

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Mapping
    from contextlib import AbstractAsyncContextManager

    from starlette.applications import Starlette

    from holdfast.contrib.leading import Work

    Lifespan = Callable[[Any], AbstractAsyncContextManager[Mapping[str, Any] | None]]

__all__ = ["leader_lifespan"]


def leader_lifespan(
    address: str,
    key: str,
    work: Work,
    *,
    lifespan: Lifespan | None = None,
    state: str = "leadership",
    **options: Any,
) -> Callable[[Starlette], AbstractAsyncContextManager[Mapping[str, Any]]]:
    """Create a Starlette or FastAPI lifespan that runs `work(grant)` while this process is the leader.

    The work is cancelled when its lock ends, and the process then campaigns again. Work that returns stays the leader, so that no
    other process repeats it. Only `await leadership.resign()` and a shutdown let the work clean up before a successor can begin.

    For two elections in one application, pass one as the `lifespan` of the other, with a different `state`.

    Args:
        address: The address of the cluster or store, as for `holdfast.connect`.
        key: The key of the leader lock.
        work: The coroutine function that the leader runs.
        lifespan: Your own lifespan, which is entered before the election starts and exited after it ends.
        state: The attribute of `request.state` that holds the `Leadership`.
        **options: Further arguments for `holdfast.connect`.

    Returns:
        The value for `Starlette(lifespan=...)` or `FastAPI(lifespan=...)`.

    Raises:
        ValueError: The address or an option is invalid.
    """
    holdfast.connect(address, **options)  # a wrong argument raises at import, not at the start
    workers = ClaimScope()  # of a server that forks after loading the application

    @asynccontextmanager
    async def leading_lifespan(app: Starlette) -> AsyncIterator[Mapping[str, Any]]:
        leadership = Leadership()
        async with AsyncExitStack() as stack:
            inner = None if lifespan is None else await stack.enter_async_context(lifespan(app))
            connection = await stack.enter_async_context(AsyncExitStack())
            with workers.include_new_clients():
                client = holdfast.connect(address, **options)
            await connection.enter_async_context(client)

            async def campaign() -> None:
                # The task takes over the client. Closing it at shutdown would release the lock of work that has not stopped yet.
                async with connection.pop_all():
                    await lead(client, key, work, leadership)

            leading = asyncio.create_task(campaign(), name="holdfast: leading")
            leading.add_done_callback(_log_campaign_failure)
            stack.push_async_callback(stop, leading)
            yield {**(inner or {}), state: leadership}

    return leading_lifespan


def _log_campaign_failure(leading: asyncio.Task[None]) -> None:
    if not leading.cancelled() and leading.exception() is not None:
        log.error("this process has stopped campaigning: %s", leading.exception())
