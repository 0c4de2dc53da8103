"""What all calls have in common: read a body, ask the node, respond.

Rule: a handler has four steps: decode (`holdfast.protocol`), authorize (`rights.authorize` with the keys), ask (`Calls.submit` or
`Calls.barrier`), and build the response (`views`, with only the keys that are `visible`). Everything that is not a success is
raised as a `Problem`. If the caller disconnects, the handler is cancelled where it awaits the node, and so the node learns of it.
Nothing here may catch that, or shield from it. This module knows no Raft, and stores nothing between
requests but the reports of `late_writes`.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar

import msgspec
from aiohttp import hdrs, web

from holdfast import wire
from holdfast.protocol import bodies, queries, views
from holdfast.protocol.calls import problem_of
from holdfast.protocol.problems import Problem, bad_request, of_refusal
from holdfast.table.outcomes import Outcome, Refused
from holdfast.wire import Code
from holdfast_coordinator.http.auth import ownership
from holdfast_coordinator.http.auth.rights import forbidden
from holdfast_coordinator.http.auth.visibility import cycle_shown
from holdfast_coordinator.http.routes.late_writes import LateWrites
from holdfast_coordinator.http.server import media, problem_responses
from holdfast_coordinator.http.server.time_slices import Turns
from holdfast_coordinator.node.types import NodePort, Unknown

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from holdfast.table import Limits, Machine
    from holdfast.table.operations import Operation
    from holdfast.table.state import State
    from holdfast_coordinator.access import Identity
    from holdfast_coordinator.config import HttpLimits
    from holdfast_coordinator.http.server.metrics import Metrics

    Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]

BODY_READ_SECONDS_MAX: Final = 10.0
"""A body of 64 KiB that takes longer is a caller that is stuck, or that means to occupy us."""

_JSON_HEADERS: Final = {"Content-Type": wire.MEDIA_JSON, "Cache-Control": "no-store"}
_MSGPACK_HEADERS: Final = {"Content-Type": wire.MEDIA_MSGPACK, "Cache-Control": "no-store"}
_encode_json = msgspec.json.Encoder().encode
_encode_msgpack = msgspec.msgpack.Encoder().encode

B = TypeVar("B")
O = TypeVar("O", bound=Outcome)  # noqa: E741 - an outcome
T = TypeVar("T")
S = TypeVar("S", bound=msgspec.Struct)
P = TypeVar("P", bound="Stepwise")


class Stepwise(Protocol):
    """A search in the state that takes several steps of some milliseconds: `step` until it says that it is over."""

    def step(self, state: State) -> bool: ...


@dataclass(frozen=True, slots=True)
class Calls:
    """What the handlers of one node share. `new_session` makes an unguessable id of 128 random bits."""

    node: NodePort
    metrics: Metrics
    machine_limits: Limits
    limits: HttpLimits
    new_session: Callable[[], str]
    turns: Turns = field(default_factory=Turns)
    late_writes: LateWrites = field(default_factory=LateWrites)

    async def submit(self, identity: Identity, operation: Operation, expected: type[O]) -> O:
        """The outcome of `operation`, which `identity` asks for, if it is the success that the call promises. Raises `Problem` for
        every other."""
        outcome = await self.node.submit(ownership.owned(identity, operation), identity.name or "")
        if not isinstance(outcome, Unknown):
            outcome = ownership.shown(identity, operation, outcome)
        if isinstance(outcome, expected):
            return outcome
        raise self.problem_of(identity, outcome)

    def problem_of(self, identity: Identity, outcome: Outcome | Unknown) -> Problem:
        """The problem that `identity` gets for an outcome that is not a success."""
        if isinstance(outcome, Unknown):
            return Problem(Code.UNKNOWN_OUTCOME, outcome.detail)
        if isinstance(outcome, Refused) and outcome.code == Code.FORBIDDEN:
            return forbidden()
        problem = problem_of(outcome, self.node.session_ref)
        if problem.cycle:
            problem.cycle = cycle_shown(identity, problem.cycle)
        return problem

    async def barrier(self) -> Machine:
        """The machine, which may be read linearizably before the next `await`. A read that cannot be made took no effect: that is
        never unknown."""
        refusal = await self.node.barrier()
        if refusal is None:
            return await self.node.whole()
        if isinstance(refusal, Unknown):
            raise Problem(
                Code.NO_LEADER, f"{refusal.detail}; ?consistency=local asks this node alone"
            )
        raise of_refusal(refusal, self.node.session_ref)

    async def look(self, look: Callable[[Machine], T]) -> T:
        """What `look` finds in the machine, where that takes milliseconds: see `turns`."""
        await self.turns.next()
        machine = await self.node.whole()
        began = self.metrics.now()
        try:
            return look(machine)
        finally:
            self.turns.spend(self.metrics.now() - began)

    async def scan(
        self, scan: P, consistency: queries.Consistency, show: Callable[[Machine, P], S]
    ) -> S:
        """A page of a listing, as `show` makes it of what the scan has found, in the same moment."""
        if consistency == "linearizable":
            await self.barrier()

        def step(machine: Machine) -> S | None:
            return show(machine, scan) if scan.step(machine.state) else None

        while (page := await self.look(step)) is None:
            pass
        return page if consistency == "linearizable" else views.aged(page, self.node.lag_ms)

    async def read(
        self, request: web.Request, consistency: queries.Consistency, look: Callable[[Machine], S]
    ) -> web.Response:
        """What `look` sees in the machine, in one step: linearizably, or as this node's own view that says how old it is."""
        if consistency == "local":
            return answer(request, views.aged(look(await self.node.whole()), self.node.lag_ms))
        return answer(request, look(await self.barrier()))


