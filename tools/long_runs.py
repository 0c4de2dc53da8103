"""The load, the HTTP calls and the verdict that day.py, kill_loop.py, machines/ and the upgrade tests share."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import itertools
import os
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any, Final, Self

import aiohttp

import holdfast
from holdfast_coordinator.local_cluster import LocalCluster, LocalClusterError

WAIT_SECONDS_MAX: Final = 60.0
"""The default time limit of a wait, after which the cluster counts as not recovering."""
REQUEST_SECONDS_MAX: Final = 5.0
POLL_SECONDS: Final = 0.03
GRANTS_PER_SNAPSHOT: Final = 150
"""The number of grants that makes a node with the settings `FREQUENT_SNAPSHOTS` write a snapshot."""
FREQUENT_SNAPSHOTS: Final = "snapshots: {after_entries: 100, keep_entries: 5}"
CONCURRENT_READS: Final = 32
DAY_MS: Final = 86_400_000


class CheckFailed(Exception):
    """A command failed, or the cluster broke a guarantee; the message says which."""


def log(line: str) -> None:
    print(line, flush=True)


def now() -> float:
    return asyncio.get_running_loop().time()


def require(condition: object, claim: str) -> None:
    """Log `claim` if `condition` is true, and otherwise raise `CheckFailed`."""
    if not condition:
        raise CheckFailed(f"it is not true that {claim}")
    log(f"ok: {claim}")


async def wait_until(
    claim: str, check: Callable[[], Any], seconds: float = WAIT_SECONDS_MAX
) -> Any:
    """Poll `check`, which may be asynchronous, and return its first true result. Raise `CheckFailed` after `seconds`."""
    deadline = now() + seconds
    while not (result := await value if inspect.isawaitable(value := check()) else value):
        if now() > deadline:
            raise CheckFailed(f"not true within {seconds:g} s: {claim}")
        await asyncio.sleep(POLL_SECONDS)
    return result


async def run_command(
    *command: str, cwd: Path | None = None, exit_codes: tuple[int, ...] = (0,), **environment: str
) -> str:
    """Run a command and return its output. Raise `CheckFailed` unless it exits with one of `exit_codes`."""
    process = await asyncio.create_subprocess_exec(
        *command,
        cwd=cwd,
        env=os.environ | environment,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    output = (await process.communicate())[0].decode(errors="replace")
    if process.returncode not in exit_codes:
        raise CheckFailed(f"`{' '.join(command)}` exited with {process.returncode}:\n{output}")
    return output


async def report_verdict(run: Awaitable[None]) -> int:
    """Await `run`, log every failed check, and return the exit code: 1 if a check failed, and otherwise 0."""
    failures: list[BaseException] = []
    try:
        await run
    except* (CheckFailed, LocalClusterError) as group:
        failures += _flatten(group)
    for failure in failures:
        log(f"FAILED: {failure}")
    return 1 if failures else 0


def _flatten(error: BaseException) -> Iterator[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        yield from itertools.chain.from_iterable(map(_flatten, error.exceptions))
    else:
        yield error


class NodeApi:
    """A client of the nodes' HTTP API that repeats each request until its outcome is known."""

    def __init__(self, cluster: LocalCluster, **session_options: Any) -> None:
        self.cluster = cluster
        self.retries = 0
        timeout = aiohttp.ClientTimeout(total=REQUEST_SECONDS_MAX)
        self._http = aiohttp.ClientSession(timeout=timeout, **session_options)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._http.close()

    async def get(self, node: str, path: str, **query: str) -> dict[str, Any]:
        """Return the body that `node` serves for a GET request, and raise `CheckFailed` for an error other than 503."""

        async def try_once() -> dict[str, Any] | None:
            status, body = await self._send("GET", node, path, params=query)
            if status not in (200, 503):
                raise CheckFailed(f"GET {path} at {node}: {status} {body}")
            return body if status == 200 else None

        return await wait_until(f"{node} serves GET {path}", try_once)

    async def post(self, path: str, body: dict[str, Any], may_conflict: bool = False) -> Any:
        """Send a POST request to random nodes until one decides it, and return the body of the response.

        A refusal raises `CheckFailed`, except for status 409 if `may_conflict` is set.
        """

        async def try_once() -> list[dict[str, Any]]:
            node = secrets.choice(self.cluster.names)
            status, response = await self._send("POST", node, path, json=body)
            if status >= 500:
                self.retries += 1
                return []
            if status >= 300 and not (status == 409 and may_conflict):
                raise CheckFailed(f"POST {path} {body}: {status} {response}")
            return [response]

        return (await wait_until(f"POST {path} has an outcome", try_once))[0]

    async def _send(self, method: str, node: str, path: str, **options: Any) -> tuple[int, Any]:
        """Return the status and the body of one response. A request without a response counts as status 503."""
        try:
            async with self._http.request(
                method, self.cluster.url(node) + path, **options
            ) as reply:
                return reply.status, await reply.json(content_type=None)
        except aiohttp.ClientError, OSError:
            return 503, None


