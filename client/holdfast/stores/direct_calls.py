"""The fast path of a blocking client on a store: the calling thread makes the first try of a request without the event loop.

`blocking/driver.py` uses it in place of a cluster connection. It validates a request and runs it as the store's transport would.
Waiting, retries, errors other than refusals, and putting back what the store has lost are left to the event loop, which repeats
the request under the same id.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from holdfast.errors import Unsuitable
from holdfast.protocol import stream_entries as entries
from holdfast.protocol.problems import Problem
from holdfast.results.granted import GrantResponse, build_grant_response
from holdfast.runtime.logs import log
from holdfast.stores.base import Refusal
from holdfast.stores.connection.requester import ACKNOWLEDGED
from holdfast.stores.connection.transport import NotSent, UnansweredTry
from holdfast.stores.reclaiming import reports_absence
from holdfast.stores.transport import decode_entry, problem_response
from holdfast.table.operations import Acquire, Operation
from holdfast.table.outcomes import Granted

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.runtime.clock import Clock
    from holdfast.stores.connection.requester import FirstTry
    from holdfast.stores.granted_holds import GrantedHolds


PAUSE_SECONDS: Final = 5.0
"""How long the fast path stays off after a failure. On a slow store each call would time out and run twice."""


class DirectCalls:
    """Runs the first try of an acquire, a release, a completion or a mark for a blocking client's calling thread."""

    def __init__(
        self, run: Callable[[Operation, float], object], granted: GrantedHolds | None, clock: Clock
    ) -> None:
        """`run(operation, seconds)` blocks for at most `seconds`, and returns the store's result or error.

        It returns `NotSent` for an operation that it leaves to the event loop, and raises only what interrupts the caller.
        `granted` is None for a store that cannot lose holds.
        """
        self._run = run
        self._granted = granted
        self._now = clock.now
        self._paused_until = -math.inf

    def exchange(
        self, endpoint: str, entry: entries.Entry, seconds: float
    ) -> GrantResponse | FirstTry | None:
        """Run the request `entry` and return its outcome, or None if it had no effect and the event loop must run it."""
        sent_at = self._now()
        if sent_at < self._paused_until or (operation := decode_entry(entry)) is None:
            return None
        if self._granted is not None:
            self._granted.record_request(operation)
        outcome = self._run(operation, seconds)
        if isinstance(outcome, BaseException):
            if self._granted is not None and isinstance(outcome, NotSent | Unsuitable | Refusal):
                self._granted.record_no_effect(operation)
            if isinstance(outcome, NotSent | Unsuitable) or self._may_need_reclaim(outcome):
                return None
            if isinstance(outcome, Refusal | Problem):
                return problem_response(outcome, sent_at, endpoint)
            log.debug("repeating a call on the event loop after %r", outcome)
            self._paused_until = self._now() + PAUSE_SECONDS
            return UnansweredTry(endpoint, sent_at)
        if self._granted is not None:
            self._granted.record_success(operation, outcome, sent_at)
        if type(outcome) is Granted:
            return build_grant_response(sent_at, outcome, outcome.keys, outcome.mode, outcome.limit)
        if type(operation) is Acquire:  # it waits in a queue
            return UnansweredTry(endpoint, sent_at)
        return ACKNOWLEDGED

    def _may_need_reclaim(self, error: BaseException) -> bool:
        return self._granted is not None and isinstance(error, Refusal) and reports_absence(error)
