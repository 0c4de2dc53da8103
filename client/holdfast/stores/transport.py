"""The transport for the SQL and Redis stores, which turns typed requests into calls of a `Store`.

`holdfast.protocol` validates requests and builds responses. Every store has exclusive locks, shared locks and semaphores;
a SQL store also has attempts and done records. Any other request raises `Unsuitable` before the store is contacted.
"""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NoReturn, cast

import msgspec
from msgspec.structs import astuple

from holdfast import wire
from holdfast.errors import ClientClosed, Unsuitable
from holdfast.protocol import bodies, operations
from holdfast.protocol import stream_entries as entries
from holdfast.protocol.calls import CALLS_BY_TYPE, WriteCallDefinition, check_field_types
from holdfast.protocol.claims import Claims, DropWaitBody, ListClaimsBody
from holdfast.protocol.operations import is_attempt
from holdfast.protocol.problems import Problem, bad_request
from holdfast.protocol.requests import ListPeriodsBody, ReadMoveBody, SessionAgesBody, StatusBody
from holdfast.protocol.views import LockPage, LockState, RenewedView
from holdfast.results.granted import GrantBody, GrantResponse, build_grant_response
from holdfast.runtime.logs import log
from holdfast.stores.base import Refusal, StoreAcquireRequest
from holdfast.stores.connection.requester import ACKNOWLEDGED
from holdfast.stores.connection.transport import FailedTry, NoResponse, NotSent, Response
from holdfast.stores.granted_holds import GrantedHolds
from holdfast.stores.pauses import Paused, RunningPause
from holdfast.stores.reclaiming import Reclaim, Reclaimer, StoreRenewal
from holdfast.stores.waiting import WaiterWakeups
from holdfast.table import outcomes
from holdfast.table.formats.levels import HIGHEST_LEVEL
from holdfast.table.limits.definitions import Limits
from holdfast.table.operations import (
    DEFAULT_TERMS,
    Acquire,
    Cancel,
    ChangeMove,
    Checkpoint,
    CloseSession,
    Complete,
    ForceRelease,
    ForceReleaseWithin,
    ImportRecords,
    MarkAttempt,
    OpenSession,
    Operation,
    Release,
    RenewSession,
    Resolve,
    ResolveIfUnchanged,
    SetVerification,
    Terms,
)

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from holdfast.protocol.requests import Request
    from holdfast.runtime.clock import Clock
    from holdfast.stores.store_address import StoreAddress
    from holdfast.table.outcomes import Granted

ResponseBody = msgspec.Struct | GrantBody | dict[str, Any]

LIMITS: Final = Limits()

_REQUEST_TYPES: Final[dict[type[entries.Entry], Any]] = {
    entries.ShortAcquireEntry: bodies.AcquireBody,
    entries.AcquireWithAttemptEntry: bodies.AcquireBody,
    entries.AcquireEntry: bodies.AcquireBody,
    entries.ShortReleaseEntry: bodies.ReleaseBody,
    entries.ShortCompleteEntry: bodies.CompleteBody,
    entries.MarkEntry: bodies.MarkBody,
}
"""The request type of each entry that the fast path knows. A new field comes in a subclass, and so takes the general path."""

STILL_HELD_MESSAGE: Final = "nothing was recorded, and the lock is still held"
_RECORD_CALLS: Final[dict[Any, str]] = {
    MarkAttempt | Complete: STILL_HELD_MESSAGE,
    Resolve | ResolveIfUnchanged: "there is nothing to resolve",
    bodies.ListClosedKeysBody: "it has no closed keys to list",
    SessionAgesBody: "it has no reconcilers",
    bodies.ReadRecordsBody
    | ImportRecords
    | ReadMoveBody
    | ChangeMove
    | ListPeriodsBody
    | SetVerification: "it has no records to move or to verify",
}
"""The calls that need the records of `once`, and what a store without them reports."""
RECORD_STORES_HINT: Final = (
    "Use SQLite, PostgreSQL, MySQL, a cluster or memory://; "
    "require='calls=once' checks this when connecting"
)
FULL_STORES_HINT: Final = (
    "Use a cluster or memory://; require='calls=all' checks this when connecting"
)


