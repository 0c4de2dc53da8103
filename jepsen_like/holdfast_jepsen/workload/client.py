"""One process of a workload: it holds locks through the client library, as an application does, and what came of it is recorded.

Rules:
* Sessions, renewals, repeats, deadlines and givings-back are the library's (`holdfast.AsyncClient`), none of them ours.
* The history is written by a transport around the library's (`recorder`); here only what the library's user sees: what it was told,
  and from when to when it trusted in a hold.
* Time and network come in. It does not know whether they are simulated.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, cast

from holdfast.client import AsyncClient, Ports, Settings
from holdfast.connection.failures import BUSY_CODES
from holdfast.connection.transport import NoResponse, NotSent
from holdfast.errors import HoldfastError, LockLost, UnknownOutcome, Unreachable
from holdfast.sessions.lease import safe_lease_deadline
from holdfast.table import DEFAULT_TERMS, Terms
from holdfast.wire import MS_PER_SECOND
from holdfast_jepsen.history import Belief, History, Lease
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.units import MILLISECOND, SECOND
from holdfast_jepsen.workload import recorder
from holdfast_jepsen.workload.client_guarantees import Promises, enter_again
from holdfast_jepsen.workload.recorded_transport import record_transport
from holdfast_jepsen.workload.recorder import Recorder

if TYPE_CHECKING:
    from holdfast.async_grant import AsyncGrant
    from holdfast.connection.transport import Transport
    from holdfast.grant import Grant
    from holdfast.runtime.clock import Clock
    from holdfast_jepsen.history import Operation
    from holdfast_jepsen.workload.ledger import Shop
    from holdfast_jepsen.workload.parameters import Mix


EVERY_KEY_WAIT_SECONDS, EVERY_KEY_PAUSE_SECONDS = 2.0, 0.05
"""Of the library's clock: in a queue, and after what brought no answer."""


@dataclass(frozen=True, slots=True)
class Hold:
    """A lock that a process has. `trusts`: whether it is good as far as the process knows. `complete`: the work is done (for so
    many milliseconds), which ends it. `release`: to be called where leaving the body does not give it back."""

    token: int
    trusts: Callable[[], bool]
    complete: Callable[[int], Awaitable[None]] | None = None
    release: Callable[[], Awaitable[None]] | None = None
    checkpoint: Callable[[], Awaitable[None]] | None = None
    """Store how far the work has come."""
    progress: Callable[[], None] = lambda: None
    """Report that the work goes on."""
    enter_again: Callable[[], Awaitable[None]] | None = None
    """As a function does that is called by one which has the lock."""


