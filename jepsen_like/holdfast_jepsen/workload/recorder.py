"""What a client asks and is answered, written down as history: a transport around the one that the client library would use.

Rules:
* The library decides everything: when to ask again, where, and what to tell its user. Here it is only looked at.
* All attempts under one request id (or about one token) are one operation, from the first call to the first definite answer.
  An answer that says nothing definite leaves the operation open; it may have taken effect.
* What no attempt could decide is decided by what the library told its user (`asked`): whoever is told that nothing happened is held
  to that.
* Sessions are known by what others see of them, `session_ref`, in the simulator as in a live run.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from holdfast import wire
from holdfast.connection.error_responses import http_status_of_error
from holdfast.connection.failures import BUSY_CODES
from holdfast.connection.requester import SESSION_GONE_CODES
from holdfast.connection.transport import NotSent, Response
from holdfast.protocol import bodies
from holdfast.protocol.requests import CloseSessionBody, RenewBody, Request, request_fields
from holdfast.table.redis_keys import SESSION_PREFIX
from holdfast.wire import Code
from holdfast_jepsen.history import Lease, Operation, Seen

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from holdfast.connection.transport import Transport
    from holdfast_jepsen.history import History

OPEN, RENEW, CLOSE = bodies.OpenSessionBody, RenewBody, CloseSessionBody
ACQUIRE, CANCEL = bodies.AcquireBody, bodies.CancelBody
RELEASE, COMPLETE = bodies.ReleaseBody, bodies.CompleteBody

NANOSECONDS_A_MS = 1_000_000
DECIDED_AFTER_ALL = frozenset({Code.HELD, Code.ALREADY_DONE, Code.WAIT_TIMEOUT})
"""Refusals of an acquire that are remembered under its request id: they speak of every attempt. What an earlier attempt did before
any other refusal may have ended since, and nobody remembers it."""

ANSWERED_ONCE = ("acquire", "release", "complete", "cancel")
IN_VAIN_MAX = 5


@dataclass(slots=True)
class _Record:
    operation: Operation
    open: int = 0
    """Attempts that have neither been answered nor given up."""
    again: int = 0
    """Attempts that began after a definite answer, and got a response. A client that missed the answer may try many dead nodes."""
    may_have: bool = False
    """An attempt that brought no answer may have taken effect."""


def session_refs(cluster_key: bytes) -> Callable[[str], str]:
    """What the nodes of a cluster with this key show of a session: as `Node.session_ref`."""
    key = hashlib.blake2b(cluster_key, digest_size=32).digest()
    return lambda session: hashlib.blake2b(session.encode(), key=key, digest_size=8).hexdigest()


class Recorder:
    """The recorder of one process, whose own transport is `inner`.

    `now` is true time in nanoseconds, `ref` what others see of a session, and `millisecond_ns` the length of one of the
    library's milliseconds. `before_sending` is called when the history is as it must be if the process then dies.
    """

    def __init__(
        self,
        inner: Transport,
        history: History,
        process: str,
        *,
        now: Callable[[], int],
        ref: Callable[[str], str],
        millisecond_ns: int,
        before_sending: Callable[[], None] = lambda: None,
    ) -> None:
        self.is_over = False
        """The process is gone: nothing is sent any more, whatever its code would do behind itself."""
        self.done = 0
        """Operations that were answered definitely."""
        self.asked: dict[str, list[Operation]] = {}
        """By the user's note (`context=`), the first word of it: what the library asked for the sake of one acquire."""
        self.observer: Callable[[type, str], None] = lambda call, phase: None
        """Called with `request` before each attempt, and with `response` after its answer."""
        self._inner = inner
        self._history = history
        self._process = process
        self._now = now
        self._ref = ref
        self._millisecond_ns = millisecond_ns
        self._before_sending = before_sending
        self._records: dict[tuple[object, ...], _Record] = {}
        self._keys: dict[int, tuple[str, ...]] = {}
        """Of each token that was granted."""
        self._attempts: set[int] = set()
        """The tokens of attempts, which complete only their first key."""

    async def send_once(self, endpoint: str, request: Request, *, seconds: float) -> Response:
        """Send one attempt through the transport of the process, and record it."""
        return await self.send_through(self._inner, endpoint, request, seconds)

    async def send_through(
        self, transport: Transport, endpoint: str, request: Request, seconds: float
    ) -> Response:
        """Send one attempt through a transport, and record it."""
        if self.is_over:
            raise NotSent("the process is gone")
        finish = self.begin_attempt(request)
        try:
            answer = await transport.send_once(endpoint, request, seconds=seconds)
        except BaseException as error:
            finish(error)
            raise
        finish(answer)
        return answer

    def begin_attempt(self, request: Request) -> Callable[[Response | BaseException | None], None]:
        """Record the start of an attempt, and return the function that records its outcome (None if abandoned)."""
        record, sent = self._record_of(request), self._now()
        was_answered = record.operation.returned is not None
        self._before_sending()
        self.observer(type(request), "request")
        record.open += 1

        def finish(outcome: Response | BaseException | None) -> None:
            record.open -= 1
            if not isinstance(outcome, Response):
                record.may_have |= not isinstance(outcome, NotSent)
                return
            if was_answered:
                self._is_asked_in_vain(record)
            self._answered(record, request, outcome, sent)
            self.observer(type(request), "response")

        return finish

    # What is asked.

    def _is_asked_in_vain(self, record: _Record) -> None:
        """The library may be late to learn that there is an answer, and does not go on for ever."""
        operation = record.operation
        record.again += operation.kind in ANSWERED_ONCE
        if record.again == IN_VAIN_MAX:
            self._history.wrong.append(
                f"{self._process} goes on to ask for {operation.kind} {operation.token}, which was answered"
            )

    def _record_of(self, request: Request) -> _Record:
        body: Mapping[str, Any] = request_fields(request)
        call, session = type(request), body.get("session")
        name = body.get("request_id", body.get("token"))
        if call is ACQUIRE and name is None:
            name = object()  # nobody can ask again for what this acquires
        about = call, session, name
        record = self._records.get(about)
        if record is None:
            record = self._records[about] = _Record(self._operation(call, body))
        return record

    def _operation(self, call: type, body: Mapping[str, Any]) -> Operation:
        """A new one. Renewals and readings are none; they are not kept."""
        made = Operation(self._process, "end", (), self._ref(str(body.get("session"))), self._now())
        match call:
            case _ if call is ACQUIRE:
                made.kind = "acquire"
                made.keys = (body["key"],) if "key" in body else tuple(body["keys"])
                made.request = body.get("request_id", 0)
                made.ttl_ns = body.get("ttl_ms", 0) * self._millisecond_ns
                made.shared = body.get("mode") == "shared"
                made.limit = body.get("limit") or 0
                made.on_unclean = body.get("on_unclean", "grant")
                made.delay_ms = body.get("delay_ms", 0) * self._millisecond_ns // NANOSECONDS_A_MS
                made.require_clean = body.get("require_clean", False)
                note = str(body.get("context", "")).partition(" ")[0]
                self.asked.setdefault(note, []).append(made)
            case _ if call in (RELEASE, COMPLETE):
                made.kind = "release" if call is RELEASE else "complete"
                made.token = body["token"]
                made.keys = self._keys.get(made.token, ())
                if call is COMPLETE:
                    closed = made.keys[:1] if made.token in self._attempts else made.keys
                    closed = body.get("keys", closed)
                    made.freed = tuple(key for key in made.keys if key not in closed)
                made.ttl_ns = body.get("retain_ms", 0) * self._millisecond_ns
            case _ if call is CANCEL:
                made.kind = "cancel"
                made.request = body["request_id"]
            case _ if call is CLOSE:
                pass
            case _:
                return made
        self._history.operations.append(made)
        return made

    # What is answered.

    def _answered(self, record: _Record, request: Request, answer: Response, sent: int) -> None:
        code = answer.body.get("code")
        if code in BUSY_CODES:
            return
        if http_status_of_error(answer) >= 500 or code == Code.UNKNOWN_OUTCOME:
            record.may_have = True
            return
        if code in SESSION_GONE_CODES and type(request) is not CLOSE:
            self._told_over(record.operation.session, sent)
        if type(request) in (OPEN, RENEW):
            self._leased(request, answer, sent)
            return
        operation = record.operation
        if operation.returned is not None:
            if operation.token and answer.body.get("token", operation.token) != operation.token:
                raise AssertionError(f"request {operation.request} was granted two tokens")
            return
        operation.returned = self._now()
        self.done += 1
        if answer.code is None:
            self._succeeded(operation, answer.body)
            if "attempt" in request_fields(request):
                self._attempts.add(operation.token)
        elif operation.kind != "end":
            self._refused(record, answer.body)

    def _leased(self, request: Request, answer: Response, sent: int) -> None:
        if answer.code is None:
            body = request_fields(request)
            # An old session may have been found: what it says remains is all that can be relied on.
            lasts = min(answer.body["remaining_ms"], body.get("ttl_ms", wire.TTL_MS_MAX))
            lease = Lease(self._ref(body["session"]), sent, lasts * self._millisecond_ns)
            self._history.leases.append(lease)
            self.done += 1

    def _told_over(self, session: str, sent: int) -> None:
        told = Operation(self._process, "told over", (), session, sent, self._now(), "not_held")
        self._history.operations.append(told)

    def _succeeded(self, operation: Operation, body: Mapping[str, Any]) -> None:
        operation.result = "ok"
        if operation.kind != "acquire":
            return
        operation.token = token = body["token"]
        self._keys[token] = operation.keys
        operation.horizon = body.get("previous_horizon", 0)
        fence = body["fence"]
        if operation.shared and fence is not None:
            keys = operation.keys
            operation.fences = (
                tuple(fence[each] for each in keys)
                if isinstance(fence, dict)
                else (fence,) * len(keys)
            )

    def _refused(self, record: _Record, body: Mapping[str, Any]) -> None:
        operation, code = record.operation, body.get("code")
        operation.result = "refused"
        if operation.kind in ("release", "complete"):
            if code == Code.NOT_HELD or code in SESSION_GONE_CODES:
                operation.result = "not_held"
        elif code == Code.HELD:
            operation.result = "held"
            if len(operation.keys) == 1:
                operation.holders = tuple(
                    describe_holder(each, self._ref) for each in body.get("holders") or ()
                )
        elif code == Code.ALREADY_DONE and body.get("closed"):
            # Of several keys only one is told of; what it says is of that one.
            operation.result = "done" if len(operation.keys) == 1 else "refused"
            operation.done = body["closed"]["token"]
        elif code == Code.NOT_HELD:
            # It had been granted under this name, and its hold has ended since.
            operation.result, operation.returned = "unknown", None
        may_have = record.may_have or record.open > 0
        if may_have and code not in DECIDED_AFTER_ALL:
            operation.result, operation.returned = "unknown", None


def describe_holder(holder: Mapping[str, Any], ref: Callable[[str], str]) -> Seen:
    """Return a holder of a response as the history has it, in which a Redis lock's value stands for its session."""
    is_redis = (holder.get("owner") or "").startswith("Redis client")
    session = ref(SESSION_PREFIX + holder["context"]) if is_redis else holder["session_ref"]
    return Seen(holder["token"], session, holder.get("mode") == "shared", holder.get("limit") or 0)