class Store(ABC):
    """The session and lock operations that every SQL or Redis backend implements.

    Each call takes effect at most once, and may raise `Refusal`, `NotSent` or `NoResponse`.
    """

    def __init__(self, address: StoreAddress, clock: Clock, draw: Callable[[], float]) -> None:
        self.name: Final = address.capabilities.store
        self.granted: Final = GrantedHolds(clock.now)
        """The holds that renewals verify and put back. The store's callers keep the list up to date."""
        self._shown = address.shown
        self.reclaimer: Final = Reclaimer(self, address.shown)
        self._clock = clock
        self._draw = draw
        self._wakes = WaiterWakeups()

    @abstractmethod
    async def open_session(self, session: str, ttl_ms: int, owner: str | None) -> int:
        """Open a session, idempotently, and return the milliseconds left of its lease.

        Reusing an id with another TTL gives `conflict`; reusing an ended id gives `session_expired`.
        """

    @abstractmethod
    async def renew_session(self, session: str) -> StoreRenewal:
        """Restart the lease of a session, and look for each of its holds in `granted`."""

    @abstractmethod
    async def reclaim(self, request: Reclaim) -> set[int]:
        """Put back a session and holds by the rules of `reclaiming.py`. Return the tokens of the holds that are lost.

        Raises:
            Refusal: The session has ended, and cannot be put back.
        """

    @abstractmethod
    async def close_session(self, session: str) -> list[int]:
        """Close a session, idempotently, and return the tokens that were released."""

    @abstractmethod
    async def acquire(self, request: StoreAcquireRequest) -> Granted:
        """Acquire keys, waiting up to `wait_ms`. A retry takes over the wait or gets the original outcome."""

    @abstractmethod
    async def release(self, operation: Release) -> None:
        """Release a hold, idempotently, recording the outcome of its work and the class of its error if given."""

    @abstractmethod
    async def cancel_acquire(self, session: str, request_id: int) -> int | None:
        """Cancel an acquire, even one that has not yet arrived, and return the token if a hold was released."""

    @abstractmethod
    async def list_claims(self, request: ListClaimsBody) -> Claims:
        """Return the holds and waits of a session. The id of a claim's request must not be read before the claim."""

    @abstractmethod
    async def drop_wait(self, session: str, number: int) -> None:
        """Remove a waiter of the session from its queues, idempotently, even if its request is no longer stored."""

    @abstractmethod
    async def force_release(self, operation: ForceRelease) -> outcomes.ForceReleased:
        """End the hold that an operator names, and issue a floor. A retry gets the original floor."""

    @abstractmethod
    async def read_lock(self, key: str, holders_after: int | None = None) -> LockState:
        """Return the holders and waiters of one key. `holders_after` is as in `ReadLocksBody`."""

    @abstractmethod
    async def list_locks(self, prefix: str, after: str | None, limit: int) -> list[LockState]:
        """Return up to `limit` keys that are held or waited for, sorted by key."""

    @abstractmethod
    async def read_status(self) -> tuple[int, RunningPause | None]:
        """Return the store's clock in milliseconds, and the pause if one is running. This also serves as a health check."""

    @abstractmethod
    async def aclose(self) -> None:
        """Close the store's connections and threads."""

    async def run_record_call(self, call: Operation | Request) -> Any:
        """Run a call that reads or changes the records of `once`. A store that keeps none raises `Unsuitable`.

        Each call has its own type of result, such as `Marked` for `MarkAttempt`; `SqlStore.run_record_call` shows them all.
        tests/conformance/test_seals.py shows what the seal of a `ChangeMove` must refuse.
        """
        self._refuse_records(
            next(why for kind, why in _RECORD_CALLS.items() if isinstance(call, kind))
        )

    def _refuse_records(self, consequence: str) -> NoReturn:
        raise Unsuitable(f"{self.name} keeps no results: {consequence}. {RECORD_STORES_HINT}.")


