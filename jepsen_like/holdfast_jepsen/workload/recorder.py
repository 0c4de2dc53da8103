"""Records a client's requests and responses as a history. `recorded_transport` passes it those of the client library.

* The recorder only observes. The library decides when and where to retry, and what to report to the application.
* A request and its retries (which have the same request id or token) form one operation, which ends at the first response that
  gives a definite outcome. After any other response the operation stays open, because it may have taken effect.
* If no response gives the outcome, but the library tells the application that the call had no effect, the operation is checked
  as having had none. `operations_by_context` links each lock call to its operations.
* The history identifies a session by `session_ref`, the hash of its id that the API shows, in simulations and on real clusters.
"""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol

from holdfast import wire
from holdfast.protocol import bodies
from holdfast.protocol.requests import CloseSessionBody, RenewBody, Request, request_fields
from holdfast.stores.connection.error_responses import http_status_of_error
from holdfast.stores.connection.failures import BUSY_CODES
from holdfast.stores.connection.requester import SESSION_GONE_CODES
from holdfast.stores.connection.transport import NotSent, Response
from holdfast.table.redis.redis_keys import SESSION_PREFIX
from holdfast.wire import Code
from holdfast_jepsen.history import Lease, ObservedHolder, Operation
from holdfast_jepsen.history.violations import Violation
from holdfast_jepsen.units import MILLISECOND

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from holdfast.api.asynchronous import AsyncClient
    from holdfast_jepsen.history import History

OPEN, RENEW, CLOSE = bodies.OpenSessionBody, RenewBody, CloseSessionBody
ACQUIRE, CANCEL = bodies.AcquireBody, bodies.CancelBody
RELEASE, COMPLETE, MARK = bodies.ReleaseBody, bodies.CompleteBody, bodies.MarkBody

DONE_CODES = frozenset({Code.ALREADY_DONE, Code.DECLINED})
REMEMBERED_REJECTIONS = DONE_CODES | {Code.HELD, Code.WAIT_TIMEOUT}
"""The rejections of an acquire that the cluster remembers by request id, and that therefore cover all of its tries.

After any other rejection, an earlier try may have been granted a hold that has since ended and been forgotten.
"""

ONE_SHOT_KINDS = ("acquire", "release", "complete", "cancel")
REDUNDANT_RETRIES_MAX = 5
HEARTBEAT_SESSION = re.compile("[0-9a-f]{64}")
"""The id of the session that all reconcilers share. They renew it before opening it, so a refusal does not mean that it ended."""

type TryOutcome = Response | BaseException | None
"""The result of one try of a request: its response, its error, or None if the try was abandoned."""


class TryChecker(Protocol):
    """A checker that watches each request of one client process as it is sent, and what the client library then reports."""

    def add_library(self, library: AsyncClient) -> None:
        """Start observing an `AsyncClient` that the client process has just created."""

    def begin_try(self, endpoint: str, request: Request) -> Callable[[TryOutcome], None]:
        """Observe that a request is being sent to `endpoint`, and return the callback to call with its response or error."""

    def begin_lock_call(self, context: str) -> None:
        """Observe that the lock call labelled `context` has begun."""

    def check_normal_exit(self, token: int) -> None:
        """Check that the block of `token` was right to end without an exception."""

    def end_lock_call(self, context: str, error: BaseException | None) -> None:
        """Observe that the lock call labelled `context` has ended, with `error` if it raised one."""


@dataclass(slots=True)
class _Record:
    operation: Operation
    in_flight: int = 0
    """The number of tries of this request that are in flight."""
    redundant_retries: int = 0
    """The number of retries that began after a definite response and got a response. Retries at dead nodes do not count."""
    may_have_applied: bool = False
    """Whether a try without a definite response may have taken effect."""


def session_refs(cluster_key: bytes) -> Callable[[str], str]:
    """Return a function that hashes a session id into the form that the API shows, as `Node.session_ref` does with this key."""
    key = hashlib.blake2b(cluster_key, digest_size=32).digest()
    return lambda session: hashlib.blake2b(session.encode(), key=key, digest_size=8).hexdigest()


