"""A workload process that holds locks through the client library, as an application does, and records the outcomes.

* Sessions, renewals, retries, deadlines and releases are all the library's (`holdfast.AsyncClient`).
* The `recorder` records requests and responses. This module records what the application sees: the library's results, and the
  interval during which it believed that it held each lock.
* The clock and the transport are injected, so the same code runs in simulated and live runs.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import KW_ONLY, dataclass
from typing import TYPE_CHECKING, Any, cast

from holdfast.api.asynchronous import AsyncClient
from holdfast.errors import HoldfastError, LockLost, UnknownOutcome, Unreachable
from holdfast.locks.sessions.lease import safe_lease_deadline
from holdfast.locks.settings import Ports, Settings
from holdfast.stores.connection.failures import BUSY_CODES
from holdfast.stores.connection.transport import NoResponse, NotSent
from holdfast.table.operations import DEFAULT_TERMS, Terms
from holdfast.table.redis.redis_keys import SESSION_PREFIX
from holdfast.wire import MS_PER_SECOND
from holdfast_jepsen.history import Belief, History, Lease
from holdfast_jepsen.history.violations import Violation
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.units import MILLISECOND, SECOND
from holdfast_jepsen.workload import recorder
from holdfast_jepsen.workload.client_guarantees import GuaranteeChecker
from holdfast_jepsen.workload.recorded_transport import RecordedTransport
from holdfast_jepsen.workload.recorder import Recorder

if TYPE_CHECKING:
    from holdfast.locks.async_grant import AsyncGrant
    from holdfast.locks.grant import Grant
    from holdfast.runtime.clock import Clock
    from holdfast.stores.connection.transport import Transport
    from holdfast_jepsen.history import Operation
    from holdfast_jepsen.workload.ledger import LedgerServices
    from holdfast_jepsen.workload.parameters import WorkloadParameters


FINAL_CHECK_WAIT_SECONDS, FINAL_CHECK_PAUSE_SECONDS = 2.0, 0.05
"""The final check's wait for each key and its pause after an error, on the library's clock."""


@dataclass(frozen=True, slots=True)
class Hold:
    """A lock that `client` holds through the library, as a workload's critical section sees it."""

    client: Client
    grant: AsyncGrant
    guarantees: GuaranteeChecker

    @property
    def token(self) -> int:
        """Return the fencing token."""
        return self.grant.token

    async def complete(self, retain_ms: int) -> None:
        """End an exclusive hold with a done record."""
        self.client.end_belief(self.token)
        retain = self.client._seconds(retain_ms)
        await self.grant.complete(f"done by {self.token}", retain=retain, key=self.grant.keys)

    async def checkpoint(self) -> None:
        """Store the next checkpoint of the work under an exclusive hold."""
        number, stored = self.grant._hold.checkpoint_number + 1, self.client.history.checkpoints
        await self.grant.checkpoint(str(number))
        stored[self.token] = max(number, stored.get(self.token, 0))


