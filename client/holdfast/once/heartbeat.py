"""Heartbeats that record when `reconcile` last ran for each key template, so that a stopped reconciler can be detected.

A heartbeat is a session that holds no lock and has the template in its owner name. Each `reconcile` run renews the session, so the
elapsed part of the lease is the heartbeat's age, by the store's clock. This needs no key, event or extra permission. All
reconcilers of a template derive the same session id, so that short-lived clients do not pile up sessions. When the lease expires,
the template is forgotten, and its in-doubt and pending keys are reported as having no reconciler.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import math
import re
import weakref
from typing import TYPE_CHECKING, Any, Final

from holdfast import wire
from holdfast.errors import BadRequest, HoldfastError, Refused
from holdfast.once.function import find_once_function
from holdfast.protocol.bodies import OpenSessionBody
from holdfast.protocol.cluster.node_report import Heartbeat, ReconcilerSummary
from holdfast.protocol.decoding import decode_response
from holdfast.protocol.requests import RenewBody, Request, SessionAgesBody
from holdfast.protocol.views import SessionAgesView

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from holdfast.locking.cluster_calls import ClusterCalls

log: Final = logging.getLogger("holdfast")

OWNER_PREFIX: Final = "holdfast reconcile: "
PLACEHOLDER: Final = "{}"
LEASES_MS: Final = (wire.TTL_MS_MAX, 3_600_000, 60_000)
"""How long a heartbeat is remembered. The shorter leases are for a cluster with a lower `ttl_ms_max`."""
SESSION_IDS_MAX: Final = 4
"""The number of session ids tried for a heartbeat. A restore may end a session early, and an ended session's id is refused."""
REPEAT_SECONDS: Final = 30.0
"""The time after which a long pass repeats its heartbeats, before its next lookup."""
TEMPLATES_MAX: Final = 500
"""The most templates in a summary. Any client may open sessions, and each template slows down the count of uncovered keys."""
LISTING_SECONDS_MAX: Final = 3.0
"""The time for counting the uncovered keys of a SQL store, which must fit a Prometheus scrape."""

_SESSION_GONE: Final = (wire.Code.NO_SUCH_SESSION, wire.Code.SESSION_EXPIRED)
_failing_clients: Final[weakref.WeakSet[ClusterCalls]] = weakref.WeakSet()


class HeartbeatWriter:
    """Records in the store that `reconcile` is running for the given functions. `now` returns the client's time in seconds."""

    def __init__(
        self,
        client: ClusterCalls,
        functions: Iterable[object],
        now: Callable[[], float],
        *,
        is_async: bool,
    ) -> None:
        found = (find_once_function(each, is_async=is_async)[0] for each in functions)
        self._owners = sorted({_build_owner(each.templates.literal_texts) for each in found})
        self._client = client
        self._now = now
        self._due_at = -math.inf

    @property
    def is_due(self) -> bool:
        """Whether it is time for `reconcile` to call `write` again."""
        return self._now() >= self._due_at

    async def write(self) -> None:
        """Write a heartbeat for each key template. Errors are not raised, and only the first of consecutive failures is logged."""
        self._due_at = math.inf  # for the other workers of the pass
        try:
            store_ms = round((await self._client.status()).cluster_time * wire.MS_PER_SECOND)
            for owner in self._owners:
                await self._write_heartbeat(owner, store_ms)
            _failing_clients.discard(self._client)
        except HoldfastError as error:
            if self._client not in _failing_clients:
                _failing_clients.add(self._client)
                message = "reconcile could not write its heartbeat, so `holdfast doctor` may report it as stopped: %s"
                log.warning(message, error)
        finally:
            self._due_at = self._now() + REPEAT_SECONDS

    async def _write_heartbeat(self, owner: str, store_ms: int) -> None:
        for lease_ms in LEASES_MS:
            try:
                return await self._renew_or_open(owner, lease_ms, store_ms)
            except BadRequest as refusal:
                if refusal.field != "ttl_ms" or lease_ms == LEASES_MS[-1]:
                    raise
        return None

    async def _renew_or_open(self, owner: str, lease_ms: int, store_ms: int) -> None:
        """Renew or open the heartbeat session. Its id changes every `lease_ms`, so no session expires while its id is in use."""
        requests: list[Request] = []
        for number in range(SESSION_IDS_MAX):
            name = f"{owner} {lease_ms} {store_ms // lease_ms} {number}"
            session = hashlib.sha256(name.encode()).hexdigest()
            requests += [RenewBody(session), OpenSessionBody(lease_ms, session, owner)]
        for request in requests:
            try:
                await _send_request(self._client, request)
            except Refused as refusal:
                if refusal.code not in _SESSION_GONE or request is requests[-1]:
                    raise
            else:
                return


def _build_owner(literal_texts: Sequence[str]) -> str:
    """Return the owner name of a key template's heartbeat session. An overlong template is cut and ends with a placeholder."""
    owner = (OWNER_PREFIX + PLACEHOLDER.join(literal_texts)).encode(errors="replace")
    if len(owner) > wire.OWNER_BYTES_MAX:
        owner = owner[: wire.OWNER_BYTES_MAX - len(PLACEHOLDER)].rstrip(b"{") + PLACEHOLDER.encode()
    return owner.decode(errors="ignore")


async def _send_request(client: ClusterCalls, request: Request) -> Any:
    return await client._request_or_raise(request)  # noqa: SLF001 - sessions have no public call


def select_heartbeats(ages_ms: Iterable[tuple[str, int]]) -> list[Heartbeat]:
    """Convert (session owner, age) pairs to heartbeats. Keep the newest for each key template, and sort the list oldest first."""
    newest = dict(sorted(ages_ms, key=lambda each: -each[1]))
    oldest_first = sorted(newest.items(), key=lambda each: (-each[1], each[0]))[:TEMPLATES_MAX]
    return [Heartbeat(owner.removeprefix(OWNER_PREFIX), max(0, ms)) for owner, ms in oldest_first]


def compile_templates(heartbeats: Iterable[Heartbeat]) -> re.Pattern[str]:
    """Compile a regex that matches any key of the templates in `heartbeats`. Atomic groups keep matching time linear."""
    patterns = []
    for each in heartbeats:
        first, *later = map(re.escape, (each.template or "").split(PLACEHOLDER))
        between = "".join(f"(?>.+?{text})" for text in later[:-1])
        patterns.append(f"{first}{between}.+{later[-1]}" if later else first)
    return re.compile("|".join(patterns))


async def read_store_summary(client: ClusterCalls) -> ReconcilerSummary:
    """Read a SQL store's reconciler heartbeats, and count unsettled keys without a reconciler. A timeout cuts the count short."""
    found = await _send_request(client, SessionAgesBody(OWNER_PREFIX))
    heartbeats = select_heartbeats(decode_response(found, SessionAgesView).ages_ms.items())
    covered, uncovered = compile_templates(heartbeats), 0
    try:
        async with asyncio.timeout(LISTING_SECONDS_MAX):
            for by in ("in_doubt", "pending"):
                async for closed in client.all_closures(by=by):
                    uncovered += not covered.fullmatch(closed.key)
    except TimeoutError:
        log.info("the count of keys without a reconciler stopped after %g s", LISTING_SECONDS_MAX)
    return ReconcilerSummary(heartbeats, uncovered)
