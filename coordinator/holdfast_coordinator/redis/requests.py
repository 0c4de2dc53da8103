"""The way of a request from a client to the lock table and back.

    view of the table here -> run the request -> ONE operation, if it wrote -> the log -> answered from this node's own apply

Rule: an answer is true of a moment between request and answer. A request that wrote is confirmed by its operation, which names what
was read. One that only read is run again after a barrier, unless this node has just applied an operation for it. A request
whose operation was refused because the table had changed is run again: the refusal had no effect.

There is no task and no future for a request: the node calls `Run.answer`, as it does for the operations of the stream.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from holdfast.protocol.problems import Problem
from holdfast.table.operations import Acquire, Barrier
from holdfast.table.outcomes import Closed, Granted, Overloaded, Refused
from holdfast.wire import Code
from holdfast_coordinator.http.server.rate_limits import ask_rates
from holdfast_coordinator.node.applied_table import HalfApplied
from holdfast_coordinator.node.types import Submission, Unknown
from holdfast_coordinator.redis.protocol import Reply
from holdfast_coordinator.redis.request_batcher import Together
from holdfast_coordinator.redis.scripts import Scripts
from holdfast_coordinator.redis.view import Caller, CommandError, View

if TYPE_CHECKING:
    from holdfast.table.outcomes import Outcome
    from holdfast_coordinator.http.server.metrics import Metrics
    from holdfast_coordinator.http.server.rate_limits import Rates
    from holdfast_coordinator.node.types import NodePort
    from holdfast_coordinator.redis.request_batcher import Call

TRIES_MAX: Final = 10
"""Each is lost to somebody who changed the same lock in the milliseconds between."""

_CHANGED: Final = frozenset(
    {
        Code.HELD,
        Code.NOT_HELD,
        Code.CLOSED,
        Code.IN_DOUBT,
        Code.ALREADY_DONE,
        Code.NO_SUCH_SESSION,
        Code.SESSION_EXPIRED,
    }
)
"""The table is not as it was read."""

_BARRIER: Final = Barrier()

_NO_SUCCESS: Final = (Refused, Unknown)

Request = Callable[[View], Reply]
"""What a client asks. It may be run several times."""

Done = Callable[[Reply], object]
"""Gets what a request answered."""

Failed = Callable[[Exception], object]
"""Gets why there is no answer: a `CommandError`, or a fault of ours."""


class Requests:
    """What the requests of one node share. `new_session` makes an unguessable id."""

    def __init__(
        self, node: NodePort, metrics: Metrics, rates: Rates, new_session: Callable[[], str]
    ) -> None:
        self.node: Final = node
        self.metrics: Final = metrics
        self.rates: Final = rates
        self.has_rates: Final = bool(rates)
        self.new_session: Final = new_session
        self.scripts: Final = Scripts()
        self.together: Final = Together(node, metrics, new_session, self.scripts.is_release)


class Run(Submission):
    """A request on its way: `begin` it, and `done` is called once, now or later. As a submission it is used again for the next try,
    which begins after the answer to the one before."""

    __slots__ = (
        "_began",
        "_caller",
        "_done",
        "_failed",
        "_is_fresh",
        "_reply",
        "_request",
        "_requests",
        "_tries",
        "_waiting",
        "is_answered",
    )

    def __init__(
        self, requests: Requests, caller: Caller, request: Request, done: Done, failed: Failed
    ) -> None:
        # What `Submission` does; a call of it for each request would cost as much as all of this.
        self.operation = _BARRIER
        self.admitted_ns = self.sequence = 0
        self.abandoned = False
        self.is_answered = True
        self._requests = requests
        self._caller = caller
        self._request = request
        self._done = done
        self._failed = failed
        self._tries = 0
        self._is_fresh = False
        """The table here is as it was at some moment since the request came."""
        self._reply: Reply = None
        self._began = 0.0
        self._waiting: asyncio.Task[None] | None = None

    def begin(self) -> None:
        """Over the table as it is now, or as soon as no entry is half applied."""
        try:
            is_done = self._ask()
        except HalfApplied:
            self._waiting = asyncio.create_task(self._begin_when_whole())
        except Exception as error:  # noqa: BLE001 - who asked has to know of it
            self._failed(error)
        else:
            if is_done:
                self._done(self._reply)

    def go_on(self, call: Call, outcome: Outcome | Unknown) -> None:
        """The first try was made as an ordinary request, and did not succeed."""
        self.operation, self._began = call.operation, call.began
        self.answer(outcome)

    def abandon(self) -> None:
        """Nobody waits for the answer any more: what it takes is given back."""
        if self._waiting is not None:
            self._waiting.cancel()
        if not self.is_answered:
            self.is_answered = True
            self._observe("cancelled")
            self._requests.node.abandon(self)

    def answer(self, outcome: Outcome | Unknown) -> None:
        self.is_answered = True
        self._requests.together.returning.count += 1
        if type(outcome) is Granted:
            self._observe("granted")
            self._done(self._reply)
            return
        if type(outcome) is Closed and outcome.released:
            self._done(self._reply)
            return
        wrote = self.operation is not _BARRIER
        refusal = _refusal(outcome)
        if refusal is None:
            if wrote:
                self._done(self._reply)
                return
        else:
            code = Code.UNKNOWN_OUTCOME if isinstance(refusal, Unknown) else refusal.code
            self._observe(code)
            if not _is_changed(refusal):
                self._failed(_error(refusal, wrote=wrote))
                return
        self._is_fresh = True
        self._tries += 1
        if self._tries < TRIES_MAX:
            asyncio.get_running_loop().call_soon(self.begin)
        else:
            self._failed(
                CommandError("TRYAGAIN others change this lock all the time; nothing was done")
            )

    def _ask(self) -> bool:
        """Run the request, and submit what becomes of it. Whether `_reply` is the answer already. Raises `CommandError`."""
        requests = self._requests
        view = View(requests.node.machine, self._caller, requests.new_session)
        operation = None
        try:
            self._reply = self._request(view)
            operation = view.operation()
        except CommandError:
            if self._is_fresh or not view.has_read:
                raise
        else:
            if operation is None and (self._is_fresh or not view.has_read):
                return True
        self.operation = operation or _BARRIER
        self._submit()
        return False

    def _submit(self) -> None:
        """Raises `CommandError`."""
        requests = self._requests
        if type(self.operation) is Acquire:
            self._began = requests.metrics.now()
            if requests.has_rates:
                self._ask_rates(self.operation)
        self.is_answered = False
        requests.together.submit(self, self._caller.identity.name or "")

    def _ask_rates(self, operation: Acquire) -> None:
        requests = self._requests
        try:
            ask_rates(requests.rates, requests.node.machine, operation)
        except Problem as problem:
            self._observe(problem.code)
            raise CommandError(f"ERR {problem.detail}") from None

    def _observe(self, outcome: str) -> None:
        if type(self.operation) is Acquire:
            requests = self._requests
            metrics = requests.metrics
            seconds = requests.together.answer_seconds = metrics.now() - self._began
            metrics.observe_acquire(str(outcome), seconds)

    async def _begin_when_whole(self) -> None:
        await self._requests.node.whole()
        self._waiting = None
        self.begin()


def _refusal(outcome: Outcome | Unknown) -> Refused | Unknown | None:
    """Closing a session twice is no error, and the second time nothing is released: the lock was gone already."""
    if type(outcome) is Closed:
        return None if outcome.released else Refused(Code.NOT_HELD, "it was released before")
    return outcome if isinstance(outcome, _NO_SUCCESS) else None


def _is_changed(refusal: Refused | Unknown) -> bool:
    if isinstance(refusal, Unknown):
        return False
    return refusal.code in _CHANGED or refusal.field == "deadline_ms"


def _error(refusal: Refused | Unknown, *, wrote: bool) -> CommandError:
    """Clients of Redis take LOADING for a server that is not ready yet, and ask again."""
    if isinstance(refusal, Unknown) and wrote:
        return CommandError(
            f"ERR the outcome is unknown, it may have taken effect: {refusal.detail}"
        )
    if isinstance(refusal, Unknown | Overloaded) or refusal.code == Code.NO_LEADER:
        return CommandError(f"LOADING {refusal.detail}; nothing was done")
    return CommandError(f"ERR {refusal.detail}")
