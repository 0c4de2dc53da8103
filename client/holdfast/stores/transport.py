"""The transport for the SQL and Redis stores, which turns typed requests into calls of `base.Store`.

`holdfast.protocol` validates requests and builds responses. Every store has exclusive locks; a `base.OnceResultStore` also has
attempts and done records. Any other request raises `Unsuitable` before the store is contacted.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any, Final, NoReturn, Protocol

import msgspec

from holdfast import wire
from holdfast.connection.transport import NoResponse, Response
from holdfast.errors import ClientClosed, Unsuitable
from holdfast.protocol import bodies, operations, record_calls
from holdfast.protocol.calls import CALLS_BY_TYPE, WriteCallDefinition, check_field_types
from holdfast.protocol.operations import is_attempt
from holdfast.protocol.problems import Problem, bad_request
from holdfast.protocol.requests import ListPeriodsBody, SessionAgesBody, StatusBody
from holdfast.protocol.views import (
    ClosedPage,
    LockPage,
    LockState,
    SessionAgesView,
    build_closed_key_view,
)
from holdfast.results.granted import GrantBody
from holdfast.stores.base import (
    DoneResult,
    OnceResultStore,
    Refusal,
    Store,
    StoreAcquireRequest,
)
from holdfast.table import outcomes
from holdfast.table.limits.definitions import Limits
from holdfast.table.operations import (
    DEFAULT_TERMS,
    Acquire,
    Cancel,
    Checkpoint,
    CloseSession,
    Complete,
    CompleteKeys,
    ImportRecords,
    MarkAttempt,
    OpenSession,
    Operation,
    Release,
    ReleaseWithError,
    ReleaseWithOutcome,
    RenewSession,
    Resolve,
    ResolveDone,
    ResolveWithNewIdempotencyKey,
    SetVerification,
    Terms,
)
from holdfast.table.outcomes import Completed, Marked, Resolved, VerificationChanged

if TYPE_CHECKING:
    from holdfast.protocol.requests import Request
    from holdfast.runtime.clock import Clock
    from holdfast.stores.granted_holds import GrantedHolds

log = logging.getLogger("holdfast")

ResponseBody = msgspec.Struct | GrantBody | dict[str, Any]

LIMITS: Final = Limits()

STILL_HELD_MESSAGE: Final = "nothing was recorded, and the lock is still held"
UNSUPPORTED_CALL_MESSAGE: Final = (
    "has exclusive locks, but no history, explanations or forced release"
)
RECORD_STORES_HINT: Final = (
    "Use SQLite, PostgreSQL, MySQL, a cluster or memory://; "
    "require='calls=once' checks this when connecting"
)
FULL_STORES_HINT: Final = (
    "Use a cluster or memory://; require='calls=all' checks this when connecting"
)


class ClientStore(Store, Protocol):
    """A store with the list of holds that its renewals verify. Its callers keep the list up to date."""

    granted: GrantedHolds


class StoreTransport:
    """A transport that executes requests on a SQL or Redis store."""

    def __init__(self, store: ClientStore, clock: Clock) -> None:
        self._store = store
        self._records = store if isinstance(store, OnceResultStore) else None
        self.direct_calls = getattr(store, "direct_calls", None)
        self._clock = clock
        self._is_closed = False

    async def send_once(self, endpoint: str, request: Request, *, seconds: float) -> Response:
        """Execute one request on the store; raise `Unsuitable` if the store does not support it."""
        if self._is_closed:
            raise ClientClosed("the client was closed")
        sent_at = self._clock.now()
        try:
            async with self._clock.timeout(seconds):
                body = await self._dispatch_request(check_field_types(request))
        except (Refusal, Problem) as problem:
            return problem_response(problem, sent_at, endpoint)
        except TimeoutError as error:
            raise NoResponse(f"{endpoint} did not respond within {seconds:.3g} s") from error
        return success_response(body, sent_at, endpoint)

    async def aclose(self) -> None:
        """Close the store's connections."""
        if not self._is_closed:
            self._is_closed = True
            await self._store.aclose()

    async def _dispatch_request(self, request: Request) -> ResponseBody:
        if (call := CALLS_BY_TYPE.get(type(request))) is not None:
            operation = call.operation(request, raise_session_required, LIMITS)
            self._store.granted.record_request(operation)
            outcome = await self._run_operation(operation)
            self._store.granted.record_success(operation, outcome)
            return build_outcome_body(call, outcome, is_attempt=is_attempt(operation))
        match request:
            case bodies.ReadLocksBody():
                return await self._read_locks(request)
            case bodies.ListClosedKeysBody():
                return await self._list_closed_keys(request)
            case bodies.ReadRecordsBody():
                query = record_calls.parse_records_request(request)
                return await self._require_transfer_store().read_records(query)
            case ListPeriodsBody():
                return await self._require_transfer_store().list_periods()
            case SessionAgesBody(owner_prefix):
                store = self._require_result_store("it has no reconcilers")
                return SessionAgesView(await store.read_session_ages(owner_prefix))
            case StatusBody():
                return single_node_status(self._store.name, await self._store.read_clock_ms())
        self._raise_unsupported(UNSUPPORTED_CALL_MESSAGE)

    async def _run_operation(self, operation: Operation) -> outcomes.Outcome:
        store = self._store
        match operation:
            case OpenSession(session, ttl_ms, owner):
                left_ms = await store.open_session(session, ttl_ms, owner)
                return outcomes.SessionOpened(session, ttl_ms, left_ms, created=True)
            case RenewSession(session):
                return outcomes.Renewed(await store.renew_session(session))
            case CloseSession(session):
                return outcomes.Closed(tuple(await store.close_session(session)))
            case Acquire():
                return await store.acquire(self._build_store_acquire_request(operation))
            case Release(session, token):
                outcome = operation.outcome if isinstance(operation, ReleaseWithOutcome) else None
                error = operation.error if isinstance(operation, ReleaseWithError) else None
                await store.release(session, token, outcome, error and wire.to_error_label(error))
                return outcomes.Released(token)
            case MarkAttempt():
                await self._require_result_store(STILL_HELD_MESSAGE).mark_attempt(operation)
                return Marked(operation.token)
            case Cancel(session, int(request_id)):
                return outcomes.Cancelled(await store.cancel_acquire(session, request_id))
            case Cancel():
                raise _invalid_request_id_error()
            case Complete():
                return await self._complete_hold_with_result(operation)
            case Resolve():
                return await self._resolve_closed_key(operation)
            case SetVerification():
                await self._require_transfer_store().set_verification(operation)
                return VerificationChanged()
            case ImportRecords():
                return await self._require_transfer_store().import_records(operation)
            case Checkpoint():
                self._raise_unsupported(f"keeps no checkpoints: {STILL_HELD_MESSAGE}")
        self._raise_unsupported(UNSUPPORTED_CALL_MESSAGE)

    async def _complete_hold_with_result(self, operation: Complete) -> Completed:
        store = self._require_result_store(STILL_HELD_MESSAGE)
        keys = operation.keys if isinstance(operation, CompleteKeys) else None
        done = self._store.granted.build_result(operation)
        remaining_ms = await store.complete_hold(operation.session, operation.token, done, keys)
        return Completed(operation.token, remaining_ms)

    async def _resolve_closed_key(self, operation: Resolve) -> Resolved:
        store = self._require_result_store("there is nothing to resolve")
        done = None
        if isinstance(operation, ResolveDone):
            done = DoneResult(operation.result, operation.retain_ms)
        new_idempotency_key = isinstance(operation, ResolveWithNewIdempotencyKey)
        change = await store.resolve_closed_key(
            operation.key, operation.token, done, new_idempotency_key
        )
        if change is not None:  # a store has no history that could keep this
            reopened = "not done, with a new idempotency key" if new_idempotency_key else "not done"
            log.info(
                "%s resolved the hold with token %d as %s: %s (key %r, result before %r, after %r)",
                operation.operator,
                operation.token,
                reopened if done is None else "done",
                operation.reason,
                operation.key,
                change.result_before,
                None if done is None else done.result,
            )
        return Resolved(change is not None)

    def _build_store_acquire_request(self, operation: Acquire) -> StoreAcquireRequest:
        if operation.terms.attempt is not None:
            self._require_result_store("it cannot run `once`, and no attempt was started")
        return convert_acquire(operation) or self._raise_unsupported(
            "has exclusive locks, but no shared locks, semaphores, on_unclean or require_clean"
        )

    async def _read_locks(self, body: bodies.ReadLocksBody) -> LockState | LockPage:
        read = operations.parse_read_locks_request(body, wire.LIST_LIMIT_MAX)
        if isinstance(read, operations.SingleLockQuery):
            return await self._store.read_lock(read.key)
        found = await self._store.list_locks(read.prefix, read.after, read.limit + 1)
        page = found[: read.limit]
        return LockPage(page, page[-1].key if len(found) > read.limit else None)

    async def _list_closed_keys(self, body: bodies.ListClosedKeysBody) -> ClosedPage:
        store = self._require_result_store("it has no closed keys to list")
        read = operations.parse_closed_keys_request(body, wire.LIST_LIMIT_MAX)
        found, following = await store.list_closed_keys(
            read.prefix, read.by, read.after, read.limit
        )
        return ClosedPage([build_closed_key_view(each) for each in found], following)

    def _require_result_store(self, consequence: str) -> OnceResultStore:
        if self._records is None:
            raise Unsuitable(
                f"{self._store.name} keeps no results: {consequence}. {RECORD_STORES_HINT}."
            )
        return self._records

    def _require_transfer_store(self) -> OnceResultStore:
        return self._require_result_store("it has no records to move or to verify")

    def _raise_unsupported(self, limitation: str) -> NoReturn:
        raise Unsuitable(f"{self._store.name} {limitation}. {FULL_STORES_HINT}.")


