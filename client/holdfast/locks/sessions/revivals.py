"""Ends the holds and waits that a SQL or Redis store has revived, by losing their release or their cancellation.

    time 0   a standby receives a grant. The holder releases the lock, and the standby is promoted without that release
    time 1   the holder's process goes on renewing its session, and with it a hold that nobody will release
    time 2   after a renewal, a *look* lists the session's holds and waits in the store. The session no longer tracks this one
    time 3   the next look lists it again, and the session releases it as `unclean`

Why no caller can lose its lock:
* The session tracks a request from before it is sent until its end is acknowledged, and is asked AFTER the store has answered.
  So a listed claim that it does not track has ended for its caller, however old the answer is.
* A grant on its way is recognized by its request id. The store omits that id only once it is finished, when the hold has its token.
* A release names its token, and a dropped wait its number, so a late one can only repeat an end.
* A forked child does not track its parent's later requests, so it neither looks nor ends anything.

The second look shows that a claim has not just ended in the usual way. The release is `unclean`, because the outcome of the work
was lost with the first one. So an attempt of `once` ends as it would with its lease.

Why it is cheap, and delays no renewal:
* A look is a task of its own, and starts only when a renewal has just succeeded. Its requests take places like a caller's.
* A step back of more than a lease ends the session. So looks stop a lease after the last request has ended, and ask only about
  recent holds. Otherwise SQL would read every key that the session has had. Only after an ended session was put back
  (`stores/reclaiming.py`) do they ask about all.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from typing import TYPE_CHECKING, Final, NamedTuple

from holdfast.errors import HoldfastError
from holdfast.locks.sessions.cleanup import wait_briefly
from holdfast.protocol.bodies import ReleaseBody
from holdfast.protocol.claims import Claims, DropWaitBody, HoldClaim, ListClaimsBody, WaitClaim
from holdfast.protocol.decoding import decode_response
from holdfast.runtime.forks import count_forks
from holdfast.runtime.logs import log
from holdfast.stores.connection.admission import FINISHING
from holdfast.stores.connection.error_responses import error_from_response
from holdfast.stores.connection.transport import NoResponse, NotSent

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from holdfast.locks.sessions.hold import ClientHold
    from holdfast.locks.sessions.request_ids import RequestIdAllocator
    from holdfast.protocol.requests import Request
    from holdfast.runtime.background import BackgroundTasks
    from holdfast.stores.connection.requester import Requester

type Claim = HoldClaim | WaitClaim

PAUSE_FRACTION: Final = 1 / 4
"""The shortest time between two looks, as a fraction of the TTL. The look after one that has found a claim need not wait."""
REACH_FRACTION: Final = 5 / 4
"""How far back a look asks, as a fraction of the TTL. The excess covers grants that commit in another order than their tokens."""
ERROR_NAME: Final = "StoreWentBack"
"""The error that the doubt of a revived attempt shows."""

REVIVED_MESSAGE: Final = (
    "the store had lost the end of a %s on %r, as after a failover or a restore; it is ended again"
)


class _Snapshot(NamedTuple):
    """The session's holds at the time `at`: their `tokens`, and a token that is below those of all later holds."""

    at: float
    tokens: set[int]
    newest_token: int


