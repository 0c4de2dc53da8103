"""Decides which key `reconcile` looks up next, and when. A single pass and the running reconciler share this I/O-free scheduler.

A *handler* is one key template of one client. A driver in `passes.py` starts what `start_reads` and `start_turn` return, reports
each end, and sleeps until `find_wake_time`. Only the driver's own task or thread may call the scheduler.

Invariants:
* Doubts come before checks, and handlers take turns. In a running reconciler, neither kind waits for ever.
* A lookup is never interrupted to free its worker. It only stops counting against `concurrency`:

      time 0    a lookup of handler A starts, and its provider does not answer
      time 5    the lookup no longer holds up other handlers
      time 10   it hangs: that counts as a failure, and A goes on with its next key
"""

from __future__ import annotations

import itertools
import math
from collections import OrderedDict
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, cast

from holdfast.errors import LockLost
from holdfast.once.backlog import WINDOW_SECONDS, LoadMeter
from holdfast.once.due_keys import DueKeys, QueuedKey, rank_repeated_last
from holdfast.once.reconcile import KeyLookup, find_reason_to_wait, is_repeated, report_pending
from holdfast.once.restoring import ArgumentsUnavailable, restore_calls
from holdfast.once.stuck_log import NEEDS_A_PERSON
from holdfast.results.parsing import parse_closed_key
from holdfast.results.reconciliation import ReconciledKey, Reconciliation
from holdfast.runtime.boot_clock import boot_seconds
from holdfast.runtime.logs import log
from holdfast.runtime.warning_summary import WarningSummary
from holdfast.wire import MS_PER_SECOND

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from holdfast.locks.keys.key_templates import KeyTemplates
    from holdfast.once.due_keys import Sweep
    from holdfast.once.reconcile import BoundFunctions, ReconcileOptions
    from holdfast.protocol.views import ClosedKeyView
    from holdfast.results.closed import Closure, Doubt
    from holdfast.wire import DoubtView, Due


DOUBT_TURNS_MAX: Final = 9
"""The doubts in a row after which a running reconciler makes one check."""
YIELD_SECONDS: Final = 5.0
PROBE_YIELD_SECONDS: Final = 1.0
"""The times after which a lookup, and a probe of a failing handler, no longer holds up other handlers."""
HANG_FACTOR: Final = 3
HANG_SECONDS_MIN: Final = 10.0
HANG_SECONDS_MAX: Final = 30.0
"""A lookup hangs after `HANG_FACTOR` times its handler's usual time, within these bounds. The minimum exceeds a wait for a lock."""
HANGING_MAX: Final = 16
"""The lookups of one handler beyond `concurrency`. Each may occupy a thread and a connection."""
FAILURES_TOLERATED: Final = 5
"""The different keys that may fail in a row before their handler counts as failing."""
REST_SECONDS_MIN: Final = 0.1
REST_SECONDS_MAX: Final = 20.0
"""The rest of a failing handler doubles between these. A poll and two rests fit into a minute."""
PASS_FAILURES_MAX: Final = 12
"""The failures in a row after which a single pass gives a handler up. The rests before them take six seconds."""
STORE_PAUSE_SECONDS_MAX: Final = 60.0
"""While a store is unreachable, the pause of its handlers doubles up to this, or stays at `every` if that is longer."""
ENDED_KEYS_MAX: Final = 2_000
"""The ended turns that a handler remembers in order to skip outdated entries. It exceeds the length of all its queues."""
LATE_START_SECONDS_MAX: Final = 0.01
"""The lateness of a timer that the next starts make up for, so that a high `rate` is reached."""

HANG_MESSAGE: Final = (
    "the lookup of %r has not ended after %.0f s; give the calls to the provider a timeout"
)

_NEUTRAL_OUTCOMES: Final = frozenset({"busy", "changed", "no_arguments"})
"""The outcomes that say nothing about the provider."""


