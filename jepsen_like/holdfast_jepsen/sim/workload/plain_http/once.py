"""One delivery of work that must run once, line by line as in "The flow of a call" of docs/reference/once-protocol.md.

The provider ignores idempotency keys, so only the protocol keeps it from executing a job twice. It answers at once, because no
lock covers a request that arrives after the lease. Half of the deliveries have `verify=True`, and the others ask only in doubt.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from holdfast.protocol.bodies import OnceAttemptBody
from holdfast.table.formats.levels import CONFIRMED_GRANTS_LEVEL
from holdfast_jepsen.workload.recorder import COMPLETE, MARK

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Mapping

    from holdfast.stores.connection.transport import Response
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.workload.plain_http.sessions import Session

PREFIX: Final = "job/"
RETAIN_MS: Final = 3_600_000
"""Longer than any run."""
CHECK_AFTER_MS: Final = 1_000
OPEN_JOBS: Final = 3
"""The number of newest jobs that are delivered."""
DECLINED: Final = '{"$holdfast":["$error","Declined",{}]}'
PENDING, RATE_LIMIT, FAILURE = "pending", "rate limit", "failure"
"""The provider's answers that are no result."""
FATES: Final = ("done", "done", "declined", PENDING, RATE_LIMIT, "lost request", "lost response")
LOOKUP_FAILURE_SHARE: Final = 0.15
VERIFYING_SHARE: Final = 0.5


@dataclass(slots=True)
class Provider:
    """The service that executes the jobs, and the source of their deliveries."""

    rng: Rng
    executions: dict[str, list[int]] = field(default_factory=dict)
    """The tokens of the attempts that executed each job."""
    results: dict[str, str] = field(default_factory=dict)
    reported: list[tuple[str, str]] = field(default_factory=list)
    """The stored results that duplicates have received, with their keys."""

    def draw_job(self) -> str:
        """Return the key of a job that is new, or was executed recently."""
        return f"{PREFIX}{max(0, len(self.executions) + 1 - self.rng.below(OPEN_JOBS + 1))}"

    def execute(self, key: str, token: int) -> str:
        """Receive the request to do a job, and return the answer."""
        fate = self.rng.choice(FATES)
        if fate in (RATE_LIMIT, "lost request"):
            return RATE_LIMIT if fate == RATE_LIMIT else FAILURE
        self.executions.setdefault(key, []).append(token)
        self.results[key] = DECLINED if fate == "declined" else json.dumps({"receipt": token})
        return {PENDING: PENDING, "lost response": FAILURE}.get(fate, self.results[key])

    def look_up(self, key: str) -> str | None:
        """Return the answer about a job, or None if the provider has no trace of it."""
        return FAILURE if self.rng.chance(LOOKUP_FAILURE_SHARE) else self.results.get(key)

    def check(self, excused: Collection[int]) -> Iterator[str]:
        """Yield a message for each job that ran twice or has a wrong result, unless an attempt in `excused` executed it."""
        for key, tokens in self.executions.items():
            if len(tokens) > 1 and not any(token in excused for token in tokens):
                yield f"{key} was executed under each of the tokens {tokens}"
        for key, result in self.reported:
            if len(self.executions.get(key, ())) <= 1 and result != self.results.get(key):
                yield f"{key} has the stored result {result}, which the provider did not give"


class Delivery:
    """One call of the flow. `choose_session` returns the session for each acquire."""

    def __init__(
        self, provider: Provider, keys: list[str], choose_session: Callable[[], Session]
    ) -> None:
        self._provider = provider
        self._keys = keys
        self._choose_session = choose_session
        self._session = choose_session()
        self._grant: Mapping[str, Any] = {}

    async def call(self) -> None:
        """Deliver the job once. Every end of the call is a return, because the job is delivered again anyway."""
        key, is_lookup = self._keys[0], self._provider.rng.chance(VERIFYING_SHARE)
        response = await self._acquire(is_lookup=is_lookup)
        is_in_doubt = response is not None and response.code == "in_doubt"
        if response is not None and is_in_doubt and response.body["closed"]["by"] == "pending":
            self._session, is_lookup = self._choose_session(), True
            response = await self._acquire(is_lookup=True)
        if response is None:
            return
        if response.code is not None:
            self._take_refusal(response)
            return
        grant = self._grant = response.body
        if not is_lookup and grant.get("doubt_age_ms") is not None:
            if not await self._mark("lookup"):
                return
            is_lookup = True
        must_ask = is_lookup or grant.get("recovering") is not None
        if must_ask and (answer := self._provider.look_up(key)) is not None:
            await self._end(answer)
        elif grant.get("doubt_check_after_ms") is not None:
            await self._release("no_effect")
        else:
            await self._work(must_mark=is_lookup or bool(grant.get("unconfirmed")))

    async def _acquire(self, *, is_lookup: bool) -> Response | None:
        arguments = json.dumps({"job": self._keys[0]})
        confirms = not is_lookup and self._session.format_level >= CONFIRMED_GRANTS_LEVEL
        attempt = OnceAttemptBody(
            self._keys[0],
            recover=True,
            arguments=arguments,
            lookup=is_lookup or None,
            confirms=confirms or None,
        )
        return await self._session.acquire(self._keys, attempt=attempt)

    def _take_refusal(self, refusal: Response) -> None:
        closed = refusal.body.get("closed") or {}
        if closed.get("key") == self._keys[0] and refusal.code in ("already_done", "declined"):
            self._provider.reported.append((closed["key"], closed["result"]))

    async def _work(self, *, must_mark: bool) -> None:
        token = self._grant["token"]
        if must_mark and not await self._mark("body"):
            return
        if not self._session.holds(token):
            await self._release("unused")
            return
        answer = self._provider.execute(self._keys[0], token)
        caller = self._session.caller
        await self._session.work(token, caller.draw_ms(caller.client.mix.work_ms) / 1000)
        await self._end(answer)

    async def _end(self, answer: str) -> None:
        grant = self._grant
        if answer == PENDING:
            if await self._mark("pending", CHECK_AFTER_MS):
                await self._release(None)
        elif answer == RATE_LIMIT:
            await self._release("no_effect")
        elif answer == FAILURE:
            await self._release("failed")
        else:
            await self._session.end_hold(
                COMPLETE(self._session.id, grant["token"], answer, RETAIN_MS)
            )

    async def _mark(self, mark: Any, check_after_ms: int | None = None) -> bool:
        """Send a mark, and return whether it was acknowledged. If not, the attempt is over."""
        session = self._session
        answer = await session.call(MARK(session.id, self._grant["token"], mark, check_after_ms))
        if answer is not None and answer.code is None:
            return True
        if answer is None and mark == "body":
            await self._release("unused")
        elif answer is None or answer.code != "not_held":
            session.abandon()
        return False

    async def _release(self, outcome: str | None) -> None:
        await self._session.release(self._grant["token"], outcome)
