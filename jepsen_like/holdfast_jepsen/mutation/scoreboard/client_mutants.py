"""Client bugs (mutants) in hedging, admission, the detection of a replaced cluster, and the blocking client's connections.

Each mutant names the simulator scenario in `sim/reach/` that must detect it.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

from holdfast.api.blocking import driver
from holdfast.locks.acquiring import core
from holdfast.locks.acquiring.waiter import State, Waiter
from holdfast.locks.sessions import release, session
from holdfast.locks.sessions.known_cluster import KnownCluster
from holdfast.locks.sessions.pool import SessionPool
from holdfast.locks.sessions.request_ids import RequestIdAllocator
from holdfast.stores.connection import failures
from holdfast.stores.connection.admission import NEW, Admission
from holdfast.stores.connection.crowded_keys import CrowdedKeyBackoff
from holdfast.stores.connection.requester import FinalResponse, Requester
from holdfast_jepsen.mutation.scoreboard.mutant import Edit, Mutant
from holdfast_jepsen.sim.checker.overload import CAPACITY
from holdfast_jepsen.sim.reach.overload import OVERLOAD

if TYPE_CHECKING:
    from holdfast.stores.connection.open_tries import OpenTries
    from holdfast.stores.connection.transport import Response

_end_wait = Waiter.end
_send = SessionPool._send


async def _conclude_without_open_tries(
    _: Requester, tries: OpenTries, response: Response
) -> FinalResponse:
    tries.cancel_all()
    return FinalResponse(response, tries.state.may_have_acted)


async def _send_and_forget_other_tries(pool: SessionPool, *arguments: Any) -> FinalResponse:
    return FinalResponse((await _send(pool, *arguments)).response, may_have_acted=False)


def _keep_place_of_last_try(waiter: Waiter, *, is_granted: bool) -> None:
    if waiter._state is State.ASKING and waiter.deadline.ends_at <= waiter._clock.now():
        waiter._state = State.IN_LINE
    _end_wait(waiter, is_granted=is_granted)


_mutant = partial(Mutant, weakens="client")
CLIENT_MUTANTS: Final = (
    _mutant("hedge-refusal-is-final", "a refused hedge counts as definite while the first try is open",
            (Requester, "_conclude", _conclude_without_open_tries), scenario="hedged-locks"),
    _mutant("settles-open-requests", "a client settles request ids whose outcome it does not know",
            (RequestIdAllocator, "finished_before", lambda _, request_id: request_id - 1), scenario="hedged-locks"),
    _mutant("refused-release-ignored", "a block ends normally although its release is refused as forced",
            (release, "_is_evidence_of_loss", lambda *_, **__: False), scenario="hedged-locks"),
    _mutant("direct-try-forgotten", "the event loop forgets the unanswered try of a direct stream",
            (driver.BlockingDriver, "_exchange", Edit("return UnansweredTry", "return None if keys else UnansweredTry")),
            scenario="blocking-threads"),
    _mutant("direct-lease-from-receipt", "a lease counts from the response on a direct stream",
            (driver.BlockingDriver, "_exchange", Edit("keys, sent_at", "keys, self._now()")), scenario="blocking-threads"),
    _mutant("cluster-forgotten", "a client does not remember its cluster",
            (KnownCluster, "learn", lambda *_: None), scenario="hedged-payments"),
    _mutant("session-at-two-clusters", "a client keeps a first session that another cluster may have opened too",
            (SessionPool, "_send", _send_and_forget_other_tries), scenario="hedged-payments"),
    _mutant("place-leaked", "an acquire whose wait has ended in a line keeps its place",
            (Waiter, "end", _keep_place_of_last_try), scenario=OVERLOAD),
    _mutant("finishing-last", "releases and completions queue behind new acquires",
            (session, "FINISHING", NEW), (release, "FINISHING", NEW), scenario=OVERLOAD),
    _mutant("admission-unbounded", "every request gets a place at once",
            (core, "_choose_capacity", lambda _: CAPACITY._replace(places=10_000)), scenario=OVERLOAD),
    _mutant("silence-ignored", "in an outage, each queued call waits for a place and then for its own timeout",
            (Admission, "note_silence", lambda *_: None), scenario=OVERLOAD),
    _mutant("crowded-key-keeps-places", "the refusal of a crowded key counts as the overload of a node",
            (failures, "CROWDED_KEY_DETAIL", "another text"), scenario=OVERLOAD),
    _mutant("crowded-key-keeps-permit", "a call keeps its permit to retry after its crowded key has answered",
            (CrowdedKeyBackoff, "end", Edit("self._leave_permit()", "pass")), scenario=OVERLOAD),
    _mutant("queue-outlives-session", "in an outage, each queued waiter tries to open a session in its turn",
            (Admission, "fail_all", lambda *_: None), scenario=OVERLOAD),
)  # fmt: skip
