"""A workload of threads that share one blocking client, with faults injected at random source lines, and its invariants.

* No request of the client frees a key while a critical section (a body) runs under it.
* No body starts under a lost grant, and no body of `once` runs twice.
* No lock is stranded: at the end only holds that were reported lost remain, to expire.
"""

from __future__ import annotations

import functools
import gc
import logging
import random
import sys
import threading
from collections import Counter
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final
from unittest.mock import patch

import holdfast
from holdfast.blocking import direct_stream, loop_thread, thread_streams
from holdfast.blocking.lock import BlockingLock
from holdfast.client import Ports, Settings
from holdfast.options import build_hooks
from holdfast.table.operations import ForceRelease
from holdfast_jepsen.threads.node import DelayingTransport, ObservedNode, StreamSocket
from holdfast_jepsen.threads.scheduler import (
    ScheduledLock,
    ScheduledLoop,
    ScheduledQueue,
    Scheduler,
)

if TYPE_CHECKING:
    from types import FrameType

    from holdfast.table.operations import Operation

ENDPOINT: Final = "http://127.0.0.1:1"
"""The client's only endpoint. Nothing connects to it, because both transports are replaced."""
TTL_SECONDS: Final = 30.0
WAIT_SECONDS: Final = 0.2
SETTLE_SECONDS: Final = 2.0
"""The time for background releases after the last call. It is far below the TTL, so that no expiry hides a stranded lock."""
HANG_SECONDS: Final = 600.0
DIRECT_STREAMS_CHANCE: Final = 0.6
CALLS_PER_THREAD: Final = 3
LINES_PER_THREAD: Final = 700
"""The approximate number of traced lines that one thread executes, over which the faults are spread."""
EVENTS_PER_THREAD: Final = 300
"""The approximate number of points in one thread's calls at which a signal handler can run."""
BLIND_LINES_MAX: Final = 15
"""The lines between the client's last check and a body. A loss within them is the same as one in the body's first line."""

FAULTS: Final = (*["close"] * 4, *["outage"] * 3, "expiry", "session end", "force")
SIGNALS: Final = ("interrupt", "handler locks", "")
CALLS: Final = ("block", "reentered block", "own session", "acquire_lock", "locked", *["once"] * 3)

_PACKAGE: Final = Path(holdfast.__file__).parent


@dataclass
class Report:
    """The invariant violations of one simulated run, and how often each fault and outcome occurred in it."""

    violations: list[str] = field(default_factory=list)
    reached: Counter[str] = field(default_factory=Counter)
    lines: int = 0


def run_seed(seed: int) -> Report:
    """Simulate one client under the faults of a seed."""
    was_collecting = gc.isenabled()
    gc.disable()  # a finalizer would run at a line that no seed determines
    logging.disable(logging.ERROR)
    try:
        return _Run(seed).run()
    finally:
        logging.disable(logging.NOTSET)
        if was_collecting:
            gc.enable()


@functools.cache
def _is_traced(filename: str) -> bool:
    """Return whether a file has state that the client's threads share."""
    path = Path(filename)
    is_shared = path.parent in (_PACKAGE, _PACKAGE / "sessions", _PACKAGE / "blocking")
    return is_shared and path.stem not in ("direct_stream", "key_templates", "keys", "options")


