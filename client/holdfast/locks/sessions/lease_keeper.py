"""Background tasks that renew a session's lease and enforce its deadlines.

Renewal and monitoring are separate tasks, so a hung renewal cannot hide an expiry. The monitor uses only the clock: it
warns holders and ends the session at the deadline. Each hold with a time limit has its own monitor.

A holder that must stop as soon as its lease is at risk can add *extra renewals*. After one that is not answered, they pause
until just before that point, because each would occupy a connection of a stalled store. A shorter interval alone would not do.
With a TTL of 10 s:

    0.0 s   the last renewal is sent
    0.5 s   an outage begins, and an extra renewal is not answered
    3.3 s   one long try begins; after short ones, a stalled store would first serve those that nobody waits for
    5.4 s   the outage ends; a stalled store answers the long try
    5.5 s   if the network has lost that try, an extra renewal succeeds
    6.6 s   otherwise the lease is at risk, and the regular renewals take over
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final, Protocol

from holdfast.errors import HoldfastError, LossCode
from holdfast.locks.sessions.hold import LEASE_EXPIRED_MESSAGE
from holdfast.locks.sessions.lease import LeasePhase
from holdfast.protocol.decoding import ReceivedLease, decode_response
from holdfast.protocol.requests import RenewBody
from holdfast.results.locks import MS_PER_SECOND
from holdfast.runtime.logs import log
from holdfast.stores.connection.error_responses import error_from_response

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Collection

    from holdfast.locks.sessions.hold import ClientHold
    from holdfast.locks.sessions.lease import HoldTimeLimit, Lease
    from holdfast.runtime.background import BackgroundTasks
    from holdfast.runtime.clock import Clock
    from holdfast.stores.connection.requester import Requester
    from holdfast.stores.connection.transport import Response


RENEW_TRY_FRACTION: Final = 1 / 6
"""The longest wait for one renewal try as a fraction of the TTL, so that four tries fit before expiry."""
RENEW_TRY_SECONDS_MAX: Final = 5.0
"""The longest wait for one renewal try, however long the TTL is."""
RETRY_FRACTION: Final = 1 / 20
"""The backoff after a temporary refusal, as a fraction of the TTL."""
LAST_CHANCE_INTERVALS: Final = 2.5
"""The time before a lease is at risk, in renewal intervals, during which extra renewals are sent despite unanswered ones."""
END_POLL_PAUSES: Final = (0.1, 0.1, 0.2, 0.4, 0.8, 1.6)
"""The seconds before each check whether a transaction has ended. After the last one, only the renewals check."""
LONG_TRANSACTION_SECONDS: Final = 30.0
"""How long a transaction may keep a key before the client warns of a forgotten commit. Duplicate calls wait equally long."""

RENEWAL_FAILED_MESSAGE: Final = "lease renewal failed, retrying: %s"
NEVER_RELEASED_MESSAGE: Final = (
    "%r is still held, after a release by a caller without a lock of its own was ignored. If the holder has finished, nobody will "
    "release it. Where a lock crosses threads or tasks, keep `grant = client.acquire_lock(key) and client.grant_of(key)`, and "
    "call `client.release_lock(grant)`"
)
STALLED_MESSAGE: Final = (
    "; the event loop was blocked, or the process paused, for at least %.1f s. In an `async def`, make blocking calls "
    "through asyncio.to_thread"
)
PAUSED_MESSAGE: Final = (
    "; the process was paused, or none of its other threads could run, for at least %.1f s"
)
"""The same for an event loop that runs no code of the application, such as that of a blocking client."""


class SessionProtocol(Protocol):
    """The part of a session that its background tasks use."""

    ended: asyncio.Future[str]
    format_level: int
    on_cluster_id: Callable[[str | None, float], None]

    @property
    def id(self) -> str:
        """The session's id at the cluster."""

    def active_holds(self) -> list[ClientHold]:
        """Return the holds that are granted and have not ended."""

    def end(self, reason: str, *, code: LossCode = ...) -> None:
        """End the session, and mark all its locks as lost for `reason`."""

    def expire_locally(self) -> None:
        """End the session because its lease has expired on the client's clock."""

    def end_if_cluster_ended_it(self, response: Response) -> None:
        """End the session locally if the response says that the cluster has ended it."""

    def handle_forced_list(self, tokens: Collection[int], asked_at: float) -> None:
        """Handle the store's list of forced tokens, which is no older than `asked_at`."""

    def handle_lost_holds(self, tokens: Collection[int]) -> None:
        """Handle the tokens of the holds that the store has lost for good."""

    def look_for_revivals(self, returns: int) -> None:
        """Start a search for holds and waits that the store has revived, if one is needed."""


