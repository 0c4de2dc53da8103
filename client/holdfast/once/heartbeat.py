"""Heartbeats that record when `reconcile` last ran for each key template, so that a stopped reconciler can be detected.

A heartbeat is a session that holds no lock and has the template in its owner name. Each `reconcile` run renews the session, so the
elapsed part of the lease is the heartbeat's age, by the store's clock. This needs no key, event or extra permission. All
reconcilers of a template derive the same session id, so that short-lived clients do not pile up sessions. When the lease expires,
the template is forgotten, and its in-doubt and pending keys are reported as having no reconciler.

A reconciler that falls behind says so in the owner name of a further session, which expires after a minute.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
import re
import weakref
from typing import TYPE_CHECKING, Any, Final

import msgspec

from holdfast import wire
from holdfast.errors import BadRequest, HoldfastError, Refused
from holdfast.protocol.bodies import OpenSessionBody
from holdfast.protocol.cluster.node_report import Backlog, Heartbeat, ReconcilerSummary
from holdfast.protocol.decoding import decode_response
from holdfast.protocol.requests import RenewBody, Request, SessionAgesBody
from holdfast.protocol.views import SessionAgesView
from holdfast.runtime.logs import log

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from holdfast.locks.acquiring.cluster_calls import ClusterCalls
    from holdfast.once.scheduler import Handler


OWNER_PREFIX: Final = "holdfast reconcile: "
BACKLOG_PREFIX: Final = "holdfast backlog: "
PLACEHOLDER: Final = "{}"
LEASES_MS: Final = (wire.TTL_MS_MAX, 3_600_000, 60_000)
"""How long a heartbeat is remembered. The shorter leases are for a cluster with a lower `ttl_ms_max`."""
BACKLOG_LEASE_MS: Final = 60_000
"""The TTL of the session that carries a backlog report. It lasts two heartbeats, so a template has at most three of them."""
SESSION_IDS_MAX: Final = 4
"""The number of session ids tried for a heartbeat. A restore may end a session early, and an ended session's id is refused."""
REPEAT_SECONDS: Final = 30.0
"""The time after which `reconcile` repeats its heartbeats, at its next poll or lookup."""
TEMPLATES_MAX: Final = 500
"""The most templates in a summary. Any client may open sessions, and each template slows down the count of uncovered keys."""
LISTING_SECONDS_MAX: Final = 3.0
"""The time for counting the uncovered keys of a SQL store, which must fit a Prometheus scrape."""
COMPARED_PAGES_MAX: Final = 10
"""The pages after which that count skips the prefixes of covered keys, although other templates may share them."""

_LAST_CHARACTER: Final = "\U0010ffff"
_SESSION_GONE: Final = (wire.Code.NO_SUCH_SESSION, wire.Code.SESSION_EXPIRED)
_BACKLOG_OWNER: Final = re.compile(
    BACKLOG_PREFIX + r"(\w+) (\w+)" + r" ([0-9]{1,15})" * 5 + r"(?: .*)?"
)
_failing_clients: Final[weakref.WeakSet[ClusterCalls]] = weakref.WeakSet()


class HeartbeatWriter:
    """Records in the store that `reconcile` is running for `handlers`. `now` returns the client's time in seconds."""

    def __init__(self, handlers: Iterable[Handler], now: Callable[[], float]) -> None:
        self._meters = {_build_owner(it.templates.literal_texts): it.meter for it in handlers}
        self._now = now
        self._due_at = -math.inf

    @property
    def is_due(self) -> bool:
        """Whether it is time for `reconcile` to call `write` again."""
        return self._now() >= self._due_at

    async def write(self, client: ClusterCalls) -> None:
        """Write a heartbeat for each key template. Errors are not raised, and only the first of consecutive failures is logged."""
        self._due_at = math.inf  # for the other workers of the pass
        try:
            store_ms = round((await client.status()).cluster_time * wire.MS_PER_SECOND)
            for owner, meter in self._meters.items():
                await self._write_heartbeat(client, owner, store_ms)
                if (backlog := meter.backlog) is not None:
                    words = (_hash_owner(owner), *map(str, msgspec.structs.astuple(backlog)))
                    report = BACKLOG_PREFIX + " ".join(words)
                    await self._renew_or_open(client, report, BACKLOG_LEASE_MS, store_ms)
            _failing_clients.discard(client)
        except HoldfastError as error:
            if client not in _failing_clients:
                _failing_clients.add(client)
                message = "reconcile could not write its heartbeat, so `holdfast doctor` may report it as stopped: %s"
                log.warning(message, error)
        finally:
            self._due_at = self._now() + REPEAT_SECONDS

    async def _write_heartbeat(self, client: ClusterCalls, owner: str, store_ms: int) -> None:
        for lease_ms in LEASES_MS:
            try:
                return await self._renew_or_open(client, owner, lease_ms, store_ms)
            except BadRequest as refusal:
                if refusal.field != "ttl_ms" or lease_ms == LEASES_MS[-1]:
                    raise
        return None

    async def _renew_or_open(
        self, client: ClusterCalls, owner: str, lease_ms: int, store_ms: int
    ) -> None:
        """Renew or open the heartbeat session. Its id changes every `lease_ms`, so no session expires while its id is in use."""
        requests: list[Request] = []
        for number in range(SESSION_IDS_MAX):
            name = f"{owner} {lease_ms} {store_ms // lease_ms} {number}"
            session = hashlib.sha256(name.encode()).hexdigest()
            requests += [RenewBody(session), OpenSessionBody(lease_ms, session, owner)]
        for request in requests:
            try:
                await _send_request(client, request)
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


