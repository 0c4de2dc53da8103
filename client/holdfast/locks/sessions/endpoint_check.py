"""The check that a client's endpoints lead to one cluster. Two clusters would each grant the same lock.

Every acquire needs a session, so each new session is checked before its first acquire. The node that has opened it names its
members. For the usual list, these are all the endpoints, and nothing more is sent. Any other endpoint may be an alias, a proxy
or a node of another cluster, and is asked to renew the session. Only the session's own cluster can do that, whatever the names.
If the opener is no member itself, as through a tunnel, the members' addresses may mean other machines here, so all are asked.

An endpoint that does not answer is no evidence, and stays *unconfirmed*:

    time 0  B is down. A worker opens its session at A
    time 1  A is down, and B is back. A second worker opens its session at B
    time 2  both are up. After a renewal, each worker asks its unconfirmed endpoint again, and takes no further lock

A session that opens at an unconfirmed endpoint must be at the cluster that the client has used so far.
`client/typescript/src/connection/agreement.ts` has the same rules.

An endpoint also proves nothing if it refuses the credential or is no node. The client starts without it after two seconds, or after
half of its remaining `timeout` if that is less, and asks it again at most every ten seconds. Once two endpoints disagree, acquires
are refused until both lead to one cluster, even while one is down. A cluster that is blocked as `replaced` tells new clients no id.
"""

from __future__ import annotations

import asyncio
import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Literal

from msgspec import Struct

from holdfast import wire
from holdfast.errors import Unsuitable
from holdfast.protocol.decoding import MalformedResponseError, ReceivedLease, decode_response
from holdfast.protocol.requests import RenewBody
from holdfast.stores.connection.transport import NoResponse, NotSent

if TYPE_CHECKING:
    from collections.abc import Set

    from holdfast.runtime.clock import Clock
    from holdfast.stores.connection.transport import ClusterTransport

ANSWER_SECONDS: Final = 2.0
"""The longest time of a check: enough for new connections with TLS. A silent endpoint delays the first session by this."""
RECHECK_SECONDS: Final = 10.0
"""The shortest time between two questions of a process to an unconfirmed endpoint."""


@dataclass(eq=False, slots=True)
class EndpointEvidence:
    """What a process has learnt about one list of endpoints. Threads share it, so its values are immutable."""

    confirmed: frozenset[str] = frozenset()
    """The endpoints that have led to the client's cluster."""
    conflict: tuple[str, str] | None = None
    """Two endpoints that have led to different clusters. An outage of one of them does not clear this."""
    asked_at: float = -math.inf


class OpenedSession(Struct, frozen=True):
    """A session, the endpoint that has opened it, and the cluster id in the response."""

    id: str
    endpoint: str
    cluster_id: str | None
    """None if the cluster is blocked as a replacement, or takes the client for a stray."""
    may_be_elsewhere: bool
    """Whether another try may have opened the session too, perhaps at another cluster."""


