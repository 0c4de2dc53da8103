"""A simulated cluster for tests: the real lock table and clients, on a virtual clock and network.

Time moves only when the test advances it, from one timer to the next, with all ready tasks running in between. Each fault
is a method that takes effect when called. Only a client that is closing needs no help with its time (`closing.py`).
"""

from __future__ import annotations

import asyncio
import itertools
from dataclasses import replace
from typing import TYPE_CHECKING, Final, Self

from holdfast.api.asynchronous import AsyncClient
from holdfast.api.blocking import Client
from holdfast.api.blocking.callbacks import wrap_threaded_callback
from holdfast.locks.options import build_hooks
from holdfast.locks.settings import TIMEOUT_SECONDS, TTL_SECONDS, Ports, settings_of
from holdfast.runtime.durations import Duration, to_seconds
from holdfast.runtime.process_claims import ProcessClaim
from holdfast.stores.connection.gate import hand_overs
from holdfast.stores.memory.node import MemoryNode
from holdfast.stores.memory.transport import MemoryTransport
from holdfast.testing.clock import START_SECONDS, ClientClock, VirtualClock, VirtualTime
from holdfast.testing.closing import SimulatedAsyncClient, SimulatedClient, run_clocks_ahead
from holdfast.testing.link import REQUEST_TYPES, FaultInjectingTransport, LinkState, ScheduledLoss
from holdfast.wire import MS_PER_SECOND

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable
    from contextlib import AbstractContextManager

    from holdfast.locks.grant import Grant
    from holdfast.testing.link import CallName, LossDirection


ENDPOINTS: Final = "http://n1.test,http://n2.test,http://n3.test"
"""Three fake addresses of the same lock table, so that a client can fail over."""
SETTLE_TURNS: Final = 100
"""The event loop iterations that let all ready tasks finish; ten times the client's longest chain."""
SETTLE_ROUNDS_MAX: Final = 1_000
"""How often those iterations are repeated while queued calls move on. Tasks that poll without a pause would never end."""
START_WALL_MS: Final = 1_767_225_600_000
"""The history timestamp at which a simulation starts: 1 January 2026, 00:00 UTC."""
RUN_SECONDS_MAX: Final = 3600.0
"""The default limit on virtual time in `Cluster.run`."""
TIMER_STEPS_MAX: Final = 100_000
"""The maximum number of timer steps in one advance, which catches loops that sleep for no time."""
SETTLE_SECONDS: Final = 10.0
"""The real-time limit for a blocking client's event loop to run its ready tasks."""


