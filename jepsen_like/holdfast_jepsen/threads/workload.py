"""A workload of threads that share one blocking client, with faults injected at random source lines, and its invariants.

A "body" is the application code that runs under a lock, or under `once`, the client's run-once decorator. The invariants are:

* No request of the client frees a key while a body is running under it, or while a transaction keeps it.
* No body starts under a lock that the client knows to be lost, and no body of `once` runs twice.
* No lock is leaked: the only holds left at the end are those that the client reported as lost, which will expire.
* One thread at a time has an unreleased `acquire_lock` of a key, lost or not. Its release leaves nothing in the client.
* Each release correctly reports whether a body has run under the lock.
* The client never reports more remaining lease time than the lock table has.
* `once` returns the result of the body's only execution, and stores it. An exception listed in `no_effect` frees the key.
* An uncontended key is never refused as held. That would happen if the event loop retried a thread's request as a new request.
"""

from __future__ import annotations

import contextvars
import dis
import functools
import gc
import importlib
import logging
import random
import sys
import threading
import warnings
from collections import Counter
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from unittest.mock import patch

import holdfast
from holdfast.api.blocking import direct_stream, loop_thread, thread_streams
from holdfast.locks.options import build_hooks
from holdfast.locks.sessions import holds
from holdfast.locks.settings import Ports, Settings
from holdfast.locks.transactions.keeping import watch_session
from holdfast.table.operations import ForceRelease, Release
from holdfast_jepsen.threads.network import ENDPOINTS, LoopTransport, Network
from holdfast_jepsen.threads.node import ObservedNode
from holdfast_jepsen.threads.scheduler import (
    ScheduledLock,
    ScheduledLoop,
    ScheduledQueue,
    Scheduler,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from types import FrameType

    from holdfast.table.operations import Operation

TTL_SECONDS: Final = 30.0
WAIT_SECONDS: Final = 0.2
TIMEOUT_SECONDS: Final = 1.5
SETTLE_SECONDS: Final = 6.0
"""The time for background releases after the last call. It is far below the TTL, so that no expiry hides a stranded lock."""
HANG_SECONDS: Final = 600.0
DIRECT_STREAMS_CHANCE: Final = 0.7
NETWORK_FAULT_CHANCES: Final = (0.0, 0.05, 0.3, 0.3)
"""The chances that a request has a fault, of which each seed takes one."""
DRIFT_MARGIN: Final = 0.008
"""The fraction of a lease that a client must not rely on, because two clocks may drift apart."""
BODY_ERRORS: Final = (None, None, None, None, "declined", "before charging", "after charging")
FAULT_IN_BODY_CHANCE: Final = 0.25
"""The chance that the fault of a seed comes inside a body, and not at a line of the client."""
CALLS_PER_THREAD: Final = 3
LINES_PER_THREAD: Final = 700
"""The approximate number of traced lines that one thread executes, over which the faults are spread."""
EVENTS_PER_THREAD: Final = 300
"""The approximate number of points in one thread's calls at which a signal handler can run."""
SIGNAL_AT_WAIT_CHANCE: Final = 0.25
"""The chance that a signal comes just before or after a wait for the event loop, where a result changes hands."""
BLIND_LINES_MAX: Final = 15
"""The most lines between the client's last check of a lock and the body. A loss in these lines counts as a loss in the body."""

FAULTS: Final = (*["close"] * 4, *["outage"] * 3, "expiry", "session end", "force", "pause")
SIGNALS: Final = ("interrupt", "handler locks", "")
CALLS: Final = ("block", "reentered block", "own session", "acquire_lock", "locked", *["once"] * 3)
FIRST_LOSS_SEED: Final = 500_000
"""From this seed to the next kind, all threads call `acquire_lock` for one key, and often lose it."""
LOSSES: Final = ("force", "force", "session end", "expiry")
LOSS_CHANCE: Final = 0.5
RELEASING_HANDLER: Final = "handler releases"
EVENTS_PER_HOLD: Final = 80
"""The approximate number of points at which a signal handler can run between an `acquire_lock` and the end of its release."""
FIRST_TRANSACTION_SEED: Final = 1_000_000
"""The seeds from this one on also take locks with `transaction=`. The others run without SQLAlchemy."""

UNTRACED_MODULES: Final = ("direct_stream", "options", "wire")
"""Modules without shared state. The lock table calls some of them under its mutex, where a switch or a signal would deadlock."""

_PACKAGE: Final = Path(holdfast.__file__).parent
_TRACED_FOLDERS: Final = (
    _PACKAGE,
    _PACKAGE / "api",
    _PACKAGE / "api/blocking",
    _PACKAGE / "locks",
    _PACKAGE / "locks/acquiring",
    _PACKAGE / "locks/sessions",
)


class Declined(Exception):
    """Raised by the workload's run-once function to signal that it failed without any side effect, so that it may run again."""


class BodyError(Exception):
    """Raised by the workload's run-once function to simulate a failure after which its side effect may or may not have happened."""


@dataclass
class Report:
    """The invariant violations of one simulated run, and how often each fault and outcome occurred in it."""

    violations: list[str] = field(default_factory=list)
    reached: Counter[str] = field(default_factory=Counter)
    lines: int = 0


def run_seed(seed: int) -> Report:
    """Simulate threads that share one client, with the schedule and faults that `seed` determines, and return the report."""
    _start_watching_sqlalchemy()
    was_collecting = gc.isenabled()
    gc.disable()  # a finalizer would run at a line that no seed determines
    logging.disable(logging.ERROR)
    try:
        return contextvars.Context().run(lambda: _Run(seed).run())  # without holds of earlier seeds
    finally:
        logging.disable(logging.NOTSET)
        if was_collecting:
            gc.enable()


def _start_watching_sqlalchemy() -> None:
    """Install the SQLAlchemy listeners before the run. Installing them during a process's first run would change its schedule.

    Every seed needs that, because a lock takes further steps in a process that has imported SQLAlchemy.
    """
    from sqlalchemy.orm import Session  # slow to import

    importlib.import_module("holdfast.api.blocking.transaction_lock")
    watch_session(Session(), is_async=False)


def check_seeds(seeds: Iterable[int]) -> list[str]:
    """Simulate the seeds in order until one violates an invariant, and return its violations, or an empty list if none does.

    Each message includes the command that reproduces it.
    """
    with warnings.catch_warnings():
        # An interrupt may come after a coroutine or a socket was created, and before it was stored.
        warnings.filterwarnings("ignore", "coroutine .* was never awaited", RuntimeWarning)
        warnings.filterwarnings("ignore", "unclosed <", ResourceWarning)
        try:
            for seed in seeds:
                if violations := run_seed(seed).violations:
                    command = f"python -m holdfast_jepsen.threads {seed}"
                    return [f"{each} (repeat it with `{command}`)" for each in violations]
        finally:
            gc.collect()
    return []


def _is_closing_generator(frame: FrameType) -> bool:
    """Return whether an exception is being thrown into a suspended generator.

    The profiler reports this as a call, but CPython runs no signal handler at that point.
    """
    return dis.opname[frame.f_code.co_code[frame.f_lasti]] == "YIELD_VALUE"


@functools.cache
def _is_traced(filename: str) -> bool:
    """Return whether the scheduler may switch threads inside this source file: true for client modules with shared state."""
    path = Path(filename)
    is_shared = path.parent in _TRACED_FOLDERS
    return is_shared and path.stem not in UNTRACED_MODULES


class _Run:
    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        self.scheduler = Scheduler(rng, _is_traced)
        self.node = ObservedNode(self.scheduler, self.check_freed)
        self.report = Report()
        self.network = Network(self.node, self.scheduler, rng, self.report.reached)
        self.callers: Counter[str] = Counter()
        """The number of calls that have begun for each key."""
        self.forced_keys: set[str] = set()
        """The keys that an operator took from a holder, which may still charge beside its successor."""
        self.results: dict[str, list[int]] = {}
        """The results of each charged key, which are unique. Only a forced key may have several."""
        self.returned: dict[str, int] = {}
        """The result that the first successful call of each key has returned."""
        self.running: Counter[int] = Counter()
        self.used: set[int] = set()
        """The tokens under which a body has begun."""
        self.worked: set[int] = set()
        """The used tokens under which more than a lookup has run. A lookup has no effect, so its hold may end as unused."""
        self.body_faults: dict[int, Callable[[], None]] = {}
        """The faults to inject inside a body, by the number of tokens used so far."""
        self.lost: set[int] = set()
        self.kept: set[int] = set()
        """The tokens that a transaction has kept."""
        self.busy_threads = rng.choice((2, 3))
        # Few kinds of calls in each seed: a rare race needs several threads at the same step.
        self.calls, self.keys = rng.sample(CALLS, 2), rng.choice((3, 100))
        if seed >= FIRST_TRANSACTION_SEED:
            self.calls.append("transaction")
        self.signals: tuple[str, ...] = SIGNALS
        self.loses_locks = FIRST_LOSS_SEED <= seed < FIRST_TRANSACTION_SEED
        if self.loses_locks:
            self.calls, self.keys = ["acquire_lock"], 1
            self.signals = (*SIGNALS, "interrupt", RELEASING_HANDLER)
        self.unreleased: dict[str, threading.Thread] = {}
        """The thread that has got each key from `acquire_lock`, and has not begun to release it."""
        self.own_keys: dict[threading.Thread, str] = {}
        """The key of each thread, from its `acquire_lock` until its release has returned."""
        self.body_seconds: tuple[float, ...] = (0.0, 0.0, 0.0, 0.005)
        self.must_close = self.has_ended = False
        hooks = build_hooks(None, lambda grant: self.lost.add(grant.token))
        settings = Settings(ENDPOINTS, ttl=TTL_SECONDS, timeout=TIMEOUT_SECONDS, hooks=hooks)
        sessions = (f"{number:032}" for number in range(1000))

        def build_ports() -> Ports:
            return Ports(self.scheduler, rng.random, sessions.__next__, LoopTransport(self.network))

        self.client = holdfast.Client(settings, build_ports)
        recover = self.recover if rng.random() < 0.5 else None
        # Without `transaction=False`, a seed would run differently in a process that has imported Django.
        once = self.client.once(
            "{key}",
            wait=WAIT_SECONDS,
            recover=recover,
            verify=False,
            no_effect=Declined,
            transaction=False,
        )
        self.charge = once(self.charge_body)
        self.locked = self.client.locked("{key}", wait=WAIT_SECONDS)(self.locked_body)

    def run(self) -> Report:
        scheduler, rng = self.scheduler, self.rng
        with self.replace_blocking_calls():
            self.work_once("once", "warm-up")
            # After `close`, a transaction's release takes this lock on a second loop. A real lock would stop the scheduler.
            cores: Any = self.client._ensure_loop_thread().client._cores
            cores._mutex = ScheduledLock(scheduler)
            if rng.random() < DIRECT_STREAMS_CHANCE:
                parents: Any = self.network.parents
                self.client._ensure_loop_thread().driver._streams._parents = parents
            self.network.fault_chance = rng.choice(NETWORK_FAULT_CHANCES)
            first, count = scheduler.lines + 1, self.busy_threads
            fault = functools.partial(self.inject, rng.choice(FAULTS))
            if rng.random() < FAULT_IN_BODY_CHANCE:
                self.body_faults[len(self.used) + 1 + rng.randrange(count)] = fault
            else:
                scheduler.actions[first + rng.randrange(count * LINES_PER_THREAD)] = fault
            threads = [scheduler.new_thread(each) for each in (*[self.work] * count, self.close)]
            for thread in threads:
                thread.start()
            if not scheduler.wait(lambda: not self.busy_threads, HANG_SECONDS):
                self.report.violations.append("a call never returned")
            scheduler.actions.clear()
            self.network.heal()
            scheduler.wait(seconds=SETTLE_SECONDS)
            self.check_end()
            self.must_close = True
            threads[-1].join(HANG_SECONDS)
            self.has_ended = True
            for thread in threads:
                thread.join(HANG_SECONDS)
                threading.Thread.join(thread, 1.0)
        self.network.close()
        self.report.violations += self.network.violations
        self.report.lines = scheduler.lines
        return self.report

    def replace_blocking_calls(self) -> ExitStack:
        """Patch the client's threads, queues, lock, event loop and sockets with simulated ones that the scheduler controls.

        Closing the returned stack undoes the patches.
        """
        scheduler, stack = self.scheduler, ExitStack()
        for owner, name, value in (
            (loop_thread, "ClientThread", scheduler.new_thread),
            (loop_thread, "SimpleQueue", lambda: ScheduledQueue(scheduler)),
            (loop_thread, "_new_loop", lambda: ScheduledLoop(scheduler)),
            (direct_stream, "_connect", self.network.connect),
            (thread_streams, "CALLS_BEFORE_OPENING", 0),
            (holds, "_registries", set()),  # without the clients of earlier seeds
            (self.client, "_starting", ScheduledLock(scheduler)),
        ):
            stack.enter_context(patch.object(owner, name, value))
        return stack

    # -- faults

    def inject(self, fault: str) -> None:
        self.report.reached[fault] += 1
        self.body_seconds = (0.0, 0.1, 0.1, 0.1)  # long enough to outlast what the fault sets off
        node = self.node
        if fault in ("close", "outage", "pause"):
            self.network.spare_last_requests()
        if fault == "close":
            self.must_close = True
        elif fault in ("outage", "expiry"):
            self.scheduler.time += TTL_SECONDS
            node.outage_seconds += TTL_SECONDS if fault == "outage" else 0.0
        elif fault == "pause":
            self.scheduler.time += TTL_SECONDS * self.rng.uniform(0.3, 0.75)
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
        """Arrange for a simulated signal handler to interrupt the calling thread once, at a random point in the client's code.

        The point is one at which CPython runs real handlers: the start of a function, or the return from a C function. An empty
        `signal` arranges nothing.
        """
        is_at_wait = self.rng.random() < SIGNAL_AT_WAIT_CHANCE
        left = self.rng.randrange(CALLS_PER_THREAD * 2 if is_at_wait else EVENTS_PER_THREAD)
        if signal == RELEASING_HANDLER and not is_at_wait:
            left %= EVENTS_PER_HOLD

        def on_event(frame: FrameType, event: str, _: object) -> None:
            nonlocal left
            if signal == RELEASING_HANDLER and threading.current_thread() not in self.own_keys:
                return
            is_place = event in ("call", "c_return") and _is_traced(frame.f_code.co_filename)
            is_wait = frame.f_code is ScheduledQueue.get.__code__ and event in ("call", "return")
            if (is_place and not is_at_wait) or is_wait:
                left -= 1
                if left < 0 and not _is_closing_generator(frame):
                    sys.setprofile(None)
                    self.handle_signal(signal)

        if signal:
            sys.setprofile(on_event)

    def handle_signal(self, signal: str) -> None:
        self.report.reached[signal] += 1
        if signal == "interrupt":
            raise KeyboardInterrupt
        self.scheduler.undisturbed_since = self.scheduler.lines
        if signal == RELEASING_HANDLER:
            self.release_by_key(self.own_keys[threading.current_thread()])
        else:
            with suppress(holdfast.HoldfastError), self.client.lock("handler") as grant:
                self.run_body(grant, is_checked=False)  # no line of a handler is counted
        self.scheduler.undisturbed_since = self.scheduler.lines

    # -- callers

    def work(self) -> None:
        rng = self.rng
        self.arm_signal(rng.choice(self.signals))
        for _ in range(CALLS_PER_THREAD):
            self.work_once(rng.choice(self.calls), str(rng.randrange(self.keys)))
        sys.setprofile(None)
        self.busy_threads -= 1
        self.scheduler.wait(
            lambda: self.has_ended
        )  # the finalizers of a thread run outside its turns

    def work_once(self, kind: str, name: str) -> None:
        key = "payments/" + name if kind == "once" else name
        self.callers[key] += 1
        self.network.begin_call()
        try:
            self.call(kind, key)
        except (holdfast.HoldfastError, KeyboardInterrupt, Declined, BodyError) as error:
            self.report.reached[type(error).__name__] += 1
            self.check_error(key, error)
        except Exception as error:  # noqa: BLE001 - reported as a violation
            self.report.violations.append(f"a call raised {error!r}")

    def call(self, kind: str, key: str) -> None:
        client, wait = self.client, self.rng.choice((0.0, WAIT_SECONDS))
        if kind == "once":
            self.check_result(key, self.charge(key))
        elif kind == "locked":
            self.locked(key)
        elif kind == "acquire_lock":
            self.hold_without_block(key, wait)
        elif kind == "transaction":
            self.hold_for_transaction(key, wait)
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
        thread = threading.current_thread()
        if not self.client.acquire_lock(key, wait):
            is_lost = key in self.unreleased and not self.node.held_tokens()
            self.report.reached.update(["refused by a lost lock"] * is_lost)
            return
        if self.unreleased.setdefault(key, thread) is not thread:
            self.report.violations.append(f"two threads have an unreleased acquire_lock of {key}")
        self.own_keys[thread] = key
        try:
            grant = self.client.grant_of(key)
            if grant is not None and self.unreleased.get(key) is thread:
                if self.loses_locks and self.rng.random() < LOSS_CHANCE:
                    loss = functools.partial(self.inject, self.rng.choice(LOSSES))
                    self.body_faults[len(self.used) + 1] = loss
                self.run_body(grant, is_checked=False)
            self.release_by_key(key)
        except KeyboardInterrupt:
            self.release_by_key(key)
            raise
        finally:
            del self.own_keys[thread]

    def release_by_key(self, key: str) -> None:
        """Release `key`, whether or not its lock is lost. After a signal, this may be the thread's second release."""
        if self.unreleased.get(key) is threading.current_thread():
            del self.unreleased[key]
        self.client.release_lock(key)

    def hold_for_transaction(self, key: str, wait: float) -> None:
        """Take `key`, and then again with another key. Each hold counts as a running body until the transaction ends."""
        from sqlalchemy.orm import Session  # slow to import, and few seeds need it

        sys.setprofile(None)  # SQLAlchemy does not survive an interrupt in its listeners
        tokens: list[int] = []
        with Session() as session:
            session.begin()
            try:
                for keys in ([key], [key, f"{key}/part"], [f"{key}/part", key]):
                    with self.client.lock(keys, wait=wait, transaction=session) as grant:
                        tokens.append(grant.token)
                        self.kept.add(grant.token)
                        self.running[grant.token] += 1
                        self.run_body(grant, is_checked=False)
                self.scheduler.wait(seconds=self.rng.choice(self.body_seconds))
            finally:
                self.running.subtract(tokens)
            end = self.rng.choice((session.commit, session.rollback))
            self.report.reached[end.__name__] += 1
            end()

    def charge_body(self, key: str) -> int:
        error = self.rng.choice(BODY_ERRORS)
        if error in ("declined", "before charging"):
            self.used.add(holdfast.current_grant().token)
        if error == "declined":
            raise Declined
        if error == "before charging":
            raise BodyError
        if key in self.results and key not in self.forced_keys:
            self.report.violations.append(f"the body of once ran twice for {key}")
        result = sum(map(len, self.results.values())) + 1
        self.results.setdefault(key, []).append(result)
        self.run_body(None)
        if "reentered block" in self.calls:
            with self.client.lock(key, reentrant=True) as grant:
                self.run_body(grant)
        if error == "after charging":
            raise BodyError
        return result

    def recover(self, key: str) -> int | holdfast.NotDone:
        self.report.reached["recover"] += 1
        self.run_body(None, is_lookup=True)
        return self.results[key][-1] if key in self.results else holdfast.NOT_DONE

    def locked_body(self, key: str) -> None:
        self.run_body(None)

    def run_body(
        self, grant: holdfast.Grant | None, *, is_checked: bool = True, is_lookup: bool = False
    ) -> None:
        scheduler, profile = self.scheduler, sys.getprofile()
        sys.setprofile(None)
        with scheduler.atomic():
            grant = grant or holdfast.current_grant()
            could_know = scheduler.lines - scheduler.undisturbed_since > BLIND_LINES_MAX
            if is_checked and could_know and grant.is_lost:
                self.report.violations.append(f"a body started under the lost token {grant.token}")
            self.check_lease(grant)
        self.running[grant.token] += 1
        self.used.add(grant.token)
        if not is_lookup:
            self.worked.add(grant.token)
        if (fault := self.body_faults.pop(len(self.used), None)) is not None:
            fault()
        scheduler.wait(seconds=self.rng.choice(self.body_seconds))
        self.running[grant.token] -= 1
        self.report.reached["body"] += 1
        sys.setprofile(profile)

    # -- invariants

    def check_freed(self, tokens: set[int], operation: Operation) -> None:
        if isinstance(operation, ForceRelease):
            self.forced_keys.update([operation.key] if tokens else [])
        else:
            self.report.violations += [
                f"{type(operation).__name__} freed token {token} under a running body"
                for token in sorted(tokens)
                if self.running[token]
            ]
        if isinstance(operation, Release) and operation.token in tokens:
            self.check_outcome(operation.token, getattr(operation, "outcome", "clean"))

    def check_outcome(self, token: int, outcome: str) -> None:
        if outcome == "unused" and token in self.worked:
            self.report.violations.append(f"token {token} was released as unused after its body")
        # An interrupted caller may have had the grant, and release it before its body begins.
        has_signal = self.report.reached["interrupt"] or self.report.reached[RELEASING_HANDLER]
        if outcome == "clean" and token not in self.used and not has_signal:
            self.report.violations.append(
                f"token {token} had no body, and was released as finished"
            )

    def check_lease(self, grant: holdfast.Grant) -> None:
        left = self.node.remaining_lease(grant.token)
        if left is not None and (promised := grant.remaining()) > left * (1 - DRIFT_MARGIN):
            self.report.violations.append(
                f"token {grant.token} is trusted for {promised:.3f} s, and expires in {left:.3f} s"
            )

    def check_result(self, key: str, result: int) -> None:
        if result not in self.results.get(key, ()):
            self.report.violations.append(f"{key} returned {result}, which no body has returned")
        if result != (first := self.returned.setdefault(key, result)):
            self.report.violations.append(f"{key} returned {first}, and then {result}")
        if not self.node.query_table(functools.partial(_is_done, key)):
            self.report.violations.append(f"{key} returned a result that is not stored")

    def check_error(self, key: str, error: BaseException) -> None:
        reached = self.report.reached
        may_meet_old_session = reached["outage"] or reached["pause"]
        is_alone = self.callers[key] == 1 and not may_meet_old_session
        if isinstance(error, holdfast.KeyHeld) and is_alone:
            self.report.violations.append(f"{key} was refused to its only caller: {error}")
        has_fault = self.network.fault_chance or any(map(reached.get, (*FAULTS, "interrupt")))
        is_declined = isinstance(error, Declined) and is_alone and not has_fault
        if is_declined and not self.node.query_table(functools.partial(_is_free, key)):
            self.report.violations.append(f"{key} was declined, and is not free")

    def check_end(self) -> None:
        violations = self.report.violations
        stranded = self.node.held_tokens() - self.lost
        if self.must_close:  # a closed client may leave the keys of a transaction to expire
            stranded -= self.kept
        if stranded:
            violations.append(f"the tokens {sorted(stranded)} are stranded")
        if not self.must_close:
            claims = self.client._ensure_loop_thread().core.holds.claims
            blocked = [key for key in self.callers if claims.find(key) is not None]
            violations += [f"{key} stays blocked in the client" for key in blocked]
        if self.node.query_table(lambda machine: len(machine.state.waiters)):
            violations.append("a waiter is stranded")
        for key in self.results:
            if self.node.query_table(functools.partial(_is_free, key)):
                violations.append(f"{key} was charged, and a duplicate would run its body twice")


def _is_free(key: str, machine: Any) -> bool:
    return machine.state.find_occupant(key) is None


def _is_done(key: str, machine: Any) -> bool:
    closed = machine.lock(key).closed
    return closed is not None and closed.by == "done"