def _hash_owner(owner: str) -> str:
    """Return the id by which a backlog report refers to a heartbeat, whose owner name may leave no room for the figures."""
    return hashlib.sha256(owner.encode()).hexdigest()[:16]


async def _send_request(client: ClusterCalls, request: Request) -> Any:
    return await client._request_or_raise(request)  # noqa: SLF001 - sessions have no public call


def select_heartbeats(ages_ms: Iterable[tuple[str, int]]) -> list[Heartbeat]:
    """Convert (session owner, age) pairs to heartbeats. Keep the newest for each key template, and sort the list oldest first."""
    newest: dict[str, int] = {}
    backlogs: dict[str, Backlog] = {}
    for owner, age_ms in sorted(ages_ms, key=lambda each: -each[1]):
        if owner.startswith(OWNER_PREFIX):
            newest[owner] = age_ms
        elif report := _BACKLOG_OWNER.fullmatch(owner):
            backlogs[report[1]] = Backlog(report[2], *map(int, report.groups()[2:]))
    oldest_first = sorted(newest.items(), key=lambda each: (-each[1], each[0]))[:TEMPLATES_MAX]
    return [
        Heartbeat(owner.removeprefix(OWNER_PREFIX), max(0, ms), backlogs.get(_hash_owner(owner)))
        for owner, ms in oldest_first
    ]


def compile_templates(heartbeats: Iterable[Heartbeat]) -> re.Pattern[str]:
    """Compile a regex that matches any key of the templates in `heartbeats`. Atomic groups keep matching time linear."""
    patterns = []
    for each in heartbeats:
        first, *later = map(re.escape, (each.template or "").split(PLACEHOLDER))
        between = "".join(f"(?>.+?{text})" for text in later[:-1])
        patterns.append(f"{first}{between}.+{later[-1]}" if later else first)
    return re.compile("|".join(patterns))


async def read_store_summary(client: ClusterCalls) -> ReconcilerSummary:
    """Read a SQL store's reconciler heartbeats, and count unsettled keys without a reconciler. The count may be a lower bound."""
    found = await _send_request(client, SessionAgesBody(wire.HEARTBEAT_OWNER_PREFIX))
    heartbeats = select_heartbeats(decode_response(found, SessionAgesView).ages_ms.items())
    covered, uncovered, is_complete = compile_templates(heartbeats), 0, True
    try:
        async with asyncio.timeout(LISTING_SECONDS_MAX):
            for by in ("in_doubt", "pending"):
                after, pages = None, 0
                while after is not None or not pages:
                    page = await client.closures(by=by, limit=wire.LIST_LIMIT_MAX, after=after)
                    uncovered += sum(not covered.fullmatch(each.key) for each in page.closed)
                    after, pages = page.next, pages + 1
                    prefix, is_whole = _find_covered_prefix(heartbeats, after or "")
                    if after and prefix is not None and (is_whole or pages >= COMPARED_PAGES_MAX):
                        after, is_complete = (
                            max(after, prefix + _LAST_CHARACTER),
                            is_complete and is_whole,
                        )
    except TimeoutError:
        is_complete = False
    return ReconcilerSummary(heartbeats, uncovered, is_complete)


def _find_covered_prefix(heartbeats: Iterable[Heartbeat], key: str) -> tuple[str | None, bool]:
    """Return the literal prefix of a reconciled key template that matches `key`, or None if there is none.

    The second value says whether that template matches every key with this prefix.
    """
    matching = [it.template or "" for it in heartbeats if compile_templates([it]).fullmatch(key)]
    parts = (each.partition(PLACEHOLDER) for each in matching)
    found = [(prefix, not rest) for prefix, placeholder, rest in parts if placeholder]
    return max(found, key=lambda each: each[1], default=(None, False))