class LockLoad:
    """One client that holds a lock for the whole run, and another whose workers acquire and release locks in a loop."""

    workers = 1

    def __init__(self, endpoints: str, **client_options: Any) -> None:
        self.losses: list[str] = []
        self.last_tokens: dict[str, int] = {}
        """The token of the latest grant of each key."""
        self._granted_at: list[float] = []
        self._is_stopping = False
        self._endpoints, self._client_options = endpoints, client_options

    @contextlib.asynccontextmanager
    async def run(self) -> AsyncIterator[Self]:
        """Run the load during the block. At its end, stop the workers and verify that no lock was lost."""
        options = self._client_options | {"on_lost": lambda grant: self.losses.append(grant.key)}
        async with (
            holdfast.connect(self._endpoints, ttl=20.0, **options) as holder,
            holdfast.connect(self._endpoints, ttl=20.0, **options) as self.client,
            holder.lock("long/held") as self.long_grant,
            asyncio.TaskGroup() as tasks,
        ):
            self._tasks = [tasks.create_task(self._work()) for _ in range(self.workers)]
            yield self
            await self.stop_workers()
            self.verify("at the end")

    async def stop_workers(self) -> None:
        """Let each worker finish its current step, and wait until all have stopped."""
        self._is_stopping = True
        await wait_until("the workers stop", lambda: all(each.done() for each in self._tasks))

    async def _work(self) -> None:
        while not self._is_stopping:
            # A failed acquire shows in the report as time without a grant.
            failures = (holdfast.NotAcquired, holdfast.Unreachable, holdfast.UnknownOutcome)
            with contextlib.suppress(*failures):
                async with self.client.lock("cycled", wait=5) as grant:
                    self._record_grant(grant)

    def _record_grant(self, grant: holdfast.Grant) -> None:
        if grant.token <= (last := self.last_tokens.get(grant.key, 0)):
            raise CheckFailed(f"{grant.key}: token {grant.token} after token {last}")
        self.last_tokens[grant.key] = grant.token
        self._granted_at.append(now())

    def verify(self, moment: str) -> None:
        """Raise `CheckFailed` if any lock has been lost."""
        if self.losses or self.long_grant.is_lost or self.long_grant.remaining() <= 0:
            raise CheckFailed(f"{moment}: locks were lost: {self.losses or [self.long_grant.key]}")

    @contextlib.asynccontextmanager
    async def measure(
        self, step: str, grants_after: int = GRANTS_PER_SNAPSHOT
    ) -> AsyncIterator[None]:
        """Run the block, wait for `grants_after` more grants, log the longest time without a grant, and verify the locks."""
        start, first = now(), len(self._granted_at)
        yield
        await self.wait_for_grants(grants_after)
        instants = start, *self._granted_at[first:], now()
        gap = max(later - earlier for earlier, later in itertools.pairwise(instants))
        log(
            f"{step:<36} {now() - start:6.1f} s {len(instants) - 2:>6} grants, longest gap {gap * 1000:,.0f} ms"
        )
        self.verify(step)

    async def wait_for_grants(self, count: int = GRANTS_PER_SNAPSHOT) -> None:
        goal, seconds = len(self._granted_at) + count, 2 * WAIT_SECONDS_MAX
        await wait_until(
            f"{count} more locks are granted", lambda: len(self._granted_at) >= goal, seconds
        )


class RecordLoad:
    """A client that creates done records, keys in doubt and forced releases, and later verifies that nodes know them."""

    def __init__(self, api: NodeApi) -> None:
        self.expected: dict[str, tuple[int, str | None, str | None]] = {}
        """For each key: the token of its last hold, its closed state, and its result."""
        self._api = api

    @contextlib.asynccontextmanager
    async def run(self) -> AsyncIterator[Self]:
        """Create records during the block."""
        async with asyncio.TaskGroup() as tasks:
            writer = tasks.create_task(self._create_records())
            yield self
            writer.cancel()

    async def _create_records(self) -> None:
        post, session = self._api.post, "record-load-" + "0" * 23
        await post("/v1/sessions", {"session": session, "ttl_ms": DAY_MS})
        for number in itertools.count(1):
            key, state = f"records/{number}", ("done", "done", "in_doubt", None)[number % 4]
            request = {"key": key, "session": session, "request_id": number, "settled": number - 1}
            terms = {"on_unclean": "refuse"} if state == "in_doubt" else {}
            token, result = (await post("/v1/locks/acquire", request | terms))["token"], None
            if state == "done":
                result = f"receipt {number}"
                body = {"session": session, "token": token, "result": result, "retain_ms": DAY_MS}
                await post("/v1/locks/complete", body)
            else:
                body = {"key": key, "token": token, "reason": "hung", "operator": "tool"}
                await post("/v1/locks/force-release", body)
            self.expected[key] = (token, state, result)

    async def verify(self, api: NodeApi, node: str, keys: list[str], subject: str) -> None:
        """Raise `CheckFailed` unless `node` returns the expected record for each of `keys`."""

        async def verify_key(key: str) -> None:
            lock = await api.get(node, "/v1/locks", key=key)
            previous, closed = lock["previous"] or {}, lock["closed"] or {}
            found = (previous or closed).get("token"), closed.get("by"), closed.get("result")
            if found != self.expected[key] or not (closed or previous.get("ended") == "forced"):
                raise CheckFailed(f"{subject} has {lock}, instead of {self.expected[key]}")

        for first in range(0, len(keys), CONCURRENT_READS):
            await asyncio.gather(*map(verify_key, keys[first : first + CONCURRENT_READS]))
        require(keys, f"{subject} has all {len(keys)} records")

    async def verify_after_restarts(self) -> None:
        """Kill and restart each node in turn, and verify that it has every record."""
        for node in self._api.cluster.names:
            await self._api.cluster.kill(node)
            await self._api.cluster.start(node)
            await self.verify(self._api, node, list(self.expected), f"the restarted node {node}")