@dataclass(eq=False, repr=False)
class Client:
    """The base class of a workload process, which uses the client library and records its operations in a history.

    `clock`, `transport` and `endpoints` are passed to the library. `now` returns the harness's reference time in nanoseconds, which
    clock faults do not affect and which is used only for recording. One second on `clock` is `mix.pace` seconds of reference time.
    """

    rate = 1.0
    """The speed of the process's clock relative to true time."""

    name: str
    _: KW_ONLY
    mix: WorkloadParameters
    rng: Rng
    history: History
    endpoints: tuple[str, ...]
    clock: Clock
    transport: Transport
    now: Callable[[], int]
    ref: Callable[[str], str]
    ledger_services: LedgerServices | None = None
    """The ledger and message queue shared by the workers, in a ledger workload."""
    before_sending: Callable[[], None] = lambda: None
    accepts_work: Callable[[], bool] = lambda: True
    """Returns whether the workload may begin another call. Once it may not, its tasks end without closing their clients."""

    def __post_init__(self) -> None:
        self._library_rng = Rng(self.rng.bits(), self.name)
        self.options_rng = Rng(self._library_rng.bits(), "odds")
        """A separate random stream for rarely used lock options."""
        self._context_count = 0
        self._finished_contexts: set[str] = set()
        """The contexts of the lock calls that have finished or were abandoned."""
        self._beliefs: list[tuple[Belief, Callable[[], float]]] = []
        """The current beliefs, each with a function that returns its deadline on `clock`."""
        self.recorder = Recorder(
            self.history,
            self.name,
            self.now,
            self.ref,
            MILLISECOND * self.mix.pace,
            self.before_sending,
        )
        self._recorded_transport = RecordedTransport(self.transport, self.recorder, is_shared=True)

    @property
    def completed_count(self) -> int:
        """Return the number of operations that got a definite response."""
        return self.recorder.completed_count

    @property
    def is_dead(self) -> bool:
        """Return whether the process has been killed."""
        return self.recorder.is_dead

    @property
    def true_time(self) -> int:
        """Return the harness's reference time in nanoseconds. It is only for the history, and must not affect the client."""
        return self.now()

    @property
    def timeout(self) -> float:
        """Return the `timeout` setting for each `AsyncClient` that this workload process creates, in seconds on its own clock."""
        return self.mix.attempts * self.mix.timeout_ns / SECOND / self.mix.pace

    async def call_external_service[T](self, decide: Callable[[], T]) -> T:
        """Call a service outside the cluster: run its handler `decide` when the request arrives there, and return the result."""
        raise NotImplementedError

    async def send_redis_commands(
        self, endpoint: str, requests: list[list[bytes]], *, seconds: float
    ) -> list[Any]:
        """Send commands on one connection to a node's Redis-compatible server, and return the replies.

        Raises:
            NotSent: The commands did not reach the node.
            NoResponse: The outcome is unknown.
        """
        raise NotImplementedError

    def redis_session_ref(self, value: str) -> str:
        """Return the hashed session id by which the history identifies the Redis client that locked a key with `value`."""
        return self.ref(SESSION_PREFIX + value)

    def connect(self, ttl_ms: int) -> AsyncClient:
        """Return a new library client whose sessions have a TTL of `ttl_ms`."""
        library = AsyncClient(
            Settings(
                endpoints=self.endpoints,
                ttl=self._seconds(ttl_ms),
                owner=self.name,
                timeout=self.timeout,
            ),
            Ports(
                clock=self.clock,
                draw=self._library_rng.random,
                new_session_id=self.new_session_id,
                transport=self._transport_for_library(),
            ),
        )
        if self.recorder.checker is not None:
            self.recorder.checker.add_library(library)
        return library

    def _transport_for_library(self) -> Transport:
        """Return a recording transport for a new `AsyncClient`. By default, all of them wrap one shared underlying transport."""
        return self._recorded_transport

    def new_session_id(self) -> str:
        """Return a new random session id, which begins with the name of the process."""
        return f"{self.name}-{self._library_rng.bits():016x}"

    def _seconds(self, ms: float) -> float:
        """Convert a workload duration in milliseconds to seconds on the library's clock, which is `mix.pace` times slower."""
        return ms / MS_PER_SECOND / self.mix.pace

    # Locks.

    async def hold(
        self,
        library: AsyncClient,
        keys: tuple[str, ...],
        body: Callable[[Hold], Awaitable[None]],
        *,
        wait_ms: int,
        terms: Terms = DEFAULT_TERMS,
        max_hold_ms: int | None = None,
        progress_ms: int | None = None,
    ) -> bool:
        """Run `body` inside `library.lock(keys)`, check the library's guarantees, and return whether the lock was acquired.

        Holdfast errors are not raised, because the history records them.
        """
        note = self._new_context()
        bounds = {"max_hold": max_hold_ms, "progress_within": progress_ms}
        limits: dict[str, Any] = {
            name: self._seconds(ms) for name, ms in bounds.items() if ms is not None
        }
        guarantees = GuaranteeChecker(self.clock, self.report, self._ran_since, **limits)
        lock = library.lock(
            keys[0] if len(keys) == 1 else keys,
            context=note,
            wait=self._seconds(wait_ms),
            on_at_risk=guarantees.record_warning,
            mode=cast("Any", terms.mode),  # The type of the grant does not matter here.
            limit=terms.limit,
            **limits,
            **self._unclean_end_options(terms),
        )
        is_begun, token = False, 0
        try:
            with self._checking_outcome(note):
                async with lock as grant:
                    is_begun, token = True, grant.token
                    guarantees.record_grant()
                    self._begin_grant_belief(grant, note)
                    self._check_previous_checkpoint(grant)
                    try:
                        await body(Hold(self, cast("AsyncGrant", grant), guarantees))
                    finally:
                        self.end_belief(grant.token)
            if self.recorder.checker is not None and not self.recorder.is_dead:
                self.recorder.checker.check_normal_exit(token)
        except Unreachable:
            if not is_begun:
                self._mark_refused(note)
        except LockLost as loss:
            guarantees.check_loss(cast("Grant", grant), loss)
        except HoldfastError:
            pass  # The history already records the rejection or unknown outcome.
        finally:
            self._finished_contexts.add(note)
            self.recorder.operations_by_context.pop(note, None)
        _assert_hold_forgotten(library, token)
        return is_begun

    async def work(self, _hold: Hold | None = None) -> None:
        """Spend a random time on work. This is also the simplest `body` of a lock."""
        await asyncio.sleep(self.rng.between(*self.mix.work_ms) / MS_PER_SECOND)

    async def acquire_every_key(self, missing: list[str], ttl_ms: int) -> None:
        """Acquire and release each key in `missing`, to show that no lock is stuck at the end of a test.

        Each key is retried until both requests succeed, and is then removed from `missing`.
        """
        library = self.connect(ttl_ms)
        while missing:
            key = missing[0]
            try:
                if await library.acquire_lock(key, FINAL_CHECK_WAIT_SECONDS) and (
                    await library.release_lock(key)
                ):
                    missing.remove(key)
            except HoldfastError:
                await self.clock.sleep_until(self.clock.now() + FINAL_CHECK_PAUSE_SECONDS)
        await library.aclose()

    @contextlib.contextmanager
    def lock_context(self, *, is_one_call: bool = True) -> Iterator[str]:
        """Yield a unique label to pass as the `context` of one lock call, and mark the call as finished when the block exits.

        A lock with that label that stays held after the block counts as leaked. Without `is_one_call`, the block makes any
        number of calls and handles their errors, so its own outcome is not compared with their requests.
        """
        note = self._new_context()
        try:
            with self._checking_outcome(note) if is_one_call else contextlib.nullcontext():
                yield note
        finally:
            self._finished_contexts.add(note)
            self.recorder.operations_by_context.pop(note, None)

    @contextlib.contextmanager
    def _checking_outcome(self, context: str) -> Iterator[None]:
        error = None
        if self.recorder.checker is not None:
            self.recorder.checker.begin_lock_call(context)
        try:
            yield
        except BaseException as raised:
            error = raised
            raise
        finally:
            if self.recorder.checker is not None and not self.recorder.is_dead:
                self.recorder.checker.end_lock_call(context, error)

    def is_context_finished(self, context: str | None) -> bool:
        """Return whether the lock call that was labelled with `context` has finished or was abandoned."""
        return context is not None and context.partition(" ")[0] in self._finished_contexts

    def _new_context(self) -> str:
        self._context_count += 1
        return str(self._context_count)

    def _ran_since(self, instant: float) -> bool:
        """Return whether the client process is known to have run without a stall since `instant` on its own clock.

        This default returns False, because only a simulated process can know.
        """
        del instant
        return False

    def _unclean_end_options(self, terms: Terms) -> dict[str, Any]:
        """Return the non-default `lock` arguments that say what happens if a holder loses the lock without releasing it.

        Defaults are left out, because backends other than a Holdfast cluster lack these options.
        """
        options: dict[str, Any] = {"require_clean": True} if terms.require_clean else {}
        if terms.on_unclean != "grant":
            options["on_unclean"] = terms.on_unclean
        if terms.on_unclean == "delay":
            options["delay"] = self._seconds(terms.delay_ms)
        return options

    def _check_previous_checkpoint(self, grant: Grant) -> None:
        """Check that a new lock holder receives the previous holder's checkpoint (saved progress) only if that work is unfinished.

        The checkpoint must be passed on if the previous holder failed or lost the lock, and must not be if it finished normally.
        The normal release of a shared lock says nothing about the work, so it keeps the checkpoint.
        """
        last, found = grant.previous, grant.previous_checkpoint
        if last is None or len(grant.keys) > 1:
            return
        stored = self.history.checkpoints.get(last.token, 0)
        is_clean = last.ended in ("released", "completed") and not last.failed
        may_be_reader = self.mix.shared or self.mix.limit
        is_own = found is not None and found.token == last.token and int(found.value) >= stored
        # An unused grant keeps the checkpoint, and counts as the last hold once the history has dropped the real one.
        is_stale = found is not None and (
            found.token == last.token or found.token > grant.previous_horizon
        )
        if (is_clean and is_stale and not may_be_reader) or (
            not is_clean and stored and not is_own
        ):
            self.report(
                f"token {grant.token} was granted with {found}; {last} had stored checkpoint {stored}"
            )

    def _mark_refused(self, note: str) -> None:
        """Mark the pending operations of the lock call labelled `note` as refused, because none of them took effect."""
        for operation in self.recorder.operations_by_context.get(note, ()):
            if operation.result == "pending":
                operation.result, operation.returned = "refused", self.now()

    def _begin_grant_belief(self, grant: Grant, note: str) -> None:
        [granted] = (
            each for each in self.recorder.operations_by_context[note] if each.token == grant.token
        )

        def ends_at() -> float:
            bound = grant._hold.time_limit
            return min(grant._hold.lease.deadline, math.inf if bound is None else bound.ends_at())

        self._begin_belief(granted, ends_at)

    def _begin_belief(self, granted: Operation, ends_at: Callable[[], float]) -> None:
        begun, ended = self.now(), self._true_time_of(ends_at())
        if ended > begun:
            for key in granted.keys:
                belief = Belief(
                    granted.session, key, granted.token, begun, ended, not granted.shared
                )
                self._beliefs.append((belief, ends_at))
                self.history.beliefs.append(belief)

    def end_belief(self, token: int) -> None:
        """Record that the client no longer assumes that it holds the lock with `token`, which is lost or about to be released."""
        self.update_beliefs()
        for belief, _ in self._beliefs:
            if belief.token == token:
                belief.ended = min(belief.ended, self.now())
        self._beliefs = [each for each in self._beliefs if each[0].token != token]

    def update_beliefs(self) -> None:
        """Update the recorded time until which the client assumes that it holds each lock, because renewals extend the leases."""
        now = self.now()
        for belief, ends_at in self._beliefs:
            belief.ended = self._true_time_of(ends_at())
        self._beliefs = [each for each in self._beliefs if each[0].ended > now]

    def record_death(self) -> None:
        """Record that the client process has died: it no longer assumes that it holds any lock, and sends no further requests."""
        self.recorder.is_dead = True
        for token in {belief.token for belief, _ in self._beliefs}:
            self.end_belief(token)

    def _true_time_of(self, instant: float) -> int:
        """Return the harness's reference time, in nanoseconds, at which the client's clock will show `instant`.

        The clock is assumed to keep its current rate.
        """
        left = (instant - self.clock.now()) * self.mix.pace
        return self.now() + int(left * SECOND / self.rate)

    # For workloads that send their own requests instead of using the library.

    def begin_belief(self, token: int, ends_at: Callable[[], float]) -> None:
        """Record that the process relies on the grant with `token` until `ends_at()` on its clock, or until `end_belief`."""
        self._begin_belief(self._find_grant(token), ends_at)

    def record_implicit_lease(self, token: int) -> None:
        """Record the lease that the grant with `token` has begun, no earlier than its request was first sent."""
        granted = self._find_grant(token)
        self.history.leases.append(Lease(granted.session, granted.called, granted.ttl_ns))

    def report(self, violation: str) -> None:
        """Record a violation that the process has noticed itself."""
        self.history.client_violations.append(Violation(violation, self.now()))

    def _find_grant(self, token: int) -> Operation:
        newest_first = reversed(self.history.operations)
        return next(it for it in newest_first if it.kind == "acquire" and it.token == token)

    # Raw requests that the library never sends: an implicit session, without a request id.

    async def acquire_with_implicit_session(
        self,
        library: AsyncClient,
        key: str,
        ttl_ms: int,
        wait_ms: int,
        terms: Terms = DEFAULT_TERMS,
    ) -> Callable[[], Awaitable[None]] | None:
        """Acquire a lock with one raw request, as a curl command would. If it is granted, return the function that releases it.

        The request creates its own session, which is never renewed. It has no request id, so it cannot be retried.
        """
        pace, session, note = self.mix.pace, self.new_session_id(), self._new_context()
        request = recorder.ACQUIRE(
            key=key,
            session=session,
            ttl_ms=ttl_ms // pace,
            wait_ms=wait_ms // pace,
            mode=terms.mode,
            limit=terms.limit,
            owner=self.name,
            context=note,
        )
        seconds = self.mix.timeout_ns / SECOND / pace + self._seconds(wait_ms)
        endpoint = self.rng.choice(self.endpoints)
        try:
            answer = await self._recorded_transport.send_once(endpoint, request, seconds=seconds)
        except NotSent:
            self._mark_refused(note)
            return None
        except NoResponse:
            return None
        if answer.code is not None:
            if answer.body.get("code") in BUSY_CODES:
                self._mark_refused(note)
            return None
        [granted] = self.recorder.operations_by_context.pop(note)
        # The lease began at the grant, and not before the request was sent.
        self.history.leases.append(Lease(granted.session, granted.called, granted.ttl_ns))
        ends_at = safe_lease_deadline(answer.sent_at, ttl_ms // pace / MS_PER_SECOND)
        self._begin_belief(granted, lambda: ends_at)

        async def release() -> None:
            self.end_belief(granted.token)
            give_up_at = self.clock.now() + library._settings.timeout
            with contextlib.suppress(Unreachable, UnknownOutcome):
                await library._requester.send_and_retry(
                    recorder.RELEASE(granted.token, session), give_up_at=give_up_at
                )

        return release


def _assert_hold_forgotten(library: AsyncClient, token: int) -> None:
    """Assert that the client library no longer tracks the ended lock `token`, which it would otherwise renew or report as lost."""
    core = library._core
    active = [hold.token for each in core.sessions._open for hold in each.active_holds()]
    if token in active or any(hold.token == token for hold in core.holds._holds):
        raise AssertionError(f"the library still tracks token {token} after its hold has ended")
