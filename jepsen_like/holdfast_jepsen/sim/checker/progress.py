"""Checks that a client which reaches a connected majority gets events, answers and a free key in time, also during a fault.

A client *reaches a majority for a period* if one and the same majority of the voters meets these conditions throughout the period:

* Its nodes and the links between them are healthy, as `sim.checker.liveness` defines it, and they get all packets of clients.
* Nothing slows the cluster down: no link delays or loses packets, no disk is slow or was so within `RECOVERY`, and no operator
  transfers the leadership. A slow node may go on leading, so these conditions concern all nodes.

The other nodes may be dead, frozen, removed, hung on their disks, or cut off in any direction. Their faults restart no period.
A client must not wait for one of the following throughout a period of `PROGRESS_WITHIN` in which it reaches a majority:

* A free key: the grant of a key that nobody has used.
* An answer: the refusal of a held key, or the acknowledgement of a release.
* The result of a linearizable read.
* An event: that of an acknowledged grant or release, on each watch. Nor may a watch raise an error at the end of such a period.

The library hedges neither reads nor watches. They meet one fault after the other, so their period is `NEXT_FAULT_WITHIN` longer for
each fault after the first. Each node outside the majority is one fault, or two if it was both cut off and silent towards clients.

The clients use the library's default settings. Reads and watches need the product's HTTP server, so only runs on simulated sockets
have them. All periods are multiplied by the run's pace. The conditions are read from the simulated machines, not from the product.
"""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count, starmap
from typing import TYPE_CHECKING, Final

from holdfast.errors import HoldfastError, LimitReached
from holdfast.locks.settings import TIMEOUT_SECONDS
from holdfast.results.records import Restarted
from holdfast_coordinator.raft.membership.configuration import is_majority
from holdfast_jepsen.sim.checker.availability import NEVER, RECOVERY, TTL
from holdfast_jepsen.sim.net.addresses import url_of
from holdfast_jepsen.units import MILLISECOND, SECOND

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from holdfast.api.asynchronous import AsyncClient
    from holdfast.locks.watch import Watch
    from holdfast_jepsen.sim.client import SimClient
    from holdfast_jepsen.sim.cluster import Cluster
    from holdfast_jepsen.sim.node.server import Server


PROGRESS_WITHIN: Final = 5 * SECOND
NEXT_FAULT_WITHIN: Final = 3 * SECOND
LAST_EVENTS_WITHIN: Final = 20 * SECOND
"""The time for the watches to catch up at the end of a run, whatever the conditions. It covers five former members."""
POLL_INTERVAL: Final = 100 * MILLISECOND
PAUSE_SECONDS: Final = 1.0
"""The pause between two keys. It keeps the cost of these clients to a few percent of a run."""
RETRY_PAUSE_SECONDS: Final = 0.05
WATCHES: Final = 6
"""Each of three nodes has a watch on the stream and one with server-sent events. The later three watches poll."""
WATCH_POLL_SECONDS: Final = 0.7
RETURN_AFTER: Final = 5 * SECOND
"""The time after which a watch is resumed at its first node. Otherwise all watches would gather where no fault has been."""
PREFIX: Final = "progress-"
FREE_KEY, ANSWER, READ, EVENT = "a free key", "an answer", "a read's result", "an event"


@dataclass(frozen=True, slots=True)
class _DueEvent:
    """An event that every watch must get, because the cluster acknowledged its cause at the time `since`."""

    kind: str
    number: int
    since: int

    @property
    def key(self) -> str:
        return f"{PREFIX}{self.number}"


@dataclass(slots=True)
class _Watcher:
    """A client process that does nothing but watch, so that no request of its own reveals a faulty node."""

    client: SimClient
    received: set[tuple[str, str]] = field(default_factory=set)
    """The kind and the key of each received event."""
    revision: int = 0
    restarted_at_number: int = 0
    """The number of the newest key when the watch last reported that events were no longer kept."""
    checked: int = 0
    """The number of due events that have arrived, or were no longer kept."""

    def __str__(self) -> str:
        return f"the watch of {self.client.name} ({'stream' if self.client.uses_stream else 'SSE'})"