class _Run:
    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        self.scheduler = Scheduler(rng, _is_traced)
        self.node = ObservedNode(self.scheduler, self.check_freed)
        self.report = Report()
        self.running: Counter[int] = Counter()
        self.charges: Counter[str] = Counter()
        self.lost: set[int] = set()
        self.busy_threads = rng.choice((2, 3))
        # Few kinds of calls in each seed: a rare race needs several threads at the same step.
        self.calls, self.keys = rng.sample(CALLS, 2), rng.choice((3, 100))
        self.body_seconds: tuple[float, ...] = (0.0, 0.0, 0.0, 0.005)
        self.must_close = self.has_ended = False
        hooks = build_hooks(None, lambda grant: self.lost.add(grant.token))
        settings = Settings((ENDPOINT,), ttl=TTL_SECONDS, hooks=hooks)
        sessions = (f"{number:032}" for number in range(1000))
        transport = DelayingTransport(self.node, self.scheduler, rng)
        ports = Ports(self.scheduler, rng.random, sessions.__next__, transport)
        self.client = holdfast.Client(settings, lambda: ports)
        self.charge = self.client.once("{key}", wait=WAIT_SECONDS)(self.charge_body)
        self.locked = self.client.locked("{key}", wait=WAIT_SECONDS)(self.locked_body)

    def run(self) -> Report:
        scheduler, rng = self.scheduler, self.rng
        with self.replace_blocking_calls():
            self.charge("warm-up")
            if rng.random() < DIRECT_STREAMS_CHANCE:
                parent: Any = SimpleNamespace(endpoint=ENDPOINT, peer_address=None)
                self.client._ensure_loop_thread().driver._streams._parents = {ENDPOINT: parent}
            first, count = scheduler.lines + 1, self.busy_threads
            fault = functools.partial(self.inject, rng.choice(FAULTS))
            scheduler.actions[first + rng.randrange(count * LINES_PER_THREAD)] = fault
            threads = [scheduler.new_thread(each) for each in (*[self.work] * count, self.close)]
            for thread in threads:
                thread.start()
            if not scheduler.wait(lambda: not self.busy_threads, HANG_SECONDS):
                self.report.violations.append("a call never returned")
            scheduler.actions.clear()
            scheduler.wait(seconds=SETTLE_SECONDS)
            self.check_end()
            self.must_close = True
            threads[-1].join(HANG_SECONDS)
            self.has_ended = True
            for thread in threads:
                thread.join(HANG_SECONDS)
                threading.Thread.join(thread, 1.0)
        self.report.lines = scheduler.lines
        return self.report

    def replace_blocking_calls(self) -> ExitStack:
        """Make every wait of the client go through the scheduler."""
        scheduler, stack = self.scheduler, ExitStack()
        threads = SimpleNamespace(
            Thread=scheduler.new_thread, current_thread=threading.current_thread
        )
        for owner, name, value in (
            (loop_thread, "threading", threads),
            (loop_thread, "SimpleQueue", lambda: ScheduledQueue(scheduler)),
            (loop_thread, "_new_loop", lambda: ScheduledLoop(scheduler)),
            (direct_stream, "_connect", lambda *_: StreamSocket(self.node, scheduler, self.rng)),
            (thread_streams, "CALLS_BEFORE_OPENING", 0),
            (self.client, "_starting", ScheduledLock(scheduler)),
        ):
            stack.enter_context(patch.object(owner, name, value))
        return stack

    # -- faults

    def inject(self, fault: str) -> None:
        self.report.reached[fault] += 1
        self.body_seconds = (0.0, 0.1, 0.1, 0.1)  # long enough to outlast what the fault sets off
        node = self.node
        if fault == "close":
            self.must_close = True
        elif fault in ("outage", "expiry"):
            self.scheduler.time += TTL_SECONDS
            node.outage_seconds += TTL_SECONDS if fault == "outage" else 0.0
        elif fault == "session end":
            for session in node.query_table(lambda machine: list(machine.state.sessions)):
                node.expire_session(session)
        elif fault == "force":
            for key in node.query_table(lambda machine: list(machine.state.occupants)):
                node.submit(ForceRelease(key, None, "a fault", "operator"))
        self.scheduler.suspend_current(self.rng.choice((0, 100, 10_000, 10_000)))

    def close(self) -> None:
        self.scheduler.wait(lambda: self.must_close)
        self.client.close()

    def arm_signal(self, signal: str) -> None:
        """Run a signal handler at a random one of the places at which CPython does: a function's start, or a return from C."""
        left = self.rng.randrange(EVENTS_PER_THREAD)

        def on_event(frame: FrameType, event: str, _: object) -> None:
            nonlocal left
            caller = frame.f_back.f_code.co_filename if frame.f_back else ""
            # No context manager can guard the start of its `__exit__` (docs/guide/limitations.md).
            is_unguarded = frame.f_code is BlockingLock.__exit__.__code__ and event == "call"
            is_place = event in ("call", "c_return") and _is_traced(frame.f_code.co_filename)
            is_wait = frame.f_code is ScheduledQueue.get.__code__ and event in ("call", "return")
            if (is_place and not (is_unguarded and caller == __file__)) or is_wait:
                left -= 1
                if left < 0:
                    sys.setprofile(None)
                    self.handle_signal(signal)

        if signal:
            sys.setprofile(on_event)

    def handle_signal(self, signal: str) -> None:
        self.report.reached[signal] += 1
        if signal == "interrupt":
            raise KeyboardInterrupt
        self.scheduler.undisturbed_since = self.scheduler.lines
        with suppress(holdfast.HoldfastError), self.client.lock("handler") as grant:
            self.run_body(grant, is_checked=False)  # no line of a handler is counted
        self.scheduler.undisturbed_since = self.scheduler.lines

    # -- callers

    def work(self) -> None:
        rng = self.rng
        self.arm_signal(rng.choice(SIGNALS))
        for _ in range(CALLS_PER_THREAD):
            try:
                self.call(rng.choice(self.calls), str(rng.randrange(self.keys)))
            except (holdfast.HoldfastError, KeyboardInterrupt) as error:
                self.report.reached[type(error).__name__] += 1
            except Exception as error:  # noqa: BLE001 - reported as a violation
                self.report.violations.append(f"a call raised {error!r}")
        sys.setprofile(None)
        self.busy_threads -= 1
        self.scheduler.wait(
            lambda: self.has_ended
        )  # the finalizers of a thread run outside its turns

    def call(self, kind: str, key: str) -> None:
        client, wait = self.client, self.rng.choice((0.0, WAIT_SECONDS))
        if kind == "once":
            self.charge("payments/" + key)
        elif kind == "locked":
            self.locked(key)
        elif kind == "acquire_lock":
            self.hold_without_block(key, wait)
        elif kind == "reentered block":
            with client.lock(key, wait=wait) as grant:
                self.running[grant.token] += 1
                try:
                    with client.lock(key, reentrant=True) as inner:
                        self.run_body(inner)
                finally:
                    self.running[grant.token] -= 1
        else:
            with client.lock(
                key, wait=wait, ttl=TTL_SECONDS if kind == "own session" else None
            ) as grant:
                self.run_body(grant)

    def hold_without_block(self, key: str, wait: float) -> None:
        if self.client.acquire_lock(key, wait):
            try:
                if (grant := self.client.grant_of(key)) is not None:
                    self.run_body(grant, is_checked=False)
                self.client.release_lock(key)
            except KeyboardInterrupt:
                self.client.release_lock(key)
                raise

    def charge_body(self, key: str) -> None:
        self.charges[key] += 1
        if self.charges[key] > 1:
            self.report.violations.append(f"the body of once ran twice for {key}")
        self.run_body(None)
        if "reentered block" in self.calls:
            with self.client.lock(key, reentrant=True) as grant:
                self.run_body(grant)

    def locked_body(self, key: str) -> None:
        self.run_body(None)

    def run_body(self, grant: holdfast.Grant | None, *, is_checked: bool = True) -> None:
        scheduler, profile = self.scheduler, sys.getprofile()
        sys.setprofile(None)
        with scheduler.atomic():
            grant = grant or holdfast.current_grant()
            could_know = scheduler.lines - scheduler.undisturbed_since > BLIND_LINES_MAX
            if is_checked and could_know and grant.is_lost:
                self.report.violations.append(f"a body started under the lost token {grant.token}")
        self.running[grant.token] += 1
        scheduler.wait(seconds=self.rng.choice(self.body_seconds))
        self.running[grant.token] -= 1
        self.report.reached["body"] += 1
        sys.setprofile(profile)

    # -- invariants

    def check_freed(self, tokens: set[int], operation: Operation) -> None:
        if not isinstance(operation, ForceRelease):
            self.report.violations += [
                f"{type(operation).__name__} freed token {token} under a running body"
                for token in sorted(tokens)
                if self.running[token]
            ]

    def check_end(self) -> None:
        violations = self.report.violations
        if stranded := self.node.held_tokens() - self.lost:
            violations.append(f"the tokens {sorted(stranded)} are stranded")
        if self.node.query_table(lambda machine: len(machine.state.waiters)):
            violations.append("a waiter is stranded")
        for key in self.charges:
            if self.node.query_table(functools.partial(_is_free, key)):
                violations.append(f"{key} was charged, and a duplicate would run its body twice")


def _is_free(key: str, machine: Any) -> bool:
    return machine.state.find_occupant(key) is None
