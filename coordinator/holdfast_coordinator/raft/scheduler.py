"""Scheduling of the Raft kernel on the event loop.

A round ticks the kernel, sends messages and starts the journal's next write. A round runs in the loop iteration after a message or
a `schedule_round`, at the end of a write, and at the kernel's next deadline.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from holdfast_coordinator.raft.core.kernel import Kernel
from holdfast_coordinator.raft.engine_stats import EngineStats
from holdfast_coordinator.raft.membership.configuration import Member
from holdfast_coordinator.raft.resources import EngineResources

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping


JOURNAL_TIMER_SECONDS = 1.0
"""Interval of the journal's housekeeping and of the check whether a snapshot is due."""

STALL_FRACTION = 0.5
"""Fraction of the minimum election timeout by which a round may be late before it counts as a stall."""

BUSY_RECHECK_SECONDS = 0.01
"""Interval at which a busy node checks whether a deadline has passed."""

TIMER_SLACK_SECONDS = 0.0015
"""Delay added to each timer, because uvloop rounds to milliseconds and can fire this much too early."""

SOCKET_READ_ITERATIONS = 3
"""Event loop iterations reserved for reading sockets after a stall.

One finds the readable sockets, one reads them, and one reads the data that waited behind a full buffer.
"""

ELECTION_POSTPONEMENTS_MAX = 3
"""Maximum number of consecutive stalls that postpone an election, so that a slow node still takes part."""


