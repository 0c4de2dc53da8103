"""The calls of the API on a table in this process: the transport of a client whose locks are in memory.

Rule: `holdfast.protocol` checks bodies, makes operations and builds responses. So a caller gets the same responses as from a node
of a cluster. Calls that only a cluster supports (other nodes, backups) are refused with a sentence.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import parse_qs, urlsplit

import msgspec

from holdfast import wire
from holdfast.connection.attempts import NoAnswer
from holdfast.connection.http import Answer
from holdfast.connection.requester import refusal
from holdfast.errors import ClientClosed
from holdfast.protocol import bodies, views
from holdfast.protocol import operations as requests
from holdfast.protocol.calls import CALLS, Call, as_body, problem_of
from holdfast.protocol.export import export
from holdfast.protocol.history_search import HistorySearch
from holdfast.protocol.history_views import HistoryPage, explanation_view, record_view
from holdfast.protocol.problems import Problem
from holdfast.protocol.watching import begin_after, dropped
from holdfast.stores.base import WAITERS_SHOWN_MAX, session_ref
from holdfast.stores.memory.feed import MemoryFeed, MemoryStream
from holdfast.stores.memory.node import NAME, MemoryNode, Timekeeper, Waiting
from holdfast.stores.transport import cluster_body
from holdfast.wire import Code

if TYPE_CHECKING:
    from collections.abc import Iterator

    from holdfast.connection.http import Request
    from holdfast.runtime.clock import Clock
    from holdfast.table import Machine
    from holdfast.table.outcomes import LockView

SESSION_ID_BYTES: Final = 16
MEDIA_JSON_LINES: Final = "application/jsonl"


class MemoryTransport:
    """One client's way to a table (the ports `Transport`, `Streaming` and `Feeding`). `clock`: the client's."""

    def __init__(self, node: MemoryNode, clock: Clock) -> None:
        self._node = node
        self._clock = clock
        self._keeper = Timekeeper(node)
        self._is_closed = False

    async def attempt(self, endpoint: str, request: Request, *, seconds: float) -> Answer:
        self._check_open()
        sent_at = self._clock.now()
        await asyncio.sleep(
            0
        )  # nothing here waits for a network: a caller in a loop lets others run
        status = 200
        try:
            call = CALLS.get(request.path)
            if call is None:
                body = await self._look(request)
            else:
                status = call.status
                body = await self._act(call, request.body or {}, seconds)
        except Problem as problem:
            return Answer(problem.status, msgspec.to_builtins(problem.body()), sent_at, endpoint)
        except TimeoutError as error:
            raise NoAnswer(f"{endpoint} did not answer within {seconds:.3g} s") from error
        return Answer(status, msgspec.to_builtins(body), sent_at, endpoint)

    async def open_feed(
        self, endpoint: str, prefix: str, after: int | None, *, seconds: float
    ) -> MemoryFeed:
        """See `streams.Feeding`."""
        self._check_open()
        try:
            begin = self._node.read(lambda machine: begin_after(machine.event_log, after))
        except Problem as problem:
            body = msgspec.to_builtins(problem.body())
            raise refusal(Answer(problem.status, body, self._clock.now(), endpoint)) from None
        return MemoryFeed(self._node, self._keeper, prefix, begin)

    async def open_stream(
        self, endpoint: str, path: str, headers: Mapping[str, str], *, seconds: float
    ) -> MemoryStream:
        """See `streams.Streaming`: the export of the history is the one stream that there is."""
        self._check_open()
        parts = urlsplit(path)
        try:
            if parts.path != f"{wire.API_PREFIX}/history/export":
                raise _only_in_a_cluster(parts.path)
            after = int(parse_qs(parts.query).get("after", ["0"])[0])
            pieces = self._node.read(partial(_export, after=after))
        except Problem as problem:
            raw = msgspec.json.encode(problem.body())
            return MemoryStream(problem.status, wire.MEDIA_PROBLEM, iter([raw]))
        return MemoryStream(200, MEDIA_JSON_LINES, pieces)

    async def aclose(self) -> None:
        """The table belongs to the process."""
        self._is_closed = True
        self._keeper.stop()

    def _check_open(self) -> None:
        if self._is_closed:
            raise ClientClosed("the client was closed")

    # -- inside

    async def _act(self, call: Call, body: Mapping[str, Any], seconds: float) -> msgspec.Struct:
        """Raises `Problem`, `TimeoutError`."""
        node = self._node
        asked = as_body(body, call.body)
        outcome = node.submit(call.operation(asked, _new_session, node.limits))
        if isinstance(outcome, Waiting):
            async with self._clock.timeout(seconds):
                with self._keeper:
                    outcome = await node.wait(outcome)
        if isinstance(outcome, call.success):
            return call.answer(outcome)
        raise problem_of(outcome, session_ref)

    async def _look(self, request: Request) -> msgspec.Struct | dict[str, Any]:
        """Raises `Problem`."""
        path, body = request.path.removeprefix(wire.API_PREFIX), request.body or {}
        if path == "/history/read":
            return await self._history(as_body(body, bodies.HistoryBody))
        look = _LOOKS.get(path)
        if look is None:
            raise _only_in_a_cluster(path)
        return self._node.read(look(body))

    async def _history(self, body: bodies.HistoryBody) -> HistoryPage:
        read = requests.read_history(body, wire.LIST_LIMIT_MAX)
        search = HistorySearch(read)
        while not self._node.read(lambda machine: search.step(machine.event_log)):  # noqa: ASYNC110
            await asyncio.sleep(0)  # not to wait for anything: others run in between
        records = [record_view(each) for each in search.found]
        first, last = self._node.read(
            lambda machine: (machine.event_log.first_revision, machine.event_log.last_revision)
        )
        return HistoryPage(read.key, records, search.following, first, last)


# -- looking: what is to be seen in the table, for each call; the body is checked before the table is asked

Look = Callable[["Machine"], msgspec.Struct | dict[str, Any]]


def _state(lock: LockView) -> views.LockState:
    return views.lock_state(lock, session_ref, WAITERS_SHOWN_MAX)


def _locks(body: Mapping[str, Any]) -> Look:
    read = requests.read(as_body(body, bodies.ReadBody), wire.LIST_LIMIT_MAX)
    if isinstance(read, requests.ReadOne):
        return lambda machine: _state(machine.lock(read.key))

    def page(machine: Machine) -> views.LockPage:
        locks, following = machine.locks(read.prefix, read.after, read.limit)
        return views.LockPage([_state(each) for each in locks], following)

    return page


def _closed(body: Mapping[str, Any]) -> Look:
    read = requests.read_closed(as_body(body, bodies.ClosedReadBody), wire.LIST_LIMIT_MAX)

    def page(machine: Machine) -> views.ClosedPage:
        closed, following = machine.closures(read.prefix, read.by, read.after, read.limit)
        return views.ClosedPage([views.closure_view(each) for each in closed], following)

    return page


def _explain(body: Mapping[str, Any]) -> Look:
    key = requests.explain(as_body(body, bodies.ExplainBody))
    return lambda machine: explanation_view(machine.explain(key), session_ref, WAITERS_SHOWN_MAX)


def _cluster(_: Mapping[str, Any]) -> Look:
    return lambda machine: cluster_body(NAME, machine.cluster_time_ms)


_LOOKS: Final[Mapping[str, Callable[[Mapping[str, Any]], Look]]] = {
    "/locks/read": _locks,
    "/locks/explain": _explain,
    "/closed/read": _closed,
    "/cluster": _cluster,
}


def _export(machine: Machine, after: int) -> Iterator[bytes]:
    event_log = machine.event_log
    if 0 < after < event_log.first_revision - 1:
        raise dropped(event_log.first_revision)
    return export(event_log, NAME, after)


def _only_in_a_cluster(path: str) -> Problem:
    return Problem(
        Code.NOT_FOUND, f"{path} is for the nodes of a cluster; locks in memory have none"
    )


def _new_session() -> str:
    return secrets.token_hex(SESSION_ID_BYTES)