class Handler:
    """The queues, the running lookups and the health of one key template of one client."""

    def __init__(
        self, client: Any, functions: BoundFunctions, templates: KeyTemplates, every: float | None
    ) -> None:
        self.client: Any = client
        self.functions: BoundFunctions = functions
        """All functions of the client, because a key may fit several templates."""
        self.templates: KeyTemplates = templates
        self.keys: DueKeys = DueKeys(every)
        self.meter: LoadMeter = LoadMeter()
        self.running: dict[str, Turn] = {}
        self.ended_at: OrderedDict[str, float] = OrderedDict()
        self.last_turns: dict[Due, int] = {"doubts": -1, "checks": -1}
        self.usual_seconds: float = 0.0
        self.failures: int = 0
        self.rest_until: float = -math.inf
        self.failed_at: float = -math.inf
        self.answered_at: float = -math.inf
        self._failed_keys: set[str] = set()

    @property
    def is_failing(self) -> bool:
        """Whether so many lookups have failed in a row that the handler only makes probes, one at a time."""
        return self.failures > FAILURES_TOLERATED

    def count_failure(self, turn: Turn, now: float) -> None:
        """Count a failed or hanging lookup towards the handler's backoff.

        A key that has already failed does not count again, nor does a lookup that started before the backoff.
        """
        self.failed_at = now
        if not (turn.is_probe if self.is_failing else turn.closed.key not in self._failed_keys):
            return
        if not self.is_failing:
            self._failed_keys.add(turn.closed.key)
        self.failures += 1
        if self.is_failing:
            doublings = min(self.failures - FAILURES_TOLERATED - 1, 32)
            self.rest_until = now + min(REST_SECONDS_MIN * 2**doublings, REST_SECONDS_MAX)

    def count_answer(self, seconds: float, now: float) -> None:
        """Count a lookup that the provider has answered after `seconds`, and end the rest."""
        self.failures, self.rest_until, self.answered_at = 0, -math.inf, now
        self._failed_keys.clear()
        self.usual_seconds = (
            (3 * self.usual_seconds + seconds) / 4 if self.usual_seconds else seconds
        )

    def is_down(self, since: float) -> bool:
        """Return whether the handler has had only failing or hanging lookups from `since` on."""
        hanging = sum(each.is_hanging for each in self.running.values())
        is_resting = self.is_failing and (hanging > 0 or self.failed_at > since)
        return (is_resting or hanging > HANGING_MAX) and self.answered_at < since


@dataclass(eq=False, slots=True)
class Turn:
    """One key's turn. A worker calls `plan_lookup`, runs the lookup if there is one, and sets `report` and `error`."""

    handler: Handler
    closed: Closure
    options: ReconcileOptions
    started_at: float
    yields_at: float
    hangs_at: float
    is_probe: bool
    is_given_up: bool
    is_hanging: bool = False
    has_lookup: bool = False
    report: ReconciledKey | None = None
    error: Exception | None = None

    def plan_lookup(self) -> KeyLookup | None:
        """Return the key's lookup. If the key must be skipped, return None, and set `report` unless it is no function's key."""
        closed, doubt = self.closed, cast("Doubt", self.closed.doubt)
        try:
            calls = restore_calls(self.handler.functions, closed.key, doubt.arguments)
        except ArgumentsUnavailable as error:
            self.report = ReconciledKey(closed.key, "no_arguments", str(error))
            return None
        if not calls:
            return None
        self.report = find_reason_to_wait(closed, self.options.older_than)
        if self.report is None and self.is_given_up:
            detail = f"it was not looked up, because its handler's last {PASS_FAILURES_MAX} lookups failed"
            self.report = ReconciledKey(closed.key, "backoff", detail)
        if self.report is not None:
            return None
        for each in calls:
            each.call.client = self.handler.client
        self.has_lookup = True
        return KeyLookup(closed, calls, self.options)