@dataclass(eq=False)
class Recorder:
    """Records the requests of the client process named `process`, and their outcomes, in `history`."""

    history: History
    process: str
    now: Callable[[], int]
    """Returns the harness's reference time in nanoseconds."""
    ref: Callable[[str], str]
    """Hashes a session id into the form that the API shows."""
    millisecond_ns: int
    """The nanoseconds of reference time in one millisecond on the client library's clock."""
    before_sending: Callable[[], None] = lambda: None
    """Called after a request is recorded and before it is sent, so that the history can be saved in case the process dies."""
    is_dead: bool = False
    """Whether the process has died. No request is sent afterwards, even by its cleanup code."""
    completed_count: int = 0
    """The number of operations that got a definite response."""
    operations_by_context: dict[str, list[Operation]] = field(default_factory=dict)
    """The acquire operations that the library sent for each lock call, keyed by the first word of its `context`."""
    observer: Callable[[type, str], None] = lambda call, phase: None
    """Called with the request type and a phase: "request" before each try, and "response" after it is answered."""
    checker: TryChecker | None = None
    _records: dict[tuple[object, ...], _Record] = field(default_factory=dict)
    _keys: dict[int, tuple[str, ...]] = field(default_factory=dict)
    """The keys of each granted token."""
    _attempts: set[int] = field(default_factory=set)
    """The tokens of `once` attempts, whose completion closes only their first key."""

    def begin_try(self, endpoint: str, request: Request) -> Callable[[TryOutcome], None]:
        """Record that a request is being sent to `endpoint`, and return the callback that records its response or error."""
        record, sent = self._record_of(request), self.now()
        was_answered = record.operation.returned is not None
        self.before_sending()
        self.observer(type(request), "request")
        record.in_flight += 1
        check = None if self.checker is None else self.checker.begin_try(endpoint, request)

        def finish(outcome: TryOutcome) -> None:
            if check is not None:
                check(outcome)
            record.in_flight -= 1
            if not isinstance(outcome, Response):
                record.may_have_applied |= not isinstance(outcome, NotSent)
                return
            if was_answered:
                self._count_redundant_retry(record)
            self._record_response(record, request, outcome, sent)
            self.observer(type(request), "response")

        return finish

    # Requests.

    def _count_redundant_retry(self, record: _Record) -> None:
        """Count a retry of an operation that already has its response, and report a violation if the library keeps retrying."""
        operation = record.operation
        record.redundant_retries += operation.kind in ONE_SHOT_KINDS
        if record.redundant_retries == REDUNDANT_RETRIES_MAX:
            what = f"{self.process} keeps retrying {operation.kind} {operation.token} after its response"
            self.history.client_violations.append(Violation(what, self.now()))

    def _record_of(self, request: Request) -> _Record:
        body: Mapping[str, Any] = request_fields(request)
        call, session = type(request), body.get("session")
        name = body.get("request_id", body.get("token"))
        if call is ACQUIRE and name is None:
            name = object()  # Without a request id, each try is a separate operation.
        identity = call, session, name
        record = self._records.get(identity)
        if record is None:
            record = self._records[identity] = _Record(self._create_operation(call, body))
        return record

    def _create_operation(self, call: type, body: Mapping[str, Any]) -> Operation:
        """Create the operation for a new request, and add it to the history unless it is a session opening, renewal or read."""
        operation = Operation(
            self.process, "end", (), self.ref(str(body.get("session"))), self.now()
        )
        if call is ACQUIRE:
            operation.kind = "acquire"
            operation.keys = (body["key"],) if "key" in body else tuple(body["keys"])
            operation.request = body.get("request_id", 0)
            operation.ttl_ns = body.get("ttl_ms", 0) * self.millisecond_ns
            operation.shared = body.get("mode") == "shared"
            operation.limit = body.get("limit") or 0
            operation.on_unclean = body.get("on_unclean", "grant")
            operation.delay_ms = body.get("delay_ms", 0) * self.millisecond_ns // MILLISECOND
            operation.require_clean = body.get("require_clean", False)
            operation.reopens = body.get("attempt", {}).get("reopen", False)
            note = str(body.get("context", "")).partition(" ")[0]
            self.operations_by_context.setdefault(note, []).append(operation)
        elif call in (RELEASE, COMPLETE):
            operation.kind = "release" if call is RELEASE else "complete"
            operation.token = body["token"]
            operation.keys = self._keys.get(operation.token, ())
            if call is COMPLETE:
                closed = operation.keys[:1] if operation.token in self._attempts else operation.keys
                closed = body.get("keys", closed)
                operation.freed = tuple(key for key in operation.keys if key not in closed)
            operation.ttl_ns = body.get("retain_ms", 0) * self.millisecond_ns
        elif call is CANCEL:
            operation.kind = "cancel"
            operation.request = body["request_id"]
        elif call is not CLOSE:
            return operation
        self.history.operations.append(operation)
        return operation

    # Responses.

    def _record_response(
        self, record: _Record, request: Request, answer: Response, sent: int
    ) -> None:
        code = answer.body.get("code")
        if code in BUSY_CODES:
            return
        if http_status_of_error(answer) >= 500 or code == Code.UNKNOWN_OUTCOME:
            record.may_have_applied = True
            return
        is_gone = code in SESSION_GONE_CODES and type(request) is not CLOSE
        if is_gone and not HEARTBEAT_SESSION.fullmatch(getattr(request, "session", None) or ""):
            self._record_session_gone(record.operation.session, sent)
        if type(request) in (OPEN, RENEW):
            self._record_lease(request, answer, sent)
            return
        operation = record.operation
        if operation.returned is not None:
            if operation.token and answer.body.get("token", operation.token) != operation.token:
                raise AssertionError(f"request {operation.request} was granted two tokens")
            return
        operation.returned = self.now()
        self.completed_count += 1
        if answer.code is None:
            self._record_success(operation, answer.body)
            if "attempt" in request_fields(request):
                self._attempts.add(operation.token)
        elif operation.kind != "end":
            self._record_rejection(record, answer.body)

    def _record_lease(self, request: Request, answer: Response, sent: int) -> None:
        if answer.code is None:
            body = request_fields(request)
            # The session may have existed already, so only its reported remaining time is guaranteed.
            lease_ms = min(answer.body["remaining_ms"], body.get("ttl_ms", wire.TTL_MS_MAX))
            lease = Lease(
                self.ref(body["session"]), sent, lease_ms * self.millisecond_ns, self.now()
            )
            self.history.leases.append(lease)
            self.completed_count += 1

    def _record_session_gone(self, session: str, sent: int) -> None:
        told = Operation(self.process, "told over", (), session, sent, self.now(), "not_held")
        self.history.operations.append(told)

    def _record_success(self, operation: Operation, body: Mapping[str, Any]) -> None:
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

    def _record_rejection(self, record: _Record, body: Mapping[str, Any]) -> None:
        operation, code = record.operation, body.get("code")
        operation.result = "refused"
        if operation.kind in ("release", "complete"):
            if code == Code.NOT_HELD or code in SESSION_GONE_CODES:
                operation.result = "not_held"
        elif code == Code.HELD:
            operation.result = "held"
            if len(operation.keys) == 1:
                operation.holders = tuple(
                    describe_holder(each, self.ref) for each in body.get("holders") or ()
                )
        elif code in DONE_CODES and body.get("closed"):
            # The response describes only one key, so it is ambiguous for several.
            operation.result = "done" if len(operation.keys) == 1 else "refused"
            operation.done = body["closed"]["token"]
        elif code == Code.NOT_HELD:
            # This request id was granted earlier, and its hold has since ended.
            operation.result, operation.returned = "unknown", None
        may_have = record.may_have_applied or record.in_flight > 0
        if may_have and code not in REMEMBERED_REJECTIONS:
            operation.result, operation.returned = "unknown", None


def describe_holder(holder: Mapping[str, Any], ref: Callable[[str], str]) -> ObservedHolder:
    """Convert a lock holder that a server response lists into the history's `ObservedHolder`.

    For a Redis client, the session is derived from the value to which it set the key.
    """
    is_redis = (holder.get("owner") or "").startswith("Redis client")
    session = ref(SESSION_PREFIX + holder["context"]) if is_redis else holder["session_ref"]
    return ObservedHolder(
        holder["token"], session, holder.get("mode") == "shared", holder.get("limit") or 0
    )