class LeaseKeeper:
    """Renews one session's lease and warns its holders before an expiry.

    `on_renewed` is called at each renewal with the seconds that were left of the lease. `has_private_loop` says that no code of
    the application runs on the event loop.
    """

    def __init__(
        self,
        session: SessionProtocol,
        requester: Requester,
        lease: Lease,
        on_renewed: Callable[[float], object] | None,
        *,
        has_private_loop: bool = False,
    ) -> None:
        self.lease = lease
        self.is_at_risk: bool = False
        """Whether the holders have been warned since the last successful renewal."""
        self._last_failure = ""
        self._stall_message = PAUSED_MESSAGE if has_private_loop else STALLED_MESSAGE
        self._wake_at = math.inf
        self._stalled_seconds = 0.0
        self._session = session
        self._requester = requester
        self._clock = requester.clock
        self._on_renewed = () if on_renewed is None else (on_renewed,)
        self._renewer: asyncio.Task[None] | None = None
        self._is_sleeping = False
        self._has_extra_renewals = False
        self._try_seconds = min(lease.ttl * RENEW_TRY_FRACTION, RENEW_TRY_SECONDS_MAX)

    def start_tasks(self, background: BackgroundTasks, callbacks: BackgroundTasks) -> None:
        """Start the renewal and monitor tasks. They end with the session, while `callbacks` outlives it."""
        self._background, self._callbacks = background, callbacks
        self._renewer = background.spawn(self._run_renewal_loop(is_due=False), "renew")
        background.spawn(self._monitor_lease(), "watch")
        for hold in self._session.active_holds():
            self.monitor_time_limit(hold)

    def renew_now(self) -> None:
        """Renew the lease ahead of schedule if the session holds a lock."""
        if self._is_sleeping and self._renewer is not None and self._session.active_holds():
            self._is_sleeping = False
            self._renewer.cancel()
            self._renewer = self._background.spawn(self._run_renewal_loop(is_due=True), "renew")

    def start_extra_renewals(self, interval: float) -> None:
        """Also renew the lease every `interval` seconds, until the session or its event loop ends. A second call does nothing."""
        if not self._has_extra_renewals:
            self._has_extra_renewals = True
            self._background.spawn(self._run_extra_renewal_loop(interval), "extra renewals")

    def monitor_time_limit(self, hold: ClientHold) -> None:
        """If `hold` has a time limit, such as `max_hold`, start a task that ends the session when the limit is exceeded."""
        if hold.time_limit is not None:
            self._background.spawn(self._enforce_time_limit(hold, hold.time_limit), "bound")

    def notify_at_risk(self, hold: ClientHold) -> None:
        """Call the `on_at_risk` callbacks of `hold`, to warn the application that the lock may soon be lost."""
        if (grant := hold.grant) is not None:  # otherwise its thread has just released it
            self._callbacks.spawn_callbacks(
                hold.hooks.on_at_risk, grant, hold.remaining(), context=hold.context
            )

    def explain_expiry(self) -> str:
        """Return why the lease has run out. A monitor that woke late is the evidence of a pause or a blocked event loop."""
        failed, message = self.lease.renewals_failed, LEASE_EXPIRED_MESSAGE
        if failed:
            message += f" ({failed} attempts failed, last: {self._last_failure})"
        stalled = max(self._stalled_seconds, self._clock.now() - self._wake_at)
        if stalled > self.lease.ttl * RENEW_TRY_FRACTION:
            message += self._stall_message % stalled
        return message

    async def _sleep_until_renewal(self) -> None:
        self._is_sleeping = True
        await self._clock.sleep_until(self.lease.renewal_due_at())
        if self._has_extra_renewals:
            await self._wait_until_extra_renewals_fail()
        self._is_sleeping = False

    async def _wait_until_extra_renewals_fail(self) -> None:
        """Postpone the regular renewal, which would need a second connection. Once it is due, first make one long try."""
        lease = self.lease
        due_at = -math.inf
        while due_at < lease.renewal_due_at():
            due_at = lease.renewal_due_at()
            await self._clock.sleep_until(due_at)
            until_risk = lease.warning_due_at() - self._clock.now()
            if due_at == lease.renewal_due_at() and until_risk > self._try_seconds:
                await self._send_extra_renewal(until_risk)
            if self._session.ended.done():
                return

    async def _run_renewal_loop(self, *, is_due: bool) -> None:
        lease, clock, session = self.lease, self._clock, self._session
        request = RenewBody(session.id)
        if not is_due:
            await self._sleep_until_renewal()
        while not session.ended.done():
            holds = self._session.active_holds()
            if any(each.find_exceeded_limit(clock.now()) for each in holds):
                return  # the loop stalled past a time limit, and its monitor has not run yet
            _check_kept_holds(holds, clock.now())
            report_unreleased_holds(holds, clock.now())
            try:
                final = await self._requester.send_and_retry(
                    request,
                    give_up_at=math.inf,
                    try_seconds=self._try_seconds,
                    on_failure=self._record_renewal_failure,
                    at_risk_at=lease.warning_due_at(),
                )
            except HoldfastError as error:  # not expected: the monitor cancels the retries
                self._requester.warnings.warn(RENEWAL_FAILED_MESSAGE, error)
                await clock.sleep_until(clock.now() + lease.pace * RETRY_FRACTION)
                continue
            response = final.response
            if response.code is None:
                self._accept_renewal(response)
                if session.ended.done():  # an end that this task causes does not cancel it
                    return
                await self._sleep_until_renewal()
                continue
            session.end_if_cluster_ended_it(response)
            if session.ended.done():
                return
            self._record_renewal_failure(str(error_from_response(response)))
            self._requester.warnings.warn(RENEWAL_FAILED_MESSAGE, error_from_response(response))
            await fail_over_and_back_off(self._requester, response, lease.pace)

    async def _run_extra_renewal_loop(self, interval: float) -> None:
        await self._clock.sleep_until(self.lease.renewed_at + interval)
        sent_at = -math.inf
        while not self._session.ended.done():
            now = self._clock.now()
            until_risk = self.lease.warning_due_at() - now
            is_last_chance = 0 < until_risk <= LAST_CHANCE_INTERVALS * interval
            if self.lease.renewed_at >= sent_at or is_last_chance:
                sent_at = now
                self._background.spawn(self._send_extra_renewal(self._try_seconds), "extra renewal")
            await self._clock.sleep_until(now + interval)

    async def _send_extra_renewal(self, seconds: float) -> None:
        """Try for `seconds` to renew the lease. A lasting failure is left to the regular renewals, which report it."""
        request = RenewBody(self._session.id)
        give_up_at = self._clock.now() + seconds
        try:
            final = await self._requester.send_and_retry(
                request, give_up_at=give_up_at, try_seconds=seconds
            )
        except HoldfastError as error:
            log.debug(RENEWAL_FAILED_MESSAGE, error)
            return
        if final.response.code is None:
            self._accept_renewal(final.response)
        else:
            self._session.end_if_cluster_ended_it(final.response)

    def _accept_renewal(self, response: Response) -> None:
        left = self.lease.remaining(self._clock.now())
        renewed = decode_response(response.body, ReceivedLease)
        self.lease.record_renewal(response.sent_at, renewed.remaining_ms / MS_PER_SECOND)
        self._callbacks.spawn_callbacks(self._on_renewed, left)
        self.is_at_risk = False
        self._stalled_seconds = 0.0
        self._session.format_level = renewed.format_level
        self._session.on_cluster_id(renewed.cluster_id, response.sent_at)
        self._session.handle_forced_list(renewed.forced, response.sent_at)
        self._session.handle_lost_holds(renewed.lost)
        self._session.look_for_revivals(renewed.returns)

    def _record_renewal_failure(self, message: str) -> None:
        self.lease.renewals_failed += 1
        self._last_failure = message

    async def _monitor_lease(self) -> None:
        while True:
            phase = self.lease.phase(self._clock.now())
            if phase is LeasePhase.ENDED:
                self._session.expire_locally()
                return
            if phase is LeasePhase.GOOD:
                await self._sleep_and_measure_delay(self.lease.warning_due_at())
                continue
            if not self.is_at_risk:
                self.is_at_risk = True
                for hold in self._session.active_holds():
                    self.notify_at_risk(hold)
            await self._sleep_and_measure_delay(self.lease.deadline)

    async def _sleep_and_measure_delay(self, wake_at: float) -> None:
        self._wake_at = wake_at
        await self._clock.sleep_until(wake_at)
        self._stalled_seconds = max(self._stalled_seconds, self._clock.now() - wake_at)

    async def _enforce_time_limit(self, hold: ClientHold, bound: HoldTimeLimit) -> None:
        """Warn the holder and end its dedicated session at the hold's time limit, which progress may postpone."""
        warned_for = -math.inf
        while True:
            now = self._clock.now()
            loss = hold.find_exceeded_limit(now)
            if loss is not None:
                self._session.end(loss[1], code=loss[0])
                return
            risk_at, ends_at = bound.warning_due_at(self.lease.ttl), bound.ends_at()
            if now < risk_at:
                await self._clock.sleep_until(risk_at)
                continue
            if warned_for != ends_at:
                warned_for = ends_at
                self.notify_at_risk(hold)
            await self._clock.sleep_until(ends_at)