class StoreTransport:
    """A transport that executes requests on a SQL or Redis store."""

    can_go_back: Final = True
    """Whether the store can lose its latest changes while its sessions live on (`reclaiming.py`, `sessions/revivals.py`)."""
    finds_missing_holds: Final = True
    """Whether each renewal looks for the session's holds, and so notices any number of forced ones."""

    def __init__(self, store: Store, clock: Clock) -> None:
        self._store = store
        self.direct_calls = getattr(store, "direct_calls", None)
        self._clock = clock
        self._is_closed = False
        self._logged_pause: int | None = None

    async def send_once(self, endpoint: str, request: Request, *, seconds: float) -> Response:
        """Execute one request on the store; raise `Unsuitable` if the store does not support it."""
        if self._is_closed:
            raise ClientClosed("the client was closed")
        sent_at = self._clock.now()
        try:
            running = self._dispatch_request(check_field_types(request), sent_at)
            body = await self._limit(endpoint, seconds, running)
        except (Refusal, Problem) as problem:
            return self._report_problem(problem, sent_at, endpoint)
        return success_response(body, sent_at, endpoint)

    async def try_entry(
        self, endpoint: str, entry: entries.Entry, seconds: float
    ) -> GrantResponse | Response | FailedTry | None:
        """Do what `send_once` does, for a release or an acquire without a wait. Return None for any other request.

        This is the fast path of `Requester.try_on_stream`. It spares a success the bodies of the request and the response.
        """
        is_prompt = type(entry) is entries.ShortReleaseEntry or (
            type(entry) is entries.ShortAcquireEntry and not entry.wait_ms
        )
        if self._is_closed or not is_prompt or (operation := decode_entry(entry)) is None:
            return None
        sent_at = self._clock.now()
        try:
            outcome = await self._limit(endpoint, seconds, self._run_recorded(operation, sent_at))
        except (Refusal, Problem) as problem:
            return self._report_problem(problem, sent_at, endpoint)
        except (NotSent, NoResponse) as error:
            return FailedTry(endpoint, error, sent_at)
        if type(outcome) is outcomes.Granted:
            return build_grant_response(sent_at, outcome, outcome.keys, outcome.mode, outcome.limit)
        return ACKNOWLEDGED

    async def aclose(self) -> None:
        """Close the store's connections."""
        if not self._is_closed:
            self._is_closed = True
            await self._store.aclose()

    async def _limit[T](self, endpoint: str, seconds: float, running: Awaitable[T]) -> T:
        try:
            async with self._clock.timeout(seconds):
                return await running
        except TimeoutError as error:
            raise NoResponse(f"{endpoint} did not respond within {seconds:.3g} s") from error

    def _report_problem(
        self, problem: Refusal | Problem, sent_at: float, endpoint: str
    ) -> Response:
        if isinstance(problem, Paused):
            self._log_pause_once(problem.pause, endpoint)
        return problem_response(problem, sent_at, endpoint)

    def _log_pause_once(self, pause: RunningPause, endpoint: str) -> None:
        if pause.token != self._logged_pause:
            self._logged_pause = pause.token
            level = logging.WARNING if pause.token else logging.INFO
            log.log(level, "%s %s", endpoint, pause.describe())

    async def _dispatch_request(self, request: Request, sent_at: float) -> ResponseBody:
        if (call := CALLS_BY_TYPE.get(type(request))) is not None:
            operation = call.operation(request, raise_session_required, LIMITS)
            if type(operation) is RenewSession:
                return await self._renew_session(operation, sent_at)
            outcome = await self._run_recorded(operation, sent_at)
            return build_outcome_body(call, outcome, is_attempt=is_attempt(operation))
        match request:
            case bodies.ReadLocksBody():
                return await self._read_locks(request)
            case ListClaimsBody():
                return await self._store.list_claims(request)
            case DropWaitBody(session, number):
                await self._store.drop_wait(session, number)
                return {}
            case StatusBody():
                time_ms, pause = await self._store.read_status()
                status = single_node_status(self._store.name, time_ms)
                return status if pause is None else {**status, "pause": pause}
        return cast("ResponseBody", await self._run_record_call(request))

    async def _run_recorded(self, operation: Operation, sent_at: float) -> outcomes.TableOutcome:
        """Run `operation`, and keep the client's copy of its holds up to date."""
        granted = self._store.granted
        granted.record_request(operation)
        try:
            outcome = await self._run_with_reclaim(operation)
        except Refusal, NotSent, Unsuitable:
            granted.record_no_effect(operation)
            raise
        granted.record_success(operation, outcome, sent_at)
        return outcome

    async def _run_with_reclaim(self, operation: Operation) -> outcomes.TableOutcome:
        try:
            return await self._run_operation(operation)
        except Refusal as refusal:
            repeat = partial(self._run_operation, operation)
            return await self._store.reclaimer.repeat_after_reclaim(operation, refusal, repeat)

    async def _renew_session(self, operation: RenewSession, sent_at: float) -> ResponseBody:
        store, session = self._store, operation.session
        renewal, lost = await store.reclaimer.renew(operation)
        store.granted.record_renewal(session, sent_at, renewal.remaining_ms)
        tracked = store.granted.find_session(session)
        view = RenewedView(renewal.remaining_ms, list(renewal.forced), None, HIGHEST_LEVEL)
        returns = 0 if tracked is None else tracked.returns
        if not (lost or returns):
            return view
        return {**msgspec.to_builtins(view), "lost": lost, "returns": returns}  # `ReceivedLease`

    async def _run_operation(self, operation: Operation) -> outcomes.TableOutcome:
        store = self._store
        match operation:
            case OpenSession(session, ttl_ms, owner):
                left_ms = await store.open_session(session, ttl_ms, owner)
                return outcomes.SessionOpened(
                    session, ttl_ms, left_ms, created=True, format_level=HIGHEST_LEVEL
                )
            case CloseSession(session):
                return outcomes.Closed(tuple(await store.close_session(session)))
            case Acquire():
                return await self._acquire(operation)
            case ForceReleaseWithin():
                self._raise_unsupported("cannot end one reader alone")
            case ForceRelease():
                return await self._force_release(operation)
            case Release(_, token):
                await store.release(operation)
                return outcomes.Released(token)
            case Cancel(session, int(request_id)):
                return outcomes.Cancelled(await store.cancel_acquire(session, request_id))
            case Cancel():
                raise _invalid_request_id_error()
            case Checkpoint():
                self._raise_unsupported(f"keeps no checkpoints: {STILL_HELD_MESSAGE}")
        return cast("outcomes.TableOutcome", await self._run_record_call(operation))

    async def _acquire(self, operation: Acquire) -> Granted:
        request = convert_acquire(operation)
        if request is None:
            self._raise_unsupported("has no on_unclean or require_clean")
        return await self._store.acquire(request)

    async def _force_release(self, operation: ForceRelease) -> outcomes.ForceReleased:
        """Force a release, and log it, because these stores have no history."""
        forced = await self._store.force_release(operation)
        log.warning(
            "%r %s of %s (tokens %s, floor %d): %r",
            operation.operator,
            "repeated the forced release" if forced.is_repeat else "forced the release",
            ", ".join(map(repr, (operation.key, *forced.other_keys))),
            ", ".join(map(str, forced.tokens)),
            forced.floor,
            operation.reason,
        )
        return forced

    async def _run_record_call(self, call: Operation | Request) -> object:
        if isinstance(call, tuple(_RECORD_CALLS)):
            return await self._store.run_record_call(call)
        self._raise_unsupported("has no history or explanations")

    async def _read_locks(self, body: bodies.ReadLocksBody) -> LockState | LockPage:
        read = operations.parse_read_locks_request(body, wire.LIST_LIMIT_MAX)
        if isinstance(read, operations.SingleLockQuery):
            return await self._store.read_lock(read.key, read.holders_after)
        found = await self._store.list_locks(read.prefix, read.after, read.limit + 1)
        page = found[: read.limit]
        return LockPage(page, page[-1].key if len(found) > read.limit else None)

    def _raise_unsupported(self, limitation: str) -> NoReturn:
        raise Unsuitable(f"{self._store.name} {limitation}. {FULL_STORES_HINT}.")


def decode_entry(entry: entries.Entry) -> Operation | None:
    """Return the operation of a request on a fast path. Return None if only the general path knows it, or can name its fault."""
    if (kind := _REQUEST_TYPES.get(type(entry))) is None:
        return None
    request = entries.ENTRY_TYPES[kind](*astuple(entry))
    try:
        return CALLS_BY_TYPE[kind].operation(request, raise_session_required, LIMITS)
    except Problem, UnicodeError:
        return None


def convert_acquire(operation: Acquire) -> StoreAcquireRequest | None:
    """Convert `operation` to an acquire request for a SQL or Redis store, or return None if it uses an unsupported option."""
    terms = operation.terms
    if terms is not DEFAULT_TERMS and terms != Terms(
        terms.mode, terms.limit, attempt=terms.attempt
    ):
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
        mode=terms.mode,
        limit=terms.limit,
    )


def build_outcome_body(
    call: WriteCallDefinition, outcome: outcomes.TableOutcome, *, is_attempt: bool = False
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