class EndpointCheck(Struct, frozen=True):
    """Checks the sessions of one client against its configured `endpoints`."""

    endpoints: tuple[str, ...]
    evidence: EndpointEvidence
    transport: ClusterTransport
    clock: Clock

    async def require_one_cluster(
        self, session: OpenedSession, known_id: str | None, *, give_up_at: float
    ) -> None:
        """Raise `Unsuitable` if the endpoints lead to two clusters. `known_id` is the id of the cluster used so far."""
        evidence, opener, now = self.evidence, session.endpoint, self.clock.now()
        # Without an id, only the address shows that this is the same cluster.
        is_known_cluster = session.cluster_id == known_id and (
            opener in evidence.confirmed if known_id is None else bool(evidence.confirmed)
        )
        may_be_unconfirmed = session.may_be_elsewhere and bool(self._list_unconfirmed())
        if is_known_cluster and not may_be_unconfirmed and evidence.conflict is None:
            evidence.confirmed |= {opener}
            return

        give_up_at = min(give_up_at, now + ANSWER_SECONDS)
        # The members get half of the time, so that a proxy that ignores this request cannot prevent the questions.
        members = await self._read_members(opener, (give_up_at - now) / 2)
        agreeing = {opener, *(members if opener in members else ())}
        others = [each for each in self.endpoints if each not in agreeing]
        answers = await self._ask(others, session, give_up_at)
        agreeing.update(each for each, agrees in answers.items() if agrees)
        has_left_cluster = known_id is not None and session.cluster_id != known_id
        reached = opener if opener in self.endpoints else self._pick_listed(agreeing)
        if differing := [each for each, agrees in answers.items() if not agrees]:
            evidence.conflict = reached, differing[0]
        elif has_left_cluster and evidence.confirmed and agreeing.isdisjoint(evidence.confirmed):
            # A cluster that was restored or replaced would answer at an address of the earlier one.
            evidence.conflict = self._pick_listed(evidence.confirmed), reached
        elif agreeing.issuperset(evidence.conflict or ()) or agreeing.issuperset(self.endpoints):
            evidence.conflict = None
        if (conflict := evidence.conflict) is not None:
            raise Unsuitable(
                f"the endpoints {conflict[0]} and {conflict[1]} lead to different clusters, so two workers could hold the "
                "same lock; give every worker the endpoints of one cluster. `holdfast doctor` shows which belong together"
            )
        if agreeing.isdisjoint(evidence.confirmed) and known_id is None:
            # Nothing links the endpoints that were confirmed earlier to this cluster, so they are asked again.
            evidence.confirmed = frozenset()
        evidence.confirmed |= agreeing

    def is_recheck_due(self) -> bool:
        """Return whether `recheck` has something to do."""
        evidence = self.evidence
        if evidence.conflict is not None:
            return True
        is_time = self.clock.now() >= evidence.asked_at + RECHECK_SECONDS
        return is_time and bool(evidence.confirmed) and bool(self._list_unconfirmed())

    async def recheck(self, session: OpenedSession) -> bool:
        """Ask the unconfirmed endpoints again. Return False if the session must give way to a new one, which is checked in full."""
        evidence = self.evidence
        if evidence.conflict is None:
            give_up_at = self.clock.now() + ANSWER_SECONDS
            answers = await self._ask(self._list_unconfirmed(), session, give_up_at)
            for endpoint, agrees in answers.items():
                if agrees:
                    evidence.confirmed |= {endpoint}
                else:
                    evidence.conflict = session.endpoint, endpoint
        return evidence.conflict is None

    def _list_unconfirmed(self) -> list[str]:
        return [each for each in self.endpoints if each not in self.evidence.confirmed]

    def _pick_listed(self, addresses: Set[str]) -> str:
        """Return one of `addresses`, if possible a configured one. The client also calls members that are not in its list."""
        return next((each for each in self.endpoints if each in addresses), min(addresses))

    async def _read_members(self, endpoint: str, seconds: float) -> list[str]:
        """Return the members' URLs. If they cannot be read, as through a strict proxy, return none, so that all are asked."""
        try:
            async with self.clock.timeout(seconds):
                return await self.transport.read_members(endpoint, seconds=seconds)
        except NotSent, NoResponse, TimeoutError, MalformedResponseError:
            return []

    async def _ask(
        self, endpoints: list[str], session: OpenedSession, give_up_at: float
    ) -> dict[str, bool]:
        """Return for each endpoint that gives evidence whether it leads to the cluster of `session`."""
        self.evidence.asked_at = self.clock.now()
        questions = (self._ask_one(each, session, give_up_at) for each in endpoints)
        pairs = zip(endpoints, await asyncio.gather(*questions), strict=True)
        return {endpoint: agrees for endpoint, agrees in pairs if agrees is not None}

    async def _ask_one(
        self, endpoint: str, session: OpenedSession, give_up_at: float
    ) -> bool | None:
        lease = await self._renew(endpoint, session, give_up_at)
        if not isinstance(lease, ReceivedLease):
            return lease
        # A hedge may have opened the session at both clusters, so the ids must be equal too.
        if lease.cluster_id != session.cluster_id:
            # A blocked cluster tells its id to an opening that names it, but to no renewal. So compare two renewals.
            own = await self._renew(session.endpoint, session, give_up_at)
            if not isinstance(own, ReceivedLease):
                return None
            if lease.cluster_id != own.cluster_id:
                return False
        return None if lease.cluster_id is None and session.may_be_elsewhere else True

    async def _renew(
        self, endpoint: str, session: OpenedSession, give_up_at: float
    ) -> ReceivedLease | Literal[False] | None:
        """Return the renewed lease, False if the endpoint's cluster lacks the session, or None for any other outcome."""
        if (seconds := give_up_at - self.clock.now()) <= 0:
            return None
        request = RenewBody(session.id)
        try:
            async with self.clock.timeout(seconds):
                response = await self.transport.send_plain(endpoint, request, seconds=seconds)
            if response.code is None:
                return decode_response(response.body, ReceivedLease)
        except NotSent, NoResponse, TimeoutError, MalformedResponseError:
            return None
        return False if response.code == wire.Code.NO_SUCH_SESSION else None