def post(path: str, handler: Handler) -> web.RouteDef:
    return web.post(path, handler, expect_handler=_expect)


def query(request: web.Request, allowed: frozenset[str]) -> dict[str, str]:
    return queries.parse(request.rel_url.raw_query_string, allowed)


def answer(request: web.BaseRequest, body: Any, status: int = 200) -> web.Response:
    """`body` in the media type that the caller asked for."""
    if media.wants_msgpack(request.headers.get(hdrs.ACCEPT)):
        return web.Response(body=_encode_msgpack(body), status=status, headers=_MSGPACK_HEADERS)
    return web.Response(body=_encode_json(body), status=status, headers=_JSON_HEADERS)


async def body_of(request: web.Request, decode: Callable[..., B]) -> B:
    """The body of a call that takes no query."""
    if request.rel_url.raw_query_string:
        query(request, queries.NONE)
    return await decoded(request, decode)


async def decoded(request: web.Request, decode: Callable[..., B]) -> B:
    headers = request.headers
    msgpack = media.body_is_msgpack(headers.get(hdrs.CONTENT_TYPE))
    if headers.get(hdrs.CONTENT_ENCODING, "identity").lower() != "identity":
        # A small body that unpacks into a large one is an old trick, and a lock request needs no packing.
        detail = "send the body as it is, without Content-Encoding"
        raise Problem(Code.UNSUPPORTED_MEDIA_TYPE, detail, headers={"Accept-Encoding": "identity"})
    if request.content.is_eof():
        # The usual case: all of it came with the head, and taking it at once is cheaper than `read`.
        data = request.content.read_nowait()
        if len(data) > request.client_max_size:
            raise web.HTTPRequestEntityTooLarge(request.client_max_size)
    else:
        try:
            async with asyncio.timeout(BODY_READ_SECONDS_MAX):
                data = await request.read()
        except TimeoutError:
            raise _slow_body() from None
    return decode(data, msgpack=msgpack)


def _slow_body() -> Problem:
    detail = f"the body did not arrive within {BODY_READ_SECONDS_MAX:g} s"
    return Problem(Code.BAD_REQUEST, detail, field=bodies.BODY, headers={"Connection": "close"})


async def _expect(request: web.Request) -> web.StreamResponse | None:
    """Answer a caller that asks before it sends its body (100 Continue); a problem for any other expectation."""
    if request.headers.get(hdrs.EXPECT, "").lower() == "100-continue":
        await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        # What a 100 takes is no part of the answer, by whose size the server knows whether it has begun.
        request.writer.output_size = 0
        return None
    # This runs outside the application's middleware, so it is not raised but returned.
    return problem_responses.response(bad_request("Expect", "is not 100-continue"))
