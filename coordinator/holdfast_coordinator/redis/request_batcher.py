"""What all clients of a node ask, gathered on its way to the log.

Rule: an entry of the log costs as much as twenty operations, so clients that ask at the same time share one. Those that were
answered by one entry ask again within a moment of each other: the first of many waits for the others, as long as an answer
takes at the most. A client that is alone, or one of few, never waits.

Ordinary requests (`shortcuts`) are gathered as they came, and looked at all at once: a node that wakes up for each of them would
spend more on that than on what is asked. Whatever a shortcut does not know is given back to its connection.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, Protocol

from holdfast.table.operations import Acquire
from holdfast.table.outcomes import Closed, Granted
from holdfast_coordinator.node.applied_table import HalfApplied
from holdfast_coordinator.node.batch_delay import Returning
from holdfast_coordinator.node.types import Submission
from holdfast_coordinator.redis import shortcuts

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.table.operations import Operation
    from holdfast.table.outcomes import Outcome
    from holdfast_coordinator.http.server.metrics import Metrics
    from holdfast_coordinator.node.types import NodePort, Unknown
    from holdfast_coordinator.redis.view import Caller

GATHERED_MIN: Final = 8
"""So many have to have been answered. With fewer there is little to gain."""

GATHERED_SECONDS_MAX: Final = 0.02
"""An answer that took longer says that there was no leader, and not how busy everybody is."""


class Asking(Protocol):
    """A connection whose request may be ordinary."""

    asked: tuple[Caller, bytes] | None
    """It, until it is looked at."""

    def look(self) -> None:
        """It is not as usual: the connection deals with it."""

    def begin(self, call: Call) -> None:
        """It is on its way to the log."""

    def told(self, call: Call, answer: bytes) -> None:
        """It was done."""

    def refused(self, call: Call, outcome: Outcome | Unknown) -> None:
        """It was not done."""


class Call(Submission):
    """An ordinary request on its way. It is the submission itself, and there is nothing else for it: no task and no future."""

    __slots__ = ("began", "caller", "data", "is_answered", "stream", "together")

    began: float
    caller: Caller
    data: bytes
    """As it came."""
    stream: Asking
    together: Together

    def answer(self, outcome: Outcome | Unknown) -> None:
        self.is_answered = True
        together = self.together
        if type(outcome) is Granted:
            together.returning.count += 1
            seconds = together.answer_seconds = together.metrics.now() - self.began
            together.metrics.observe_granted(seconds)
            self.stream.told(self, b"+OK\r\n")
        elif type(outcome) is Closed and outcome.released:
            together.returning.count += 1
            self.stream.told(self, b":1\r\n")
        else:
            self.stream.refused(self, outcome)

    def abandon(self) -> None:
        """Nobody waits for the answer any more: what it takes is given back."""
        if not self.is_answered:
            self.is_answered = True
            if type(self.operation) is Acquire:
                metrics = self.together.metrics
                metrics.observe_acquire("cancelled", metrics.now() - self.began)
            self.together.node.abandon(self)


_new_call: Final = object.__new__


class Together:
    """Of one node. Whoever answers a submission counts it in `returning`. `answer_seconds`: how long one took lately.
    `is_release` and `new_session`: see `shortcuts`."""

    def __init__(
        self,
        node: NodePort,
        metrics: Metrics,
        new_session: Callable[[], str],
        is_release: Callable[[bytes], bool],
    ) -> None:
        self.node: Final = node
        self.metrics: Final = metrics
        self._new_session = new_session
        self._is_release = is_release
        self._asked: list[Asking] = []
        """Their requests are ordinary, as far as one sees from their beginning."""
        self._gathered: dict[str, list[Submission]] = {}
        """By tenant."""
        self._count = 0
        self._timer: asyncio.TimerHandle | None = None
        self._is_leaving = False
        """What comes now belongs to those that are being submitted."""
        self.returning: Final = Returning()
        self.answer_seconds = 0.0

    def ask(self, stream: Asking) -> None:
        """`stream.asked`, at once or when the others are there."""
        self._asked.append(stream)
        self._count += 1
        if self._timer is None or self._count >= self.returning.count:
            self._begin_or_end()

    def submit(self, submission: Submission, tenant: str) -> None:
        """The same for a request that was looked at."""
        gathered = self._gathered.get(tenant)
        if gathered is None:
            gathered = self._gathered[tenant] = []
        gathered.append(submission)
        self._count += 1
        if not self._is_leaving and (self._timer is None or self._count >= self.returning.count):
            self._begin_or_end()

    def _begin_or_end(self) -> None:
        """The first has come, or the last."""
        if self._timer is not None:
            self._timer.cancel()
            self._submit_all()
        elif self.returning.count < GATHERED_MIN:
            self._submit_all()
        else:
            seconds = min(self.answer_seconds, GATHERED_SECONDS_MAX)
            self._timer = asyncio.get_running_loop().call_later(seconds, self._submit_all)

    def _submit_all(self) -> None:
        if self._asked:
            self._is_leaving = True
            try:
                self._look()
            finally:
                self._is_leaving = False
        self.returning.came(self._count, has_waited=self._timer is not None)
        tenants, self._gathered = self._gathered, {}
        self._count, self._timer = 0, None
        for tenant, submissions in tenants.items():
            wanted = [each for each in submissions if not each.abandoned]
            if wanted:
                self.node.submit_all(wanted, tenant)

    def _look(self) -> None:
        """Make submissions of the requests that are as usual, and have the others looked at by their connections."""
        streams = [each for each in self._asked if each.asked is not None]
        asked = [each.asked for each in streams if each.asked is not None]
        self._count -= len(self._asked) - len(streams)
        self._asked = []
        try:
            state = self.node.machine.state
        except HalfApplied:
            found: list[Operation | None] = [None] * len(asked)
        else:
            found = shortcuts.operations(asked, state, self._is_release, self._new_session)
        began, gathered = self.metrics.now(), self._gathered
        for stream, (caller, data), operation in zip(streams, asked, found, strict=True):
            if operation is None or stream.asked is None:
                self._count -= 1
                stream.look()
                continue
            # As by `Submission(operation)`, but without a call of Python for each.
            call = _new_call(Call)
            call.operation = operation
            call.admitted_ns = call.sequence = 0
            call.abandoned = call.is_answered = False
            call.began = began
            call.caller = caller
            call.data = data
            call.stream = stream
            call.together = self
            stream.begin(call)
            tenant = caller.identity.name or ""
            if tenant in gathered:
                gathered[tenant].append(call)
            else:
                gathered[tenant] = [call]