class ProgressChecker:
    """Runs one client that takes free keys and several that watch them, and reports a wait that a majority should have ended."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._pace = cluster.world.pace
        self._caller: SimClient | None = None
        self._watchers: list[_Watcher] = []
        self._number = 0
        """The number of the newest key."""
        self._awaited: tuple[str, int] | None = None
        """What the caller waits for, and since when."""
        self._due: list[_DueEvent] = []
        self._slow_until = 0
        self._unreachable_at: dict[str, int] = {}
        self._silent_at: dict[str, int] = {}
        self._cut_off_at: dict[str, int] = {}

    def start(self) -> None:
        """Start the clients and the periodic checks."""
        cluster = self._cluster
        mix = replace(
            cluster.mix, attempts=1, timeout_ns=int(TIMEOUT_SECONDS * SECOND) * self._pace
        )
        self._caller = cluster.new_client(mix)
        self._caller.start(self._take_free_keys)
        for place in range(WATCHES if cluster.tcp is not None else 0):
            self._watchers.append(watcher := _Watcher(cluster.new_client(mix)))
            watcher.client.start(partial(self._watch, watcher, place))
        self._poll()

    def stop_calls(self) -> None:
        """Kill the client that takes keys. The watches go on."""
        if self._caller is not None:
            self._caller.crash()
        self._caller = self._awaited = None

    def check_last_events(self) -> None:
        """Run the healed cluster until every watch has all its events, and report a watch that does not get them."""
        end = self._world.now + LAST_EVENTS_WITHIN * self._pace
        for watcher in self._watchers:
            while (due := self._find_missing_event(watcher)) and self._world.now < end:
                self._world.run(self._world.now + POLL_INTERVAL * self._pace)
            if due is not None:
                self._cluster.invariants.report_violation(
                    f"{watcher} never got the event '{due.kind}' of {due.key}"
                )

    def stop(self) -> None:
        """Kill all clients, which also ends the periodic checks."""
        self.stop_calls()
        while self._watchers:
            self._watchers.pop().client.crash()

    @property
    def is_judging_a_fault(self) -> bool:
        """Return whether a member is faulty now, while the clients have reached a majority for a whole period."""
        cluster = self._cluster
        is_faulty = len(cluster.liveness.find_healthy_majority(0)) < len(cluster.servers)
        return is_faulty and bool(self._find_reached_majority(PROGRESS_WITHIN))

    def record_progress(self, what: str) -> None:
        """Note in the trace that a client has got `what`: `FREE_KEY`, `ANSWER`, `READ` or `EVENT`."""
        self._world.note(f"progress: {what}")

    # The clients.

    async def _take_free_keys(self, client: SimClient) -> None:
        holder, rival = (client.connect(TTL * self._pace // MILLISECOND) for _ in range(2))
        reader = client.connect_unrecorded() if self._cluster.tcp is not None else None

        async def take_next_key() -> str | None:
            self._number += 1  # an acquire with an unknown outcome may hold the previous key
            key = f"{PREFIX}{self._number}"
            return key if await holder.acquire_lock(key) else None

        while True:
            await asyncio.sleep(PAUSE_SECONDS * self._pace)
            if (key := await self._wait_for(FREE_KEY, take_next_key)) is None:
                continue
            self._due.append(_DueEvent("granted", self._number, self._world.now))
            await self._wait_for(ANSWER, partial(rival.acquire_lock, key))
            if reader is not None:
                await self._wait_for(READ, partial(reader.is_locked, key))
            # The rival holds the key if the holder's lease has ended meanwhile.
            for library in (each for each in (holder, rival) if each.grant_of(key) is not None):
                if await self._wait_for(ANSWER, partial(library.release_lock, key)):
                    self._due.append(_DueEvent("ended", self._number, self._world.now))

    async def _wait_for[T](self, what: str, call: Callable[[], Awaitable[T | None]]) -> T | None:
        """Repeat `call` until it has a result. Return None if a limit of the lock table refuses it, which is a definite answer."""
        self._awaited = what, self._world.now
        result = None
        while result is None:
            try:
                result = await call()
            except LimitReached:
                break
            except HoldfastError as error:
                self._world.note(f"no progress: {type(error).__name__}")
            if result is None:
                await asyncio.sleep(RETRY_PAUSE_SECONDS * self._pace)
        else:
            self.record_progress(what)
        self._awaited = None
        return result

    async def _watch(self, watcher: _Watcher, place: int, client: SimClient) -> None:
        """Watch the caller's keys, alternately on the stream and with server-sent events, beginning at the member `place`."""
        libraries: dict[bool, AsyncClient] = {}
        seconds = WATCH_POLL_SECONDS if 2 * place >= WATCHES else None
        for turn in count(place):
            client.uses_stream = turn % 2 == 0
            if client.uses_stream not in libraries:
                libraries[client.uses_stream] = client.connect_unrecorded()
            watch = libraries[client.uses_stream].watch(
                PREFIX, after=watcher.revision, restart=True
            )
            members = self._cluster.names
            watch._source.endpoints.switch_to(url_of(members[place % len(members)]))
            with contextlib.closing(watch):
                return_at = self._world.now + RETURN_AFTER
                while self._world.now < return_at or self._find_missing_event(watcher):
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(seconds):
                            await self._receive_event(watcher, watch)

    async def _receive_event(self, watcher: _Watcher, watch: Watch) -> None:
        while True:
            try:
                event = await anext(watch)
                break
            except HoldfastError as error:
                self._check_wait(f"{watcher} raised {type(error).__name__}", 0, is_hedged=False)
                await asyncio.sleep(RETRY_PAUSE_SECONDS)
        if isinstance(event, Restarted):
            watcher.restarted_at_number = self._number
        elif event.revision <= watcher.revision:
            self._cluster.invariants.report_violation(
                f"{watcher} got revision {event.revision} after {watcher.revision}"
            )
        else:
            watcher.received.add((event.kind, event.keys[0]))
            self.record_progress(EVENT)
        watcher.revision = event.revision

    # The rules.

    def _poll(self) -> None:
        if self._caller is None and not self._watchers:
            return
        self._world.after(POLL_INTERVAL * self._pace, self._poll)
        self._record_conditions()
        if self._caller is not None and self._awaited is not None:
            what, since = self._awaited
            waited = f"{self._caller.name} has waited for {what} since {since / SECOND:.1f} s"
            self._check_wait(waited, since, is_hedged=what != READ)
        for watcher in self._watchers:
            if (due := self._find_missing_event(watcher)) is not None:
                what = f"{watcher} has lacked the event '{due.kind}' of {due.key} since {due.since / SECOND:.1f} s"
                self._check_wait(what, due.since, is_hedged=False)

    def _find_missing_event(self, watcher: _Watcher) -> _DueEvent | None:
        """Return the oldest due event that has not reached `watcher`."""
        for due in self._due[watcher.checked :]:
            is_kept = due.number > watcher.restarted_at_number
            if is_kept and (due.kind, due.key) not in watcher.received:
                return due
            watcher.checked += 1
        return None

    def _check_wait(self, what: str, since: int, *, is_hedged: bool) -> None:
        """Report `what` if a client has been waiting since the time `since`, and has reached a majority for a whole period."""
        cluster, now = self._cluster, self._world.now
        for faults_max, period in enumerate(count(PROGRESS_WITHIN, NEXT_FAULT_WITHIN), 1):
            if now - since <= period * self._pace or cluster.invariants.violations:
                return
            if not (majority := self._find_reached_majority(period)):
                return
            if is_hedged or self._count_faults(majority, period) <= faults_max:
                cluster.invariants.report_violation(
                    f"{what}, although it has reached the majority "
                    f"{', '.join(majority)} for {period * self._pace // SECOND} s"
                )

    # The conditions.

    def _record_conditions(self) -> None:
        cluster, now = self._cluster, self._world.now
        for name, server in cluster.gateway.servers.items():
            if name in cluster.gateway.unreachable:
                self._unreachable_at[name] = now
            if self._is_silent(server):
                self._silent_at[name] = now
            links = (link for peer in cluster.names for link in ((name, peer), (peer, name)))
            if name not in cluster.names or any(starmap(cluster.network.is_blocked, links)):
                self._cut_off_at[name] = now
        if any(each.sync_delay for each in cluster.servers):
            self._slow_until = now + RECOVERY * self._pace
        elif cluster.network.is_slow or any(each.sync_slowdown > 1 for each in cluster.servers):
            self._slow_until = max(self._slow_until, now)

    def _is_silent(self, server: Server) -> bool:
        """Return whether the node neither answers clients nor closes their connections."""
        cluster, now = self._cluster, self._world.now
        is_frozen = server.actor is not None and server.actor.pause_ends_at > now
        is_off = cluster.tcp is not None and server.name in cluster.tcp.silent
        return is_frozen or is_off or server.name in cluster.gateway.unreachable

    def _count_faults(self, majority: list[str], period: int) -> int:
        """Return the number of faults that a read or a watch may have met outside `majority` during `period`."""
        since = self._world.now - period * self._pace
        return sum(
            1 + (min(self._silent_at.get(name, -NEVER), self._cut_off_at.get(name, -NEVER)) > since)
            for name, server in self._cluster.gateway.servers.items()
            if server.start_count and name not in majority
        )

    def _find_reached_majority(self, period: int) -> list[str]:
        """Return the names of a majority that the clients have reached for `period`, before time scaling, or an empty list."""
        cluster = self._cluster
        since = self._world.now - period * self._pace
        machines = cluster.gateway.servers.values()
        if self._slow_until > since or any(each.transfer_requested_at > since for each in machines):
            return []
        names = [
            each.name
            for each in cluster.liveness.find_healthy_majority(period)
            if self._unreachable_at.get(each.name, -NEVER) < since
        ]
        return names if is_majority(names, cluster.invariants.configurations.voters) else []
