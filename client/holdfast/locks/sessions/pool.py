"""The sessions of one client on one event loop: one shared session, and a dedicated one for each lock that needs its own lease.

* The first acquire opens the shared session. Concurrent acquires await the same opening, even if the first is cancelled.
* When an event loop ends, the sessions and their open requests resume on the next one.
* A held lock keeps its client alive, because its holder may still work. Sessions do not: a garbage-collected client closes them.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from contextvars import Context
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from holdfast.errors import ClientClosed
from holdfast.locks.sessions import cleanup
from holdfast.locks.sessions.claims import wake_waiter
from holdfast.locks.sessions.endpoint_check import EndpointCheck, OpenedSession
from holdfast.locks.sessions.holds import describe_grants, describe_holder
from holdfast.locks.sessions.lease import Lease
from holdfast.locks.sessions.session import Session
from holdfast.protocol.bodies import OpenSessionBody
from holdfast.protocol.decoding import ReceivedLease, decode_response
from holdfast.runtime.background import BackgroundTasks, find_running_task, start_task
from holdfast.runtime.exits import terminated
from holdfast.runtime.logs import log
from holdfast.stores.connection.error_responses import error_from_response
from holdfast.stores.connection.retry import find_end_of_step
from holdfast.stores.connection.transport import ClusterTransport
from holdfast.wire import MS_PER_SECOND

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine

    from holdfast.locks.sessions.hold import ClientHold
    from holdfast.locks.sessions.holds import HoldRegistry
    from holdfast.locks.sessions.known_cluster import KnownCluster
    from holdfast.locks.settings import Ports, Settings
    from holdfast.stores.connection.requester import FinalResponse, Requester


CLOSE_SECONDS: Final = 3.0
"""The timeout for closing a session. A session that is not closed expires after its TTL."""

TRANSIT_MS: Final = 1_000
"""The time allowed for a request that opens a session to reach the lock table."""


class SessionPool:
    """Opens, shares and closes the sessions of one client, on one event loop."""

    def __init__(
        self, requester: Requester, holds: HoldRegistry, settings: Settings, ports: Ports
    ) -> None:
        self._requester = requester
        self._holds = holds
        self._settings = settings
        self._new_session_id = ports.new_session_id
        self._background = BackgroundTasks()
        self._shared: Session | None = None
        self._opening: asyncio.Task[Session] | None = None
        self._callers_by_opening: dict[asyncio.Task[Session], int] = {}
        """The unfinished openings, each with the number of calls that wait for it."""
        self._open: dict[Session, None] = {}
        self.is_closed: bool = False
        self.waiters: Final[dict[asyncio.Future[None], None]] = {}
        """The calls that wait in the client for the release of a lost lock, to be woken when it closes."""
        self.has_failed: bool = False
        """Whether an exception is closing the client."""
        self.closing_thread: threading.Thread | None = None
        """The thread that closes a blocking client. The other threads keep running."""
        self.closing_caller: object = None
        """The task or thread that has called `close` of a blocking client."""
        self.last_opening_failure: str = ""
        """Why the latest try to open a session has failed, for a call that cannot wait for the opening to end."""
        self.has_private_loop: bool = False
        """Whether no code of the application runs on the event loop, as in a blocking client or the command."""
        self.on_all_closed: Callable[[], Awaitable[None]] | None = None
        """A callback that closes the connections after all sessions have closed."""
        self._ending: asyncio.Task[None] | None = None

    def __len__(self) -> int:
        """Return the number of open sessions."""
        return len(self._open)

    @property
    def is_idle(self) -> bool:
        """Whether no session has a hold or an open request. Safe from any thread."""
        return all(each.is_idle for each in list(self._open))

    @property
    def has_closed(self) -> bool:
        """Whether the closing of the sessions and connections has finished. Safe from any thread."""
        return (ending := self._ending) is not None and ending.done() and not ending.cancelled()

    def warn_about_held_locks(self) -> None:
        """Name the locks of `acquire_lock` that these sessions still hold, because their event loop has ended."""
        held = [each for each in self._holds.manual_grants() if each.session in self._open]
        if held:
            log.warning(
                "the event loop has ended, and %s %s still held: not renewed until a new loop uses the client, and lost in "
                "%.1f s; where each call has an event loop of its own, take holdfast.connect_sync, which renews on a thread",
                describe_grants(held),
                "is" if len(held) == 1 else "are",
                min(grant.remaining() for grant in held),
            )

    def shared_session_if_usable(self, now: float) -> Session | None:
        """Return the shared session if it is usable without waiting, or None."""
        shared = self._shared
        is_ready = shared is not None and shared.is_open and now < shared.lease.deadline
        return shared if is_ready else None

    async def get_or_open_session(self, ttl: float | None) -> Session:
        """Return the shared session, opening it if necessary, or open a dedicated one if `ttl` is given."""
        if ttl is not None:
            opening = self._background.spawn(self._open_session(ttl), "open", awaited=True)
            try:
                return await self._await_opening(opening)
            except asyncio.CancelledError:
                # No other caller waits for this one, so its outcome is not needed.
                opening.add_done_callback(_retire_opened_session)
                raise
        shared = self._shared
        if shared is not None and shared.is_usable:
            return shared
        if self._opening is None:
            self._opening = self._background.spawn(self._open_shared(), "open", awaited=True)
        return await self._await_opening(self._opening)

    async def _await_opening(self, opening: asyncio.Task[Session]) -> Session:
        callers = self._callers_by_opening
        if opening not in callers:
            callers[opening] = 0
            opening.add_done_callback(callers.pop, context=Context())
        callers[opening] += 1
        try:
            await asyncio.wait({opening})
        finally:
            if opening in callers:
                callers[opening] -= 1
        if opening.cancelled():
            raise ClientClosed("the client was closed")
        return opening.result()

    def cancel_unawaited_openings(self) -> None:
        """End the openings for which no call waits any longer, because on a silent store they would delay the client's closing."""
        for opening, callers in self._callers_by_opening.items():
            if callers == 0 and opening.cancel() and opening is self._opening:
                self._opening = None

    async def _open_shared(self) -> Session:
        try:
            self._shared = await self._open_session(self._settings.ttl)
            self._retire_if_copy_is_idle()
            return self._shared
        finally:
            if self._opening is find_running_task():
                self._opening = None

    def _retire_if_copy_is_idle(self) -> None:
        """Let an unpickled client give up its session when that is idle, so that many finished copies cause no renewals."""
        if self._settings.is_copy and self._shared is not None:
            self._shared.retire_when_idle()

    async def _open_session(self, ttl: float) -> Session:
        """Open a session within the client's `timeout`, however many requests that takes."""
        give_up_at = self._requester.clock.now() + self._settings.timeout
        if (known := self._settings.known_cluster) is None:
            return (await self._request_session(ttl, give_up_at))[0]
        return await self._open_at_cluster(ttl, give_up_at, known)

    async def _open_at_cluster(
        self, ttl: float, give_up_at: float, known: KnownCluster, transit_ms: int = TRANSIT_MS
    ) -> Session:
        """Open a session, naming the cluster used so far. The time since it was last heard, plus `transit_ms`, is sent too."""
        silence_ms, named = known.measure_silence_ms(), known.id  # the id last, as threads race
        silence_ms = None if silence_ms is None else silence_ms + transit_ms
        session, final = await self._request_session(ttl, give_up_at, named, silence_ms)
        told = decode_response(final.response.body, ReceivedLease).cluster_id
        is_late = silence_ms is not None and silence_ms < (known.measure_silence_ms() or 0)
        opened = OpenedSession(session.id, final.response.endpoint, told, final.may_have_acted)
        check = self._build_endpoint_check(known)
        try:
            if check is not None:
                # The other half of the time is left for the acquire.
                now = self._requester.clock.now()
                halfway = find_end_of_step((now + give_up_at) / 2, now, self._settings.timeout)
                await check.require_one_cluster(opened, known.id, give_up_at=halfway)
        except BaseException:
            session.stop_accepting_acquires()
            raise
        known.learn(named, told, final.response.sent_at)
        session.on_cluster_id = partial(self._follow_renewal, known, named, session, opened)
        if is_late and told is None:
            # The request has understated the silence, so a replacement may have taken this client for a stray.
            session.stop_accepting_acquires()
            return await self._open_at_cluster(ttl, give_up_at, known, 2 * transit_ms)
        if named is None and known.id is not None and (final.may_have_acted or told != known.id):
            # The endpoints may lead to two clusters, and a hedge may have opened this session at both.
            session.stop_accepting_acquires()
            return await self._open_at_cluster(ttl, give_up_at, known)
        if named is not None and told is None:
            known.report_replacement(final.response.endpoint)
        return session

    def _build_endpoint_check(self, known: KnownCluster) -> EndpointCheck | None:
        """Return the check of the endpoints on this event loop's transport, or None if they cannot lead to two clusters."""
        endpoints, transport = self._settings.endpoints, self._requester.transport
        if len(endpoints) == 1 or not isinstance(transport, ClusterTransport):
            return None
        return EndpointCheck(endpoints, known.endpoints, transport, self._requester.clock)

    def _follow_renewal(
        self,
        known: KnownCluster,
        named: str | None,
        session: Session,
        opened: OpenedSession,
        told: str | None,
        sent_at: float,
    ) -> None:
        """Learn the cluster id that a renewal has `told`, and ask the endpoints again that have not answered so far."""

        async def recheck(check: EndpointCheck) -> None:
            if not await check.recheck(opened):
                session.stop_accepting_acquires()

        known.learn(named, told, sent_at)
        check = self._build_endpoint_check(known)
        if check is not None and session.is_open and check.is_recheck_due():
            session.background.spawn(recheck(check), "check the endpoints")

    async def _send(self, request: OpenSessionBody, give_up_at: float) -> FinalResponse:
        now = self._requester.clock.now()
        give_up_at = find_end_of_step(give_up_at, now, self._settings.timeout)
        final = await self._requester.send_and_retry(
            request, give_up_at=give_up_at, on_failure=self._record_opening_failure
        )
        self.last_opening_failure = ""
        return final

    def _record_opening_failure(self, message: str) -> None:
        self.last_opening_failure = message

    async def _request_session(
        self,
        ttl: float,
        give_up_at: float,
        cluster_id: str | None = None,
        silence_ms: int | None = None,
    ) -> tuple[Session, FinalResponse]:
        session_id = self._new_session_id()
        ttl_ms, owner = round(ttl * MS_PER_SECOND), self._settings.shown_owner
        request = OpenSessionBody(ttl_ms, session_id, owner, cluster_id, silence_ms)
        final = await self._send(request, give_up_at)
        response = final.response
        if response.code is not None:
            raise error_from_response(response)
        opened = decode_response(response.body, ReceivedLease)
        session = Session(
            self._requester,
            session_id=session_id,
            lease=Lease.for_new_session(ttl, response.sent_at, opened.remaining_ms / MS_PER_SECOND),
            request_timeout=self._settings.timeout,
            callbacks=self._background,
            registry=self._holds,
            on_renewed=self._settings.on_renewed,
            has_private_loop=self.has_private_loop,
        )
        session.format_level = opened.format_level
        if self.is_closed:
            await self._close_session(session)
            raise ClientClosed("the client was closed")
        self._track_open_session(session)
        return session, final

    def _track_open_session(self, session: Session) -> None:
        self._open[session] = None
        session.ended.add_done_callback(lambda _: self._on_session_ended(session))

    async def suspend(self) -> None:
        """End all background tasks, because the event loop ends. Releases and cancels may finish first."""
        waits = [start_task(each.finish_background_work(), "clean up") for each in self._open]
        await asyncio.gather(*waits)
        groups = [self._background, *(each.background for each in self._open)]
        for each in groups:
            each.cancel_all()
        with contextlib.suppress(TimeoutError):  # a callback ignores its cancellation
            async with asyncio.timeout(CLOSE_SECONDS):
                for each in groups:
                    await each.wait_for_all()

    def resume_on_new_loop(self) -> None:
        """Restart the sessions' tasks on the running event loop after the previous loop has ended."""
        self._background = BackgroundTasks()
        self._opening = self._ending = None
        self._callers_by_opening = {}
        for session in list(self._open):
            session.resume_on_new_loop(self._background)
            self._track_open_session(session)
        self._retire_if_copy_is_idle()

    def _on_session_ended(self, session: Session) -> None:
        self._open.pop(session, None)
        if self._shared is session:
            self._shared = None

    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> None:
        """Start a background task for which `aclose` waits."""
        self._background.spawn(work, name)

    async def release_kept_hold(self, hold: ClientHold, user: object) -> bool:
        """Release a lock that `user` keeps for a transaction. Return True if the store confirmed, or another call uses the lock.

        A lock that was lost, or whose client has closed, may still exist at the store. It is released too, as no code uses it.
        """
        requester = self._requester
        if not hold.leave(user):
            return hold.remaining() > 0.0
        if hold.state != "lost" and await hold.session.release(hold):
            return True
        if hold.state != "lost":
            return False
        give_up_at = requester.clock.now() + self._settings.timeout
        request = cleanup.build_release(hold)
        return (await cleanup.send_cleanup_request(requester, request, give_up_at)).code is None

    # -- closing

    async def aclose(self) -> None:
        """Close all sessions and connections, even if the caller is cancelled meanwhile.

        It waits up to `CLOSE_SECONDS` for the cluster, and as long again for callbacks.
        """
        await asyncio.shield(self.start_closing())

    async def _close_all(self) -> None:
        try:
            closes = map(self._close_session, list(self._open))
            await asyncio.gather(*(start_task(c, "close") for c in closes))
            try:
                async with self._requester.clock.timeout(CLOSE_SECONDS):
                    await self._background.wait_for_all()
            except TimeoutError:
                log.warning(
                    "callbacks or session closes were still running when the client was closed; cancelling them"
                )
        finally:
            self._background.cancel_all()
            if self.on_all_closed is not None:
                await self.on_all_closed()

    async def _close_session(self, session: Session) -> None:
        await session.close(CLOSE_SECONDS, self._select_holds_to_keep)

    def _select_holds_to_keep(self, lost: list[ClientHold]) -> list[ClientHold]:
        """Return the locks in `lost` that a closing client must leave to expire. Mark unfinished work under the rest as failed.

        Releasing the lock of a thread that still runs would be unsafe:

        time 0  Ctrl-C ends the main thread's `with client`, while a thread captures a payment
        time 1  if the lock were released now, another worker would capture it too
        time 2  the thread finishes its capture

        The closing thread releases its own locks, except inside a `once` function, which may resume after a signal handler.
        A lock held for an open database transaction is released through a new client when that transaction ends.
        """
        running = set(threading.enumerate())
        has_failed = self.has_failed or terminated.is_set()
        kept, in_transactions = [], []
        for hold in lost:
            if hold.list_transaction_uses():
                in_transactions.append(hold)
            elif hold.users and self._is_at_work(hold, running):
                kept.append(hold)
            elif hold.users and hold.outcome is None and (has_failed or not hold.is_manual):
                hold.mark_failed()
        if kept:
            log.warning(
                "the client was closed while %s still runs and holds %s: left to expire, because its work cannot be stopped",
                describe_holder(kept[0].caller),
                describe_grants(kept),
            )
        return kept + in_transactions

    def _is_at_work(self, hold: ClientHold, running: set[threading.Thread]) -> bool:
        """Return whether a task or thread may still be running code under the lock `hold` after the blocking client has closed."""
        if self.closing_thread is None:
            return False
        task = hold.caller
        is_running = (
            isinstance(task, asyncio.Task) and not task.done() and task.get_loop().is_running()
        )
        if is_running:
            return hold.is_attempt or task is not self.closing_caller
        thread = getattr(hold.holder, "thread", None)
        return thread in running and (hold.is_attempt or thread is not self.closing_thread)

    def start_closing(self) -> asyncio.Task[None]:
        """Return the task that closes all sessions and connections. Start it unless it exists and was not cancelled."""
        if self._ending is None or self._ending.cancelled():
            self.is_closed = True
            self._shared = None
            self._requester.admission.fail_all(partial(ClientClosed, "the client was closed"))
            for waiter in self.waiters:
                wake_waiter(waiter)
            self._ending = start_task(self._close_all(), "close")
        return self._ending


def _retire_opened_session(opening: asyncio.Task[Session]) -> None:
    if not opening.cancelled() and opening.exception() is None:
        opening.result().stop_accepting_acquires()