async def fail_over_and_back_off(requester: Requester, response: Response, ttl: float) -> None:
    """Switch endpoint and sleep after a temporary refusal, such as a rate limit or a credential rotation.

    Another node may accept the request, because each node keeps its old access rules until it reloads them.
    """
    requester.endpoints.fail_over_from(response.endpoint)
    await requester.clock.sleep_until(requester.clock.now() + ttl * RETRY_FRACTION)


def report_unreleased_holds(holds: list[ClientHold], now: float) -> None:
    """Log an error, once, for each lock that nobody has released within a TTL after the guard ignored a release."""
    for hold in holds:
        if hold.report_at is not None and hold.report_at < now:
            hold.report_at = math.inf
            log.error(NEVER_RELEASED_MESSAGE, hold.response.keys[0])


async def poll_transaction_end(
    has_ended: Callable[[], bool], hold: ClientHold, user: object, clock: Clock
) -> None:
    """Take `user` out of `hold` once its transaction has ended. That is delayed by one pause, for the framework's report."""
    was_seen_ended = False
    for pause in END_POLL_PAUSES:
        await clock.sleep_until(clock.now() + pause)
        if was_seen_ended and has_ended():
            hold.session.leave_in_background(hold, user)
        if user not in hold.users:
            return
        was_seen_ended = has_ended()


def _check_kept_holds(holds: list[ClientHold], now: float) -> None:
    """Release locks that were held for a database transaction that has now ended, and warn of long-running transactions.

    The release is delayed by one lease renewal, to let the application's framework report the commit or rollback first.
    """
    for hold in holds:
        if hold.kept is None:
            continue
        for use in hold.list_transaction_uses():
            if use.was_seen_ended:
                hold.session.leave_in_background(hold, use)
            use.was_seen_ended = use.has_ended()
            if use.warn_at is None:
                use.warn_at = now + LONG_TRANSACTION_SECONDS
            elif now >= use.warn_at and not use.was_seen_ended:
                use.warn_at = math.inf
                hold.session.warn(
                    "%r is not finished and stays held, because the transaction of its call has been open for over %g s; "
                    "commit the transaction, or roll it back. If the key need not wait for that, pass transaction=False",
                    hold.response.keys[0],
                    LONG_TRANSACTION_SECONDS,
                )
