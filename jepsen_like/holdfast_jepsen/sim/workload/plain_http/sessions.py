"""Opened and implicit sessions, with their leases, acquires and releases, as the HTTP guide describes them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from holdfast.wire import MS_PER_SECOND
from holdfast_jepsen.sim.workload.plain_http.caller import LONG_WAIT_MS
from holdfast_jepsen.workload.recorder import ACQUIRE, CANCEL, CLOSE, OPEN, RELEASE, RENEW

if TYPE_CHECKING:
    import asyncio

    from holdfast.protocol.requests import Request
    from holdfast.stores.connection.transport import Response
    from holdfast_jepsen.sim.workload.plain_http.caller import Caller

LEASE_SHARE, MARGIN_SECONDS = 0.99, 0.010
"""The constants of the guide's formula for the deadline."""
SESSION_GONE: Final = ("session_expired", "no_such_session")
PATIENCE_SECONDS: Final = 5.0
"""The time after which a worker stops retrying a call."""
IMPATIENT_SHARE, IMPATIENCE_SECONDS = 0.3, 0.3
"""The share of the acquires that are given up early, and the longest time until then."""
LONG_WAIT_SHARE, LONG_WAIT_SECONDS = 0.2, 1.5
POLL_SECONDS: Final = 0.05
"""The interval at which work checks its lease."""