class Client:
    """See the module. `clock`, `transport` and `endpoints` are given to the library; a second of `clock` is `mix.pace` seconds of
    the history. `now`: true time in nanoseconds, for the record only."""

    rate = 1.0
    """How fast its clock runs."""

    def __init__(
        self,
        name: str,
        *,
        mix: Mix,
        rng: Rng,
        history: History,
        endpoints: tuple[str, ...],
        clock: Clock,
        transport: Transport,
        now: Callable[[], int],
        ref: Callable[[str], str],
        shop: Shop | None = None,
        before_sending: Callable[[], None] = lambda: None,
    ) -> None:
        self.name = name
        self.mix = mix
        self.rng = rng
        self.shop = shop
        """What the workers of a ledger share."""
        self._library_rng = Rng(rng.bits(), name)
        self.odds = Rng(self._library_rng.bits(), "odds")
        """For what few do with a lock."""
        self._history = history
        self.endpoints = endpoints
        self._clock = clock
        self._shared_transport = transport
        self._now = now
        self._ref = ref
        self._notes = 0
        self._left: set[str] = set()
        """Notes of the locks that it is done with, or has given up."""
        self._trusted: list[tuple[Belief, Callable[[], float]]] = []
        """And when, on `clock`, each of them ends."""
        self._recorder = Recorder(
            transport,
            history,
            name,
            now=now,
            ref=ref,
            millisecond_ns=MILLISECOND * mix.pace,
            before_sending=before_sending,
        )

    @property
    def done(self) -> int:
        """Operations that were answered definitely."""
        return self._recorder.done

    @property
    def true_time(self) -> int:
        """For the record; nothing that is done depends on it."""
        return self._now()

    async def ask_elsewhere(self, decide: Callable[[], Any]) -> Any:
        """What something beside the cluster decides, once the request is there; in the meantime anything may happen."""
        raise NotImplementedError

    async def ask_redis_port(
        self, endpoint: str, requests: list[list[bytes]], *, seconds: float
    ) -> list[Any]:
        """Send requests on one connection to a node's Redis port and return the replies. Raises `NotSent` and `NoResponse`."""
        raise NotImplementedError

    def session_behind(self, value: str) -> str:
        """What others see of the session of a lock that was taken through the port for Redis with this value."""
        raise NotImplementedError

    def connect(self, ttl_ms: int) -> AsyncClient:
        """The library, with sessions of this length."""
        mix = self.mix
        return AsyncClient(
            Settings(
                endpoints=self.endpoints,
                ttl=self._seconds(ttl_ms),
                owner=self.name,
                timeout=mix.attempts * mix.timeout_ns / SECOND / mix.pace,
            ),
            Ports(
                clock=self._clock,
                draw=self._library_rng.random,
                new_session_id=self._new_session_id,
                transport=self._transport_for_library(),
            ),
        )

    def _transport_for_library(self) -> Transport:
        """Return the transport of a new library client. By default all share that of the process."""
        return record_transport(self._shared_transport, self._recorder, is_shared=True)

    def _new_session_id(self) -> str:
        return f"{self.name}-{self._library_rng.bits():016x}"

    def _seconds(self, ms: float) -> float:
        """Of the library's clock."""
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
        """Whether `body` was begun: `async with library.lock(...)`, with whatever may come of it."""
        note = self._new_note()
        bounds = {"max_hold": max_hold_ms, "progress_within": progress_ms}
        limits = {name: self._seconds(ms) for name, ms in bounds.items() if ms is not None}
        promises = Promises(
            self._clock, self._history.wrong, self._ran_since, **cast("Any", limits)
        )
        lock = library.lock(
            keys[0] if len(keys) == 1 else keys,
            context=note,
            wait=self._seconds(wait_ms),
            on_at_risk=promises.warn,
            mode=cast("Any", terms.mode),  # which kind of grant comes of it is of no matter here
            limit=terms.limit,
            **cast("Any", limits),
            **self._endings(terms),
        )
        is_begun, token = False, 0
        try:
            async with lock as grant:
                is_begun, token = True, grant.token
                promises.begin()
                self._trust_grant(grant, note)
                self._look_at_checkpoint(grant)
                try:
                    await body(self._of_grant(library, grant, promises))
                finally:
                    self.trust_no_more(grant.token)
        except Unreachable:
            if not is_begun:
                self._told_refused(note)
        except LockLost as loss:
            promises.lost(cast("Grant", grant), loss)
        except HoldfastError:
            pass  # refused, or unknown: it is in the history
        finally:
            self._left.add(note)
            self._recorder.asked.pop(note, None)
        _is_in_no_book(library, token)
        return is_begun

    async def get_every_key(self, missing: list[str], ttl_ms: int) -> None:
        """Acquire each of them and give it back, until that was acknowledged of all; what was is taken from the list."""
        library = self.connect(ttl_ms)
        while missing:
            key = missing[0]
            try:
                if await library.acquire_lock(key, EVERY_KEY_WAIT_SECONDS) and (
                    await library.release_lock(key)
                ):
                    missing.remove(key)
            except HoldfastError:
                await self._clock.sleep_until(self._clock.now() + EVERY_KEY_PAUSE_SECONDS)
        await library.aclose()

    def observe_requests(self, observer: Callable[[type, str], None]) -> None:
        """Call `observer(path, phase)` at each request and response of the library."""
        self._recorder.observer = observer

    @contextlib.contextmanager
    def lock_context(self) -> Iterator[str]:
        """Yield a `context` for one lock. A hold with that context that outlives the block counts as leaked."""
        note = self._new_note()
        try:
            yield note
        finally:
            self._left.add(note)
            self._recorder.asked.pop(note, None)

    def has_left(self, context: str | None) -> bool:
        """Whether the lock that was asked for with this note is of no use to it any more."""
        return context is not None and context.partition(" ")[0] in self._left

    def _new_note(self) -> str:
        self._notes += 1
        return str(self._notes)

    def _ran_since(self, instant: float) -> bool:
        """Whether this process has run since then, by its clock. A real one does not know."""
        del instant
        return False

    def _of_grant(self, library: AsyncClient, grant: Grant, promises: Promises) -> Hold:
        async def complete(retain_ms: int) -> None:
            self.trust_no_more(grant.token)
            exclusive = cast("AsyncGrant", grant)
            await exclusive.complete(f"done by {grant.token}", retain=self._seconds(retain_ms))

        async def checkpoint() -> None:
            exclusive, notes = cast("AsyncGrant", grant), self._history.checkpoints
            number = grant._hold.checkpoint_number + 1
            await exclusive.checkpoint(str(number))
            notes[grant.token] = max(number, notes.get(grant.token, 0))

        return Hold(
            grant.token,
            lambda: grant.remaining() > 0.0,
            complete,
            checkpoint=checkpoint,
            progress=lambda: promises.progress(grant),
            enter_again=lambda: enter_again(library, grant, self._clock, promises.wrong),
        )

    def _endings(self, terms: Terms) -> dict[str, Any]:
        """What becomes of the keys if the hold does not end cleanly. A store that is no cluster does not know such options."""
        told: dict[str, Any] = {"require_clean": True} if terms.require_clean else {}
        if terms.on_unclean != "grant":
            told["on_unclean"] = terms.on_unclean
        if terms.on_unclean == "delay":
            told["delay"] = self._seconds(terms.delay_ms)
        return told

    def _look_at_checkpoint(self, grant: Grant) -> None:
        """It is that of the hold before if that failed or ended uncleanly, and none if it ended cleanly. The clean end of a
        reader says nothing of the work: the checkpoint stays."""
        last, found = grant.previous, grant.previous_checkpoint
        if last is None or len(grant.keys) > 1:
            return
        stored = self._history.checkpoints.get(last.token, 0)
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
            self._history.wrong.append(
                f"token {grant.token} was granted with {found}; {last} had stored checkpoint {stored}"
            )

    def _told_refused(self, note: str) -> None:
        """The library has said that nothing of this took effect."""
        for operation in self._recorder.asked.get(note, ()):
            if operation.result == "pending":
                operation.result, operation.returned = "refused", self._now()

    def _trust_grant(self, grant: Grant, note: str) -> None:
        [granted] = (each for each in self._recorder.asked[note] if each.token == grant.token)

        def ends_at() -> float:
            bound = grant._hold.time_limit
            return min(grant._hold.lease.deadline, math.inf if bound is None else bound.ends_at())

        self._trust(granted, ends_at)

    def _trust(self, granted: Operation, ends_at: Callable[[], float]) -> None:
        begun, ended = self._now(), self._true_time_of(ends_at())
        if ended > begun:
            for key in granted.keys:
                belief = Belief(
                    granted.session, key, granted.token, begun, ended, not granted.shared
                )
                self._trusted.append((belief, ends_at))
                self._history.beliefs.append(belief)

    def trust_no_more(self, token: int) -> None:
        """What it holds under this token is about to be given back, or was lost."""
        self.look_at_beliefs()
        for belief, _ in self._trusted:
            if belief.token == token:
                belief.ended = min(belief.ended, self._now())
        self._trusted = [each for each in self._trusted if each[0].token != token]

    def look_at_beliefs(self) -> None:
        """Until when each lasts, as far as is known now: what is renewed lasts longer."""
        now = self._now()
        for belief, ends_at in self._trusted:
            belief.ended = self._true_time_of(ends_at())
        self._trusted = [each for each in self._trusted if each[0].ended > now]

    def is_gone(self) -> None:
        """It believes in nothing and asks for nothing any more."""
        self._recorder.is_over = True
        for token in {belief.token for belief, _ in self._trusted}:
            self.trust_no_more(token)

    def _true_time_of(self, instant: float) -> int:
        """When `clock` will show `instant`, as it runs now."""
        left = (instant - self._clock.now()) * self.mix.pace
        return self._now() + int(left * SECOND / self.rate)

    # What the library does not do: a lock with a lease of its own, that nobody can ask for again.

    async def hold_unnamed(
        self,
        library: AsyncClient,
        key: str,
        body: Callable[[Hold], Awaitable[None]],
        *,
        ttl_ms: int,
        wait_ms: int,
        terms: Terms = DEFAULT_TERMS,
    ) -> None:
        """As a script with curl would: one request. `body` releases it, or does not."""
        pace = self.mix.pace
        asked: dict[str, Any] = {
            "key": key,
            "session": self._new_session_id(),
            "ttl_ms": ttl_ms // pace,
            "wait_ms": wait_ms // pace,
            "mode": terms.mode,
            "owner": self.name,
        }
        if terms.limit is not None:
            asked["limit"] = terms.limit
        note = asked["context"] = self._new_note()
        seconds = self.mix.timeout_ns / SECOND / pace + self._seconds(wait_ms)
        try:
            answer = await self._recorder.send_once(
                self.rng.choice(self.endpoints),
                recorder.ACQUIRE(**asked),
                seconds=seconds,
            )
        except NotSent:
            return self._told_refused(note)
        except NoResponse:
            return None
        if answer.code is not None:
            return self._told_refused(note) if answer.body.get("code") in BUSY_CODES else None
        [granted] = self._recorder.asked.pop(note)
        # The lease began at the grant, and not before the request was sent.
        self._history.leases.append(Lease(granted.session, granted.called, granted.ttl_ns))
        ends_at = safe_lease_deadline(answer.sent_at, asked["ttl_ms"] / MS_PER_SECOND)
        self._trust(granted, lambda: ends_at)

        async def release() -> None:
            self.trust_no_more(granted.token)
            about = {"session": asked["session"], "token": granted.token}
            give_up_at = self._clock.now() + library._settings.timeout
            with contextlib.suppress(Unreachable, UnknownOutcome):
                await library._requester.send_and_retry(
                    recorder.RELEASE(**about), give_up_at=give_up_at
                )

        await body(Hold(granted.token, lambda: self._clock.now() < ends_at, release=release))


def _is_in_no_book(library: AsyncClient, token: int) -> None:
    """The library has no trace of a lock that is over: it would be renewed, warned of and lost once more."""
    core = library._core
    active = [hold.token for each in core.sessions._open for hold in each.active_holds()]
    if token in active or any(hold.token == token for hold in core.holds._holds):
        raise AssertionError(f"the library still has token {token} in its books, which is over")