class RevivalSearch:
    """Compares the claims of one session in the store with `tracked`, the session's own collection of holds and open requests."""

    def __init__(
        self,
        requester: Requester,
        session_id: str,
        ttl: float,
        tracked: Collection[ClientHold],
        ids: RequestIdAllocator,
    ) -> None:
        self._requester = requester
        self._session_id = session_id
        self._ttl = ttl
        self._tracked = tracked
        self._ids = ids
        self._forks = count_forks()
        self._snapshots = deque([_Snapshot(-math.inf, set(), 0)])
        """One for each recent look that was answered, and one from before the reach of a look."""
        self._suspects: set[Claim] = set()
        """The claims that the last look has listed, and the session did not track."""
        self._ended_count = self._returns = 0
        self._revivable_until = -math.inf
        """The time after which the store can no longer revive any request that has ended so far."""
        self._next_look_at = -math.inf
        self._look: asyncio.Task[None] | None = None
        """The look that runs, or that was cancelled before it could finish."""

    def look_if_needed(self, background: BackgroundTasks, returns: int = 0) -> None:
        """Start a look in `background`, unless none is due or needed. Call this with the `returns` of each successful renewal."""
        now = self._requester.clock.now()
        if returns != self._returns:
            self._returns, self._revivable_until = returns, now + self._ttl
            self._snapshots.append(_Snapshot(now, set(), 0))
            self._next_look_at = -math.inf
        ended_count = self._ids.last_id - len(self._tracked)
        if ended_count != self._ended_count or self._suspects:
            self._ended_count = ended_count
            self._revivable_until = now + self._ttl
        is_needed = self._snapshots[-1].at < self._revivable_until
        if is_needed and (self._suspects or now >= self._next_look_at):
            self._next_look_at = now + self._ttl * PAUSE_FRACTION
            self._ensure_look(background)

    async def finish_look(self, background: BackgroundTasks) -> None:
        """Wait briefly for an unfinished look, because the event loop ends. With a loop for each call, none would ever finish."""
        if self._look is not None:
            await wait_briefly(self._ensure_look(background), self._requester.clock)
            self._look = None

    def _ensure_look(self, background: BackgroundTasks) -> asyncio.Task[None]:
        if self._look is None or self._look not in background:
            self._look = background.spawn(self._run_look(), "look for revived locks")
        return self._look

    async def _run_look(self) -> None:
        if not self._is_forked():
            await self._look_and_end()
        self._look = None

    def _is_forked(self) -> bool:
        return count_forks() != self._forks

    async def _look_and_end(self) -> None:
        try:
            untracked = await self._list_untracked()
        except (NotSent, NoResponse, HoldfastError) as error:
            log.debug("could not list the session's holds and waits: %s", error)
            return
        revived = untracked & self._suspects
        self._suspects = untracked
        queue = iter(revived)
        senders = min(len(revived), self._requester.admission.capacity.places)
        await asyncio.gather(*(self._end_claims(queue) for _ in range(senders)))

    async def _list_untracked(self) -> set[Claim]:
        began_at = self._requester.clock.now()
        held_before = self._list_tracked_tokens()
        claims = await self._fetch_claims(held_before)
        tokens = self._list_tracked_tokens()
        request_ids = {each.request_id for each in list(self._tracked)}
        seen = held_before | tokens | {each.token for each in claims.holds}
        self._add_snapshot(_Snapshot(began_at, seen, claims.newest_token))
        unknown_holds = [each for each in claims.holds if each.token not in tokens]
        unknown: list[Claim] = [*unknown_holds, *claims.waits]
        return {each for each in unknown if each.request_id not in request_ids}

    def _list_tracked_tokens(self) -> set[int]:
        return {each.token for each in list(self._tracked) if each.token}

    async def _fetch_claims(self, held: set[int]) -> Claims:
        """Ask for the waits, and for the recent holds other than `held`. There is one try, because another look follows."""
        recent = {token for each in self._snapshots for token in each.tokens}
        after = min(each.newest_token for each in self._snapshots)
        request = ListClaimsBody(self._session_id, after, sorted(recent - held))
        requester = self._requester
        places = requester.admission.places
        await places.enter(FINISHING)
        try:
            endpoint = requester.endpoints.current
            response = await requester.transport.send_once(endpoint, request, seconds=self._ttl)
        finally:
            places.leave()
        if response.code is not None:
            raise error_from_response(response)
        return decode_response(response.body, Claims)

    def _add_snapshot(self, snapshot: _Snapshot) -> None:
        self._snapshots.append(snapshot)
        reach = snapshot.at - self._ttl * REACH_FRACTION
        while self._snapshots[1].at <= reach:
            self._snapshots.popleft()

    async def _end_claims(self, queue: Iterator[Claim]) -> None:
        """End the claims in `queue`, which other senders share. After a failure, the next look finds those that are left."""
        for claim in queue:
            if self._is_forked():
                return
            kind, request = self._build_ending(claim)
            try:
                final = await self._requester.send_with_place(request, FINISHING)
            except HoldfastError as error:
                log.debug("could not end a revived %s on %r: %s", kind, claim.key, error)
                return
            if final.response.code is None:
                log.warning(REVIVED_MESSAGE, kind, claim.key)

    def _build_ending(self, claim: Claim) -> tuple[str, Request]:
        if isinstance(claim, WaitClaim):
            return "wait", DropWaitBody(self._session_id, claim.number)
        return "lock", ReleaseBody(claim.token, self._session_id, "unclean", ERROR_NAME)