def convert_acquire(operation: Acquire) -> StoreAcquireRequest | None:
    """Convert `operation` to an acquire request for a SQL or Redis store, or return None if it uses an unsupported option."""
    terms = operation.terms
    if terms is not DEFAULT_TERMS and terms != Terms(attempt=terms.attempt):
        return None
    if not isinstance(operation.request_id, int):
        raise _invalid_request_id_error()
    return StoreAcquireRequest(
        session=operation.session,
        request_id=operation.request_id,
        keys=operation.keys,
        wait_ms=operation.wait_ms,
        settled=-1 if operation.settled is None else operation.settled,
        owner=operation.owner,
        context=operation.context,
        attempt=terms.attempt,
    )


def build_outcome_body(
    call: WriteCallDefinition, outcome: outcomes.Outcome, *, is_attempt: bool = False
) -> ResponseBody:
    """Build the response body for the successful `outcome` of `call`. A grant is only wrapped, to avoid serializing it."""
    if type(outcome) is outcomes.Granted:
        return GrantBody(
            outcome, outcome.keys, outcome.mode, outcome.limit, outcome.session, is_attempt
        )
    return call.answer(outcome)


def success_response(body: ResponseBody, sent_at: float, endpoint: str) -> Response:
    """Wrap the `body` of a successful store call in a `Response`, the type that the client also gets from a cluster."""
    return Response(
        body if type(body) is GrantBody else msgspec.to_builtins(body), sent_at, endpoint
    )


def problem_response(problem: Problem | Refusal, sent_at: float, endpoint: str) -> Response:
    """Convert a `Problem` or a `Refusal` to the error response that a transport returns."""
    return Response(msgspec.to_builtins(problem.body()), sent_at, endpoint, problem.code.value)


def raise_session_required() -> NoReturn:
    """Reject an acquire that names no session. Unlike a cluster, SQL and Redis stores do not create a session automatically."""
    raise bad_request("session", "is required")


def _invalid_request_id_error() -> Problem:
    return bad_request("request_id", "is required and must be an integer")


def single_node_status(name: str, time_ms: int) -> dict[str, Any]:
    """Build a cluster status that describes a store as a one-node cluster."""
    node = {"name": name, "http": None, "raft": None, "state": "leader", "match_index": None}
    return {
        "cluster": name,
        "node": name,
        "leader": name,
        "term": 0,
        "nodes": [node],
        "commit_index": 0,
        "applied_index": 0,
        "cluster_time_ms": time_ms,
    }
