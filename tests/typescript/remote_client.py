"""TypeScript clients in a Node.js process, behind the interface of the Python client, so that one test can drive either.

`programs/remote.mjs` makes the calls. Nothing here decides about a lock: it only translates names, results and errors.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import holdfast

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Coroutine, Sequence
    from pathlib import Path


class NodeProcess:
    """The connection to `remote.mjs`."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process
        self._answers: dict[int, asyncio.Future[dict[str, Any]]] = {}
        self.numbers = itertools.count(1)

    def send(self, **message: Any) -> None:
        self._process.stdin.write(f"{json.dumps(message)}\n".encode())

    async def call(self, task: asyncio.Task[Any], **message: Any) -> dict[str, Any]:
        """Make a call as the caller that stands for `task`. A cancellation aborts the call's signal."""
        number = next(self.numbers)
        self._answers[number] = asyncio.get_running_loop().create_future()
        self.send(id=number, task=task.get_name(), **message)
        try:
            answer = await asyncio.shield(self._answers[number])
        except asyncio.CancelledError:
            self.send(call="abort", wait=number)
            raise
        if "error" in answer:
            raise build_error(**answer["error"])
        return answer

    async def read_answers(self) -> None:
        async for line in self._process.stdout:
            answer = json.loads(line)
            self._answers.pop(answer["id"]).set_result(answer)
        for each in self._answers.values():
            each.set_result({"error": {"name": "exit", "message": "the process has ended"}})


@contextlib.asynccontextmanager
async def start_node(project: Path, endpoints: str, transport: str) -> AsyncIterator[NodeProcess]:
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        "node", "remote.mjs", endpoints, transport, cwd=project, stdin=pipe, stdout=pipe
    )
    node = NodeProcess(process)
    reading = asyncio.create_task(node.read_answers())
    try:
        yield node
    finally:
        process.stdin.close()
        await reading
        assert await process.wait() == 0


def build_error(
    name: str, message: str, code: str = "", holders: Sequence[Any] = (), stack: str = ""
) -> Exception:
    """Return Python's error of the same name."""
    if name == "NotAcquired":
        return holdfast.NotAcquired(message, code=code, holders=tuple(holders))
    if name == "Deadlock":
        return holdfast.Deadlock(message)
    if name == "Refused":
        return holdfast.Refused(message, code=code)
    if name == "LockLost":
        return holdfast.LockLost(message)
    return RuntimeError(stack or message)


@dataclass
class RemoteGrant:
    id: int
    token: int
    keys: tuple[str, ...]
    fence: int | None
    limit: int | None
    fences: dict[str, int]

    def __post_init__(self) -> None:
        self.keys = tuple(self.keys)

    def fence_for(self, key: str) -> int:
        return self.fences[key]


class RemoteLock:
    """`async with` calls `withLock`, `withShared` or `withSemaphore`, and `acquire` calls the `try` of the same kind."""

    def __init__(self, node: NodeProcess, wait: float | None, **request: Any) -> None:
        self._node = node
        self._request = request | {"waitMs": None if wait is None else round(wait * 1000)}

    async def __aenter__(self) -> RemoteGrant:
        return await self._request_grant(asyncio.current_task(), "enter")

    async def __aexit__(self, *_: object) -> None:
        await self._node.call(asyncio.current_task(), call="exit")

    def acquire(self) -> Coroutine[Any, Any, RemoteGrant]:
        """As in Python, the lock belongs to the task that calls this, whichever task awaits it."""
        return self._request_grant(asyncio.current_task(), "acquire")

    async def _request_grant(self, task: asyncio.Task[Any], call: str) -> RemoteGrant:
        return RemoteGrant(**await self._node.call(task, call=call, **self._request))


class RemoteClient:
    """One TypeScript client. It has no call that reads a lock, so `read_lock` is that of the Python client `observer`."""

    def __init__(self, node: NodeProcess, observer: holdfast.AsyncClient, **settings: Any) -> None:
        self._node = node
        self._number = next(node.numbers)
        self._grants: dict[str, RemoteGrant] = {}
        self.read_lock = observer.read_lock
        node.send(call="connect", client=self._number, settings=settings)

    def lock(self, keys: str | Sequence[str], wait: float | None = 0) -> RemoteLock:
        return RemoteLock(self._node, wait, client=self._number, kind="Lock", args=[keys])

    def shared(self, keys: str | Sequence[str], wait: float | None = 0) -> RemoteLock:
        return RemoteLock(self._node, wait, client=self._number, kind="Shared", args=[keys])

    def semaphore(self, key: str, limit: int, wait: float | None = 0) -> RemoteLock:
        return RemoteLock(
            self._node, wait, client=self._number, kind="Semaphore", args=[key, limit]
        )

    async def acquire_lock(self, key: str, wait: float | None = 0) -> bool:
        with contextlib.suppress(holdfast.NotAcquired):
            self._grants[key] = await self.lock(key, wait).acquire()
        return key in self._grants

    def grant_of(self, key: str) -> RemoteGrant | None:
        return self._grants.get(key)

    async def release_lock(self, grant: RemoteGrant) -> bool:
        request = {"call": "release", "client": self._number, "lock": grant.id}
        return (await self._node.call(asyncio.current_task(), **request))["isReleased"]