class RoundScheduler:
    """Scheduler that runs the kernel's tick, sync and send rounds, and detects event loop stalls."""

    def __init__(
        self,
        resources: EngineResources,
        clock: Callable[[], float],
        fail: Callable[[Exception], None],
    ) -> None:
        self._resources = resources
        self._clock = clock
        self._fail = fail
        self._stall_seconds = resources.config.election_ms[0] / 1000 * STALL_FRACTION
        self._is_running = False
        self._is_round_scheduled = False
        self._read_iterations_left = 0
        self._postponements = 0
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = self._journal_timer_at = self.last_round_at = 0.0
        self._due_at = 0.0
        """Time of the next round if no message arrives; the timer may be set to an earlier time."""
        self._late_at = 0.0
        """Time after which the start of the next round counts as a stall."""
        self._contacts: Mapping[str, Member] = {}
        """The peers that were last passed to the network."""
        self._waiters: list[tuple[Callable[[], bool], asyncio.Future[bool]]] = []
        self.failure: Exception | None = None
        """The error with which a round has stopped the engine."""

    @property
    def running_kernel(self) -> Kernel | None:
        """The kernel, or None if the engine has not started, has stopped or has failed."""
        return self._resources.healthy_kernel if self._is_running else None

    def start(self, loop: asyncio.AbstractEventLoop, stats: EngineStats) -> None:
        """Start running rounds on `loop`, and count stalls in `stats`."""
        self._loop, self._stats = loop, stats
        self.last_round_at = now = self._clock()
        self._late_at = now + self._stall_seconds
        self._journal_timer_at = now + JOURNAL_TIMER_SECONDS
        self._is_running = True
        self.schedule_round()

    def stop(self) -> None:
        """Stop running rounds and cancel the timer."""
        self._is_running = False
        if self._timer is not None:
            self._timer.cancel()

    def schedule_round(self) -> None:
        """Schedule a round for the next iteration of the event loop."""
        if not self._is_round_scheduled and self._is_running:
            self._is_round_scheduled = True
            self._loop.call_soon(self._run_round)

    def on_write_ended(self) -> None:
        """Run a round now, because acknowledgements wait for it, unless one is scheduled."""
        if not self._is_round_scheduled and self._is_running:
            self._is_round_scheduled = True
            self._run_round()

    async def wait_until(self, condition: Callable[[], bool], seconds: float) -> bool:
        """Return whether `condition` becomes true within `seconds`, checking after every round until one fails."""
        if condition():
            return True
        future: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        waiter = condition, future
        self._waiters.append(waiter)
        try:
            async with asyncio.timeout(seconds):
                return await future
        except TimeoutError:
            return False
        finally:
            self._waiters.remove(waiter)

    def update_peer_addresses(self, kernel: Kernel) -> None:
        """Pass the kernel's current peers and their addresses to the network."""
        self._contacts = kernel.allowed_peers
        if (network := self._resources.network) is not None:
            network.set_members({name: member.raft for name, member in self._contacts.items()})

    def _run_round(self) -> None:
        kernel, network = self.running_kernel, self._resources.network
        if kernel is None or network is None:
            return
        try:
            now = self._clock()
            if self._must_read_sockets_first(kernel):
                self._loop.call_soon(self._run_round)
                return
            self._is_round_scheduled = False
            self.last_round_at = now
            kernel.tick()
            kernel.sync_and_send(network.send_messages)
            for condition, future in self._waiters:
                if not future.done() and condition():
                    future.set_result(True)
            if kernel.allowed_peers is not self._contacts:
                self.update_peer_addresses(kernel)
            while kernel.to_disconnect:
                peer = min(kernel.to_disconnect)  # a fixed order, so that a simulation repeats
                kernel.to_disconnect.remove(peer)
                network.disconnect(peer)
            if now >= self._journal_timer_at:
                self._run_housekeeping(kernel)
            self._schedule_next_round(kernel.next_deadline())
        except Exception as error:  # noqa: BLE001 - continuing after any error could violate safety
            self._stop_after_failure(error)

    def _stop_after_failure(self, error: Exception) -> None:
        self.failure = error
        self._fail(error)
        for _, future in self._waiters:
            if not future.done():
                future.set_result(False)

    def _must_read_sockets_first(self, kernel: Kernel) -> bool:
        """Return whether to delay the round so that the event loop can read pending messages.

        Applies after a stall and before any election (D25). An unread heartbeat must prevent the election, and a deposed leader
        must learn of its successor before it proposes.
        """
        if self._read_iterations_left:
            self._read_iterations_left -= 1
            return self._read_iterations_left > 0
        has_stalled = self._clock() > self._late_at
        if has_stalled:
            self._stats.stalls += 1
            self._postponements += 1
            if self._postponements <= ELECTION_POSTPONEMENTS_MAX:
                kernel.postpone_election()
        else:
            self._postponements = 0
        if has_stalled or kernel.is_election_due:
            self._read_iterations_left = SOCKET_READ_ITERATIONS
        return self._read_iterations_left > 0

    def _schedule_next_round(self, deadline: float | None) -> None:
        """Schedule a round at the kernel's deadline or the next housekeeping, whichever is earlier."""
        now = self._clock()
        until = self._journal_timer_at
        if deadline is not None and deadline < until:
            until = deadline
        self._late_at = self.last_round_at + max(until - now, 0.0) + self._stall_seconds
        if until <= now:
            self.schedule_round()
            return
        # pysyncobj compares strictly, so a round exactly at the deadline would do nothing.
        self._due_at = until + 0.001
        if self._timer is None or self._timer_at > self._due_at:
            self._set_timer(now, self._due_at)

    def _set_timer(self, now: float, at: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = at
        self._timer = self._loop.call_later(at - now + TIMER_SLACK_SECONDS, self._on_timer)

    def _on_timer(self) -> None:
        """Schedule a round if one is due, or else set the timer again.

        Deadlines usually move later, and rechecking is cheaper than resetting the timer for each move. A busy node usually has a
        near deadline between two entries, so it rechecks soon.
        """
        self._timer = None
        now = self._clock()
        if now < self._due_at:
            is_busy = now - self.last_round_at < BUSY_RECHECK_SECONDS
            recheck_at = now + BUSY_RECHECK_SECONDS if is_busy else self._due_at
            self._set_timer(now, min(recheck_at, self._due_at))
        else:
            self.schedule_round()

    def _run_housekeeping(self, kernel: Kernel) -> None:
        kernel.run_housekeeping()
        if (network := self._resources.network) is not None:
            network.idle_allowance_seconds = kernel.timing.backoff_ms / 1000
        self._journal_timer_at = self._clock() + JOURNAL_TIMER_SECONDS
        if self._resources.file_watch is not None:
            self._resources.file_watch.check()
        if self._resources.compactor is not None:
            self._resources.compactor.start_if_due()
        if self._resources.scrubber is not None:
            self._resources.scrubber.start_if_due()
