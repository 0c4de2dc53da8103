"""A Starlette or FastAPI application of which one process leads (extra: `starlette`).

    async def run_scheduler(grant: holdfast.AsyncGrant) -> None: ...

    app = FastAPI(lifespan=leader_lifespan("http://n1:7601,http://n2:7601", "leaders/scheduler", run_scheduler))

Every worker process (of gunicorn or uvicorn) has its own lifespan, and campaigns while it runs; the work runs in the leader.
`holdfast.contrib.leading` has the rule. The application starts at once: all processes serve requests.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING, Any, Final

import holdfast
from holdfast.contrib import process_owner
from holdfast.contrib.leading import Leadership, lead, stop

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Mapping
    from contextlib import AbstractAsyncContextManager

    from starlette.applications import Starlette

    from holdfast.contrib.leading import Work

    Lifespan = Callable[[Any], AbstractAsyncContextManager[Mapping[str, Any] | None]]

__all__ = ["leader_lifespan"]

log: Final = logging.getLogger("holdfast")


def leader_lifespan(
    address: str,
    key: str,
    work: Work,
    *,
    lifespan: Lifespan | None = None,
    state: str = "leadership",
    **options: Any,
) -> Callable[[Starlette], AbstractAsyncContextManager[Mapping[str, Any]]]:
    """A lifespan for `Starlette(lifespan=...)` and `FastAPI(lifespan=...)`, in which `work(grant)` runs while this process leads.

    `address` and `options` are those of `holdfast.connect`. `lifespan`: your own, which is entered before and left after.
    `state`: the name under which requests find the `Leadership`: `request.state.leadership.is_leading`. For two elections in one
    application make one the `lifespan` of the other, with another `state`. Raises `ValueError` for unusable arguments.
    """
    options.setdefault("owner", process_owner())
    holdfast.connect(address, **options)  # a wrong argument raises at import, not at the start

    @asynccontextmanager
    async def leading_lifespan(app: Starlette) -> AsyncIterator[Mapping[str, Any]]:
        leadership = Leadership()
        async with AsyncExitStack() as stack:
            inner = None if lifespan is None else await stack.enter_async_context(lifespan(app))
            connection = await stack.enter_async_context(AsyncExitStack())
            client = await connection.enter_async_context(holdfast.connect(address, **options))

            async def campaign() -> None:
                # The task takes over the client. Closing it at shutdown would release the lock of work that has not stopped yet.
                async with connection.pop_all():
                    await lead(client, key, work, leadership)

            leading = asyncio.create_task(campaign(), name="holdfast: leading")
            leading.add_done_callback(_report)
            stack.push_async_callback(stop, leading)
            yield {**(inner or {}), state: leadership}

    return leading_lifespan


def _report(leading: asyncio.Task[None]) -> None:
    if not leading.cancelled() and leading.exception() is not None:
        log.error("this process has stopped campaigning: %s", leading.exception())