class Session:
    """A session with its deadline. It is implicit unless `open` is called."""

    def __init__(self, caller: Caller) -> None:
        self.caller = caller
        self.id = caller.client.new_session_id()
        self._clock = caller.clock
        self._ttl_ms = caller.draw_ms(caller.client.mix.ttl_ms)
        self.format_level = 0
        """The level that the latest opening or renewal has stated, or 0 if there was none."""
        self._is_implicit = True
        self._deadline = 0.0
        self._is_gone = False
        self._last_request_id = 0
        self._unsettled: set[int] = set()
        self._forced: set[int] = set()
        """The tokens that a renewal has listed. A token may be listed before its grant arrives."""
        self._has_unknown_end = False
        """Whether a release, completion or cancellation was given up, so that the session must be left to expire."""
        self._renewals: asyncio.Task[object] | None = None

    @property
    def is_usable(self) -> bool:
        """Return whether the lease is valid, and is still to be renewed."""
        return not (self._is_gone or self._has_unknown_end) and self._clock.now() < self._deadline

    def holds(self, token: int) -> bool:
        """Return whether work under `token` may go on."""
        return self.is_usable and token not in self._forced

    async def open(self) -> None:
        """Open the session, and renew it in the background."""
        self._is_implicit = False
        request = OPEN(self._ttl_ms, self.id, self.caller.client.name)
        answer = await self.call(request)
        if answer is not None and answer.code is None:
            self._extend(answer)
            self._renewals = self.caller.start(self._keep_renewing())

    async def close(self) -> None:
        """Stop renewing, and close an opened session unless it is to expire. It must have no holds left."""
        if self._renewals is not None:
            self._renewals.cancel()
        if self._is_implicit or not self.is_usable:
            return
        answer = await self.call(CLOSE(self.id))
        if answer is not None and (left := answer.body.get("released")):
            self.caller.client.report(f"{self.id} still had {left} after releasing or cancelling")

    async def call(self, request: Request, **options: float) -> Response | None:
        """Send a request of this session until it has a final answer. Return None if the outcome stays unknown."""
        options.setdefault("give_up_at", self._clock.now() + PATIENCE_SECONDS)
        answer = await self.caller.call(request, **options)
        if answer is not None and answer.code in SESSION_GONE:
            self._is_gone = True
        return answer

    async def acquire(self, keys: list[str], **fields: Any) -> Response | None:
        """Acquire `keys`, and return the grant or the refusal. Return None after giving up and cancelling."""
        client, rng, began = self.caller.client, self.caller.rng, self._clock.now()
        self._last_request_id = request_id = self._last_request_id + 1
        self._unsettled.add(request_id)
        if self._is_implicit:
            fields |= {"ttl_ms": self._ttl_ms, "owner": client.name}
        else:
            fields["settled"] = min(self._unsettled) - 1
        fields |= {"key": keys[0]} if len(keys) == 1 else {"keys": keys}
        wait_ms, options = rng.choice(client.mix.waits_ms) // client.mix.pace, {}
        if rng.chance(LONG_WAIT_SHARE):
            wait_ms, options["repeat_until"] = LONG_WAIT_MS, began + LONG_WAIT_SECONDS
        if rng.chance(IMPATIENT_SHARE):
            options["give_up_at"] = began + rng.uniform(0.001, IMPATIENCE_SECONDS)
        request = ACQUIRE(session=self.id, request_id=request_id, wait_ms=wait_ms, **fields)
        answer = await self.call(request, **options)
        if answer is None:
            await self._cancel(request_id)
            return None
        self._unsettled.remove(request_id)
        if answer.code is None:
            await self._take_grant(answer, has_waited=wait_ms > 0)
        return answer

    async def release(self, token: int, outcome: Any = None) -> None:
        """Release a hold."""
        await self.end_hold(RELEASE(token, self.id, outcome))

    async def end_hold(self, request: Any) -> Response | None:
        """Send a release or completion. If the hold may still exist afterwards, let the session expire."""
        self.caller.client.end_belief(request.token)
        answer = await self.call(request)
        if answer is None or answer.code not in (None, "not_held"):
            self.abandon()
        return answer

    def abandon(self) -> None:
        """Stop renewing, so that the session's holds expire."""
        self._has_unknown_end = True

    async def work(self, token: int, seconds: float) -> bool:
        """Work for `seconds`, or until the hold is lost. Return whether the work was finished."""
        ends_at = self._clock.now() + seconds
        while self.holds(token) and (left := ends_at - self._clock.now()) > 0:
            await self.caller.sleep(min(left, POLL_SECONDS))
        return self.holds(token)

    async def _cancel(self, request_id: int) -> None:
        answer = await self.call(CANCEL(self.id, request_id))
        if answer is None or answer.code is not None:
            self.abandon()
        else:
            self._unsettled.remove(request_id)

    async def _take_grant(self, grant: Response, *, has_waited: bool) -> None:
        token = grant.body["token"]
        if self._is_implicit:
            self.caller.client.record_implicit_lease(token)
        if self._is_implicit or self.is_usable:
            self._extend(grant)
        if self._is_implicit:
            if has_waited:
                await self._renew_before_work()
            self._renewals = self.caller.start(self._keep_renewing())
        if self.holds(token):
            self.caller.client.begin_belief(token, lambda: self._deadline)

    async def _renew_before_work(self) -> None:
        answer = await self._renew(self._clock.now() + PATIENCE_SECONDS)
        if answer is not None and answer.code is None:
            self._extend(answer)

    async def _keep_renewing(self) -> None:
        interval, renewed_at = self._ttl_ms / MS_PER_SECOND / 3, self._clock.now()
        while True:
            await self._clock.sleep_until(renewed_at + interval)
            if not self.is_usable:
                return
            renewed_at = self._clock.now()
            answer = await self._renew(self._deadline)
            if answer is not None and answer.code is None and self.is_usable:
                self._extend(answer)

    async def _renew(self, give_up_at: float) -> Response | None:
        timeout = min(self.caller.timeout, self._ttl_ms / MS_PER_SECOND / 4)
        answer = await self.call(RENEW(self.id), give_up_at=give_up_at, seconds=timeout)
        for token in () if answer is None else answer.body.get("forced", ()):
            if token not in self._forced:
                self._give_up_forced(token)
        return answer

    def _give_up_forced(self, token: int) -> None:
        self._forced.add(token)
        self.caller.start(self.release(token))

    def _extend(self, answer: Response) -> None:
        self.format_level = answer.body.get("format_level", self.format_level)
        lease = answer.body["remaining_ms"] / MS_PER_SECOND * LEASE_SHARE
        margin = MARGIN_SECONDS / self.caller.client.mix.pace  # keeps its true length
        self._deadline = max(self._deadline, answer.sent_at + lease - margin)
        self.caller.client.update_beliefs()