class Scheduler:
    """The state of a reconciler that polls each `every` seconds or, without `every`, of one pass over the keys of `add_keys`."""

    def __init__(
        self,
        functions_by_client: Mapping[Any, BoundFunctions],
        options: ReconcileOptions,
        every: float | None = None,
    ) -> None:
        self.options: ReconcileOptions = options
        self.every: float | None = every
        self.is_stopped: bool = False
        """Set this, from any thread, to start nothing more."""
        self.reports: list[ReconciledKey] = []
        """The outcomes so far. The driver of a running reconciler must take them away."""
        self.handlers_by_client: dict[Any, list[Handler]] = {}
        """The handlers, with the most specific template first."""
        for client, functions in functions_by_client.items():
            by_text = {tuple(it.templates.literal_texts): it.templates for it, _ in functions}
            texts = sorted(by_text, key=lambda each: -len("".join(each)))
            handlers = [Handler(client, functions, by_text[each], every) for each in texts]
            self.handlers_by_client[client] = handlers
        self._handlers = [it for each in self.handlers_by_client.values() for it in each]
        self._store_pauses: dict[Any, tuple[float, float]] = {}
        self._turn_numbers = itertools.count()
        self._next_start_at = -math.inf
        self._doubt_turns = self._total = 0
        self._logged_errors: set[type] = set()
        self._warnings = WarningSummary(boot_seconds)

    @property
    def has_keys(self) -> bool:
        """Whether a key waits for its turn."""
        return any(sweep.queue for each in self._handlers for sweep in each.keys.sweeps)

    @property
    def running(self) -> list[Turn]:
        """The turns that have started and not ended."""
        return [turn for each in self._handlers for turn in each.running.values()]

    @property
    def is_finished(self) -> bool:
        """Whether the scheduler will start nothing more."""
        return self.is_stopped or (self.every is None and not self.has_keys)

    def summarize(self) -> Reconciliation:
        """Return the reports of a single pass, sorted by key."""
        return Reconciliation(tuple(sorted(self.reports, key=lambda each: each.key)))

    # -- keys

    def list_prefixes(self, client: Any) -> list[str]:
        """Return the non-overlapping prefixes of all keys of the functions of `client`."""
        found = {each.templates.prefix for each in self.handlers_by_client[client]}
        return sorted(each for each in found if not each.startswith(tuple(found - {each})))

    def add_keys(self, client: Any, listed: Iterable[ClosedKeyView]) -> None:
        """Queue the open keys of `client` for a single pass, and report those that are pending and not due."""
        pending, queued = [], []
        for key, view in {each.key: each for each in listed}.items():
            handler, values = self._find_handler(client, key)
            if handler is None:
                continue
            doubt = cast("DoubtView", view.doubt)  # a listing has the details of every open key
            # Only its arguments tell whether a key with a further slash belongs to a longer template.
            if doubt.check_after_ms and not doubt.recovering and "/" not in "".join(values):
                pending.append(report_pending(key, doubt.check_after_ms / MS_PER_SECOND))
            else:
                is_check = doubt.check_after_ms is not None and not doubt.note
                sweep = handler.keys.checks if is_check else handler.keys.doubts
                queued.append((parse_closed_key(view), sweep))
        self._total += len(pending) + len(queued)
        for closed, sweep in sorted(queued, key=lambda it: (rank_repeated_last(it[0]), it[0].key)):
            sweep.queue.append(QueuedKey(closed, math.inf))
        for report in pending:
            self._add_report(report)

    def drop_keys(self, client: Any) -> None:
        """End a single pass for `client`, whose store has failed."""
        for handler in self.handlers_by_client[client]:
            for sweep in handler.keys.sweeps:
                sweep.queue.clear()

    def start_reads(self, now: float) -> list[tuple[Handler, Sweep]]:
        """Return the sweeps whose next page the driver must read and pass to `add_page`."""
        handlers = [each for each in self._handlers if self._can_use_store(each, now)]
        return [(each, sweep) for each in handlers for sweep in each.keys.start_reads(now)]

    def add_page(
        self, handler: Handler, sweep: Sweep, page: list[Closure], cursor: str | None, now: float
    ) -> None:
        """Queue the keys of `page` that belong to `handler` and need not wait."""
        ready = [
            each
            for each in page
            if self._find_handler(handler.client, each.key)[0] is handler
            and find_reason_to_wait(each, self.options.older_than) is None
        ]
        handler.keys.add_page(sweep, ready, len(page), cursor)
        if sweep is handler.keys.census and cursor is None:
            self._measure_load(handler, handler.keys.doubt_count, sweep.first_lookup_count, now)

    def _find_handler(self, client: Any, key: str) -> tuple[Handler | None, list[str]]:
        for handler in self.handlers_by_client[client]:
            if (values := handler.templates.split_key(key)) is not None:
                return handler, values
        return None, []

    # -- stores that fail

    @property
    def has_paused_client(self) -> bool:
        """Whether a store has failed, and has not answered since."""
        return bool(self._store_pauses)

    def pause_client(self, client: Any, now: float) -> float | None:
        """Pause the handlers of `client`, whose store has failed. Return the seconds, or None if they are paused already."""
        until, last = self._store_pauses.get(client, (now, 0.0))
        if now < until:
            return None
        seconds = max(self.every or 0.0, min(2 * last, STORE_PAUSE_SECONDS_MAX))
        self._store_pauses[client] = (now + seconds, seconds)
        return seconds

    def resume_client(self, client: Any, now: float) -> bool:
        """Record that the store of `client` has answered, and return whether that ends a series of pauses."""
        is_over = client in self._store_pauses and self._store_pauses[client][0] <= now
        return is_over and bool(self._store_pauses.pop(client))

    def _can_use_store(self, handler: Handler, now: float) -> bool:
        return not self.is_stopped and self._store_pauses.get(handler.client, (now,))[0] <= now

    # -- turns

    def start_turn(self, now: float) -> Turn | None:
        """Return the turn that the driver must run now and pass to `end_turn`, or None."""
        running = self.running
        for turn in running:
            if now >= turn.hangs_at and not turn.is_hanging:
                turn.is_hanging = True
                turn.handler.count_failure(turn, now)
                self._warnings.warn(HANG_MESSAGE, turn.closed.key, now - turn.started_at)
        is_full = sum(now < each.yields_at for each in running) >= self.options.concurrency
        if is_full or now < self._next_start_at:
            return None
        while (choice := self._choose_handler(now)) is not None:
            handler, due = choice
            closed, read_at = handler.keys.take_key(due, is_probe=handler.is_failing)
            is_outdated = handler.ended_at.get(closed.key, -math.inf) >= read_at
            if not (is_outdated or closed.key in handler.running):
                return self._begin_turn(handler, due, closed, now)
        return None

    def _choose_handler(self, now: float) -> tuple[Handler, Due] | None:
        ready = [each for each in self._handlers if self._can_start(each, now)]
        is_time_to_check = self.every is not None and self._doubt_turns >= DOUBT_TURNS_MAX
        kinds: list[Due] = ["checks", "doubts"] if is_time_to_check else ["doubts", "checks"]
        for due in kinds:
            if waiting := [each for each in ready if each.keys.has_keys(due)]:
                handler = min(waiting, key=lambda each: each.last_turns[due])
                probed: Due = "doubts" if handler.failures % 2 else "checks"
                is_probed = handler.is_failing and handler.keys.has_keys(probed)
                return handler, probed if is_probed else due
        return None

    def _can_start(self, handler: Handler, now: float) -> bool:
        if not self._can_use_store(handler, now):
            return False
        if self._is_given_up(handler):
            return not handler.running  # a slow provider may still answer
        concurrency = self.options.concurrency
        active = sum(not each.is_hanging for each in handler.running.values())
        has_room = len(handler.running) < concurrency + HANGING_MAX
        limit = 1 if handler.is_failing else concurrency
        return has_room and active < limit and now >= handler.rest_until

    def _is_given_up(self, handler: Handler) -> bool:
        return self.every is None and handler.failures >= PASS_FAILURES_MAX

    def _begin_turn(self, handler: Handler, due: Due, closed: Closure, now: float) -> Turn:
        handler.last_turns[due] = next(self._turn_numbers)
        weight = DOUBT_TURNS_MAX if is_repeated(closed) else 1
        self._doubt_turns = 0 if due == "checks" else self._doubt_turns + weight
        is_on_time = now - self._next_start_at <= LATE_START_SECONDS_MAX
        self._next_start_at = (self._next_start_at if is_on_time else now) + 1 / self.options.rate
        patience = min(max(HANG_SECONDS_MIN, HANG_FACTOR * handler.usual_seconds), HANG_SECONDS_MAX)
        turn = handler.running[closed.key] = Turn(
            handler,
            closed,
            self.options,
            started_at=now,
            yields_at=now + (PROBE_YIELD_SECONDS if handler.is_failing else YIELD_SECONDS),
            hangs_at=now + patience,
            is_probe=handler.is_failing,
            is_given_up=self._is_given_up(handler),
        )
        return turn

    def end_turn(self, turn: Turn, now: float) -> None:
        """Record the end of `turn`, also if an error of the store has left it without a report."""
        handler, report, seconds = turn.handler, turn.report, now - turn.started_at
        del handler.running[turn.closed.key]
        handler.ended_at[turn.closed.key] = now
        handler.ended_at.move_to_end(turn.closed.key)
        if len(handler.ended_at) > ENDED_KEYS_MAX:
            handler.ended_at.popitem(last=False)
        self._count_load(handler, seconds, now)
        if not turn.has_lookup:
            self._next_start_at -= 1 / self.options.rate
        elif report is not None and report.outcome == "failed":
            if not turn.is_hanging:
                handler.count_failure(turn, now)
            is_cut_short = self.is_stopped and isinstance(turn.error, LockLost)
            if not (is_cut_short or type(turn.error) in self._logged_errors):
                self._logged_errors.add(type(turn.error))
                log.warning("reconcile has left %r in doubt", report.key, exc_info=turn.error)
        elif report is not None and report.outcome not in _NEUTRAL_OUTCOMES:
            handler.count_answer(seconds, now)
        if report is None:
            self._total -= 1
            return
        if report.outcome == "no_arguments":
            for function, _ in handler.functions:
                if function.templates is handler.templates and function.stuck_log:
                    function.stuck_log.report(report.key, NEEDS_A_PERSON, report.detail)
        self._add_report(report)

    def _add_report(self, report: ReconciledKey) -> None:
        self.reports.append(report)
        if self.options.on_progress is not None:
            self.options.on_progress(report, len(self.reports), self._total)

    def find_wake_time(self, now: float) -> float:
        """Return the next time at which the scheduler may start something, even if no read or turn ends. It may be infinite."""
        times = [self._next_start_at, *(until for until, _ in self._store_pauses.values())]
        for handler in self._handlers:
            times += [handler.rest_until, *(each.start_at for each in handler.keys.sweeps)]
            times += [at for it in handler.running.values() for at in (it.yields_at, it.hangs_at)]
        return min((each for each in times if each > now), default=math.inf)

    # -- the backlog report

    def _count_load(self, handler: Handler, seconds: float, now: float) -> None:
        handler.meter.count_turn(seconds)
        measured_at = handler.meter.measured_at
        if self.every is None and (measured_at is None or now >= measured_at + WINDOW_SECONDS):
            doubts, checks = (
                sum(
                    find_reason_to_wait(it, self.options.older_than) is None and not is_repeated(it)
                    for it, _ in sweep.queue
                )
                for sweep in (handler.keys.doubts, handler.keys.checks)
            )
            self._measure_load(handler, doubts, checks, now)

    def _measure_load(self, handler: Handler, doubts: int, checks: int, now: float) -> None:
        meter, meters = handler.meter, [each.meter for each in self._handlers]
        is_failing = meter.measured_at is not None and handler.is_down(meter.measured_at)
        meter.measure(now, doubts, checks, meters, self.options, is_failing=is_failing)