class Cluster:
    """An in-memory cluster whose time and faults a test controls. Nodes, disks and Raft are not simulated.

    To simulate a kill, call `settle`, pause the client, and let its lease expire. Advancing the time does not wait for your own
    threads or sockets, so synchronize with them through a `threading.Event`.

    A partitioned or paused client needs the time to advance when it releases a lock, as at the end of a `with` block. Closing never
    needs that, but the locks of such a client then stay held until their lease ends.
    """

    def __init__(self) -> None:
        self._time = VirtualTime()
        self._clock = VirtualClock(self._time)
        self._node = MemoryNode(self._clock, wall_ms=self._wall_ms)
        self._claim = ProcessClaim("holdfast.testing.Cluster")
        self._link_states: dict[AsyncClient | Client, LinkState] = {}
        self._losses: list[ScheduledLoss] = []
        self._numbers = itertools.count(1)

    # -- clients

    def connect(
        self,
        *,
        ttl: Duration = TTL_SECONDS,
        owner: str | None = None,
        timeout: Duration = TIMEOUT_SECONDS,
        on_at_risk: Callable[[Grant, float], object] | None = None,
        on_lost: Callable[[Grant], object] | None = None,
    ) -> AsyncClient:
        """Create an asynchronous client, which behaves like a separate process.

        Args:
            ttl: The lease in seconds, after which a crashed client's locks are freed.
            owner: The holder name that other clients and operators see; the default is `hostname:pid`.
            timeout: Seconds for which a call is retried, in addition to its `wait`.
            on_at_risk: Called with the grant and the seconds left when a lock is about to be lost.
            on_lost: Called with the grant when a lock is lost.

        Returns:
            A client like that of `holdfast.connect`.
        """
        hooks = build_hooks(on_at_risk, on_lost)
        settings = settings_of(ENDPOINTS, ttl=ttl, owner=owner, timeout=timeout, hooks=hooks)
        settings = replace(settings, known_cluster=None)  # all test clusters have these endpoints
        link = LinkState(ClientClock(self._time), losses=self._losses)
        client = SimulatedAsyncClient(settings, self._build_client_dependencies(link), [link])
        self._link_states[client] = link
        return client

    def connect_sync(
        self,
        *,
        ttl: Duration = TTL_SECONDS,
        owner: str | None = None,
        timeout: Duration = TIMEOUT_SECONDS,
        on_at_risk: Callable[[Grant, float], object] | None = None,
        on_lost: Callable[[Grant], object] | None = None,
    ) -> Client:
        """Create a blocking client. Run a call that waits in another thread, and repeat `advance_sync(1)` until it returns.

        Args:
            ttl: The lease in seconds, after which a crashed client's locks are freed.
            owner: The holder name that other clients and operators see; the default is `hostname:pid`.
            timeout: Seconds for which a call is retried, in addition to its `wait`.
            on_at_risk: Called with the grant and the seconds left when a lock is about to be lost.
            on_lost: Called with the grant when a lock is lost.

        Returns:
            A client like that of `holdfast.connect_sync`.
        """
        hooks = build_hooks(wrap_threaded_callback(on_at_risk), wrap_threaded_callback(on_lost))
        settings = settings_of(ENDPOINTS, ttl=ttl, owner=owner, timeout=timeout, hooks=hooks)
        settings = replace(settings, known_cluster=None)  # all test clusters have these endpoints
        link = LinkState(ClientClock(self._time), losses=self._losses)
        client = SimulatedClient(settings, lambda: self._build_client_dependencies(link), [link])
        self._link_states[client] = link
        return client

    # -- time

    def now(self) -> float:
        """Return the current virtual time in seconds."""
        return self._time.now()

    async def sleep(self, seconds: Duration) -> None:
        """Sleep in virtual time, as a replacement for `asyncio.sleep` in the code under test.

        Args:
            seconds: How long to sleep.
        """
        await self._clock.sleep_until(self._time.now() + to_seconds(seconds))

    async def advance(self, seconds: Duration) -> None:
        """Advance the virtual time, running renewals, expiries and timeouts in order.

        Args:
            seconds: How far to advance.

        Raises:
            ValueError: `seconds` is negative.
        """
        await self.settle()
        for instant in self._iter_timer_due_times(seconds):
            self._time.move_to(instant)
            await self.settle()

    def advance_sync(self, seconds: Duration) -> None:
        """Advance the virtual time from code without an event loop, for blocking clients.

        Args:
            seconds: How far to advance.

        Raises:
            ValueError: `seconds` is negative.
        """
        self._run_ready_tasks_on_other_loops(None)
        for instant in self._iter_timer_due_times(seconds):
            self._time.move_to(instant)
            self._run_ready_tasks_on_other_loops(None)

    async def run[T](self, work: Awaitable[T], *, limit: Duration = RUN_SECONDS_MAX) -> T:
        """Await `work`, advancing the virtual time whenever all tasks are blocked.

        Args:
            work: The awaitable to run.
            limit: The maximum virtual time to advance, in seconds.

        Returns:
            The result of `work`.

        Raises:
            TimeoutError: `work` did not finish within `limit`.
        """
        task = asyncio.ensure_future(work)
        limit = to_seconds(limit)
        end = self._time.now() + limit
        try:
            await self.settle()
            while not task.done():
                due = self._time.next_due(end)
                if due is None:
                    raise TimeoutError(
                        f"the awaitable did not finish within {limit:g} s of virtual time"
                    )
                self._time.move_to(due)
                await self.settle()
        finally:
            task.cancel()
        return task.result()

    async def settle(self) -> None:
        """Run all ready tasks without advancing the virtual time."""
        own = asyncio.get_running_loop()
        await _run_ready_tasks()
        if any(loop is not own for loop in self._time.loops()):
            await asyncio.to_thread(self._run_ready_tasks_on_other_loops, own)
            await _run_ready_tasks()

    # -- faults

    def expire(self, grant: Grant) -> None:
        """Expire a grant's session on the cluster, without notifying its client.

        Args:
            grant: The hold whose lease ends.

        Raises:
            ValueError: The hold has already ended.
        """
        hold = self._node.query_table(lambda machine: machine.state.holds.get(grant.token))
        if hold is None:
            raise ValueError(f"cannot expire token {grant.token}: its hold has already ended")
        self._node.expire_session(hold.session)

    def pause(self, client: AsyncClient | Client) -> None:
        """Freeze a client like a suspended process: it sends nothing, receives nothing and runs no timers.

        The code under test can still run, like a process that has resumed without noticing the pause.

        Args:
            client: A client of this cluster.
        """
        self._link_state_of(client).clock.stop()

    def resume(self, client: AsyncClient | Client) -> None:
        """Resume a paused client and fire its overdue timers.

        Args:
            client: A client of this cluster.
        """
        self._link_state_of(client).clock.go_on()

    def partition(self, client: AsyncClient | Client) -> None:
        """Drop all messages between a client and the cluster until `heal` is called.

        Args:
            client: A client of this cluster.
        """
        self._link_state_of(client).start_partition()

    def heal(self) -> None:
        """End all network partitions. Dropped messages stay lost."""
        for link in self._link_states.values():
            link.end_partition()

    def lose_reply(
        self, client: AsyncClient | Client | None = None, call: CallName = "acquire", times: int = 1
    ) -> None:
        """Drop the responses to upcoming requests, which still take effect.

        Args:
            client: The affected client. None means any client.
            call: The kind of request, such as `"acquire"`, `"release"` or `"renew"`.
            times: The number of messages to drop.

        Raises:
            ValueError: The call or the client is unknown.
        """
        self._schedule_message_drop(client, call, "reply", times)

    def lose_request(
        self, client: AsyncClient | Client | None = None, call: CallName = "acquire", times: int = 1
    ) -> None:
        """Drop upcoming requests before they reach the cluster.

        Args:
            client: The affected client. None means any client.
            call: The kind of request, such as `"acquire"`, `"release"` or `"renew"`.
            times: The number of messages to drop.

        Raises:
            ValueError: The call or the client is unknown.
        """
        self._schedule_message_drop(client, call, "request", times)

    def mend(self) -> None:
        """Clear all faults: heal partitions, resume clients and cancel scheduled message losses."""
        self._losses.clear()
        for link in self._link_states.values():
            link.end_partition()
            link.clock.go_on()

    # -- inspection

    def held(self) -> dict[str, int]:
        """Return the token of each held key; for a shared key, that of its first holder."""
        locks, _ = self._node.query_table(lambda machine: machine.locks("", None, _HELD_KEYS_MAX))
        return {each.key: each.holders[0].token for each in locks if each.holders}

    def waiting(self, key: str) -> int:
        """Count the acquires that wait for a key.

        Args:
            key: The key to inspect.

        Returns:
            The length of the key's queue.
        """
        return len(self._node.query_table(lambda machine: machine.lock(key)).waiters)

    # -- closing

    def close(self) -> None:
        """Clear all faults and close the blocking clients. Use `async with` to close asynchronous clients too."""
        self.mend()
        for client in list(self._link_states):
            if isinstance(client, Client):
                client.close()
        self._link_states.clear()

    def _wind_down(self) -> AbstractContextManager[None]:
        """Clear all faults, and return a block in which the clients' calls end although nobody advances the time."""
        self.mend()
        return run_clocks_ahead(list(self._link_states.values()))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.mend()
        for client in list(self._link_states):
            if isinstance(client, AsyncClient):
                await client.aclose()
        await asyncio.to_thread(self.close)

    def __repr__(self) -> str:
        return f"<holdfast.testing.Cluster at {self._time.now():g}s clients={len(self._link_states)} held={len(self.held())}>"

    # -- helpers

    def _build_client_dependencies(self, link: LinkState) -> Ports:
        number = next(self._numbers)
        ids = itertools.count(1)
        return Ports(
            clock=link.clock,
            draw=lambda: 0.5,
            new_session_id=lambda: f"client-{number:04d}-session-{next(ids):04d}",
            # The table uses the cluster's clock, which is never paused.
            transport=FaultInjectingTransport(
                MemoryTransport(self._node, self._clock, self._claim), link
            ),
        )

    def _wall_ms(self) -> int:
        return START_WALL_MS + round((self._time.now() - START_SECONDS) * MS_PER_SECOND)

    def _link_state_of(self, client: AsyncClient | Client) -> LinkState:
        link = self._link_states.get(client)
        if link is None:
            raise ValueError(
                "the client does not belong to this cluster; create it with `Cluster.connect`"
            )
        return link

    def _schedule_message_drop(
        self,
        client: AsyncClient | Client | None,
        call: CallName,
        direction: LossDirection,
        times: int,
    ) -> None:
        if call not in REQUEST_TYPES:
            raise ValueError(f"call must be one of {', '.join(REQUEST_TYPES)}; not {call!r}")
        link = None if client is None else self._link_state_of(client)
        self._losses += [ScheduledLoss(REQUEST_TYPES[call], direction, link)] * times

    def _iter_timer_due_times(self, seconds: Duration) -> Iterable[float]:
        """Yield the time of each timer within `seconds`, then the end time.

        Timers are looked up lazily, because the tasks of one step may set new ones.
        """
        seconds = to_seconds(seconds)
        if not seconds >= 0:
            raise ValueError(f"cannot advance time by {seconds!r} s; pass 0 or more")
        end = self._time.now() + seconds
        for _ in range(TIMER_STEPS_MAX):
            due = self._time.next_due(end)
            if due is None:
                yield end
                return
            yield due
        raise RuntimeError(
            f"more than {TIMER_STEPS_MAX} timers fired in {seconds:g} s; check for a loop with very short sleeps"
        )

    def _run_ready_tasks_on_other_loops(self, own: asyncio.AbstractEventLoop | None) -> None:
        for loop in self._time.loops():
            if loop is not own and loop.is_running():
                asyncio.run_coroutine_threadsafe(_run_ready_tasks(), loop).result(SETTLE_SECONDS)


_HELD_KEYS_MAX: Final = 1_000_000
"""The maximum number of keys that `Cluster.held` lists."""


async def _run_ready_tasks() -> None:
    """Let the ready tasks finish, including the calls that a client admits from its queues meanwhile."""
    for _ in range(SETTLE_ROUNDS_MAX):
        before = hand_overs[0]
        for _ in range(SETTLE_TURNS):
            await asyncio.sleep(0)
        if hand_overs[0] == before:
            return
