"""The sweep, a background job that deletes obsolete SQL rows. All clients of a database share its schedule and progress.

Every minute a round starts, which passes over each kind of obsolete rows (`calls/obsolete_rows.py`) in batches with pauses
between them. It deletes a few thousand rows a second.

Invariants:
* One client at a time runs a batch, on a thread of its own. It claims the batch in `holdfast_store.swept_ms` and saves its progress
  in a reserved row of `holdfast_requests`, so clients that live for a single lock continue each other's work.
* Searches run in read-only transactions. A write transaction handles a bounded list of keys.
* The row of an ended lock is deleted only if `PREVIOUS_HOLDS_RETAINED` rows have higher tokens and its token is at or below the
  `previous_horizon` of every later grant. Tokens can jump and have no index, so each round samples them to find that limit.
"""

from __future__ import annotations

import asyncio
import logging
import math
from typing import TYPE_CHECKING, Final

import msgspec
from sqlalchemy import select, update
from sqlalchemy.exc import SQLAlchemyError

from holdfast.errors import Unsuitable
from holdfast.runtime.background import start_task
from holdfast.runtime.logs import log
from holdfast.stores.base import PREVIOUS_HOLDS_RETAINED, Refusal
from holdfast.stores.connection.transport import NoResponse, NotSent
from holdfast.stores.sql.calls import obsolete_rows
from holdfast.stores.sql.calls.obsolete_rows import Batch
from holdfast.stores.sql.calls.reads import read_clock_ms
from holdfast.stores.sql.dialect import get_dialect
from holdfast.stores.sql.losses.inspection import has_rows
from holdfast.stores.sql.schema.tables import locks, now_ms, requests, store
from holdfast.wire import MS_PER_SECOND, prepare_structs

if TYPE_CHECKING:
    from collections.abc import Callable

    from sqlalchemy import Connection

    from holdfast.runtime.clock import Clock
    from holdfast.runtime.threads import DaemonThreadPool
    from holdfast.stores.sql.runner.database import Database


SWEEP_EVERY_MS: Final = 60_000
"""The time between two rounds of the sweep, each of which passes over all tables."""
IDLE_SWEEP_EVERY_MS: Final = 3_600_000
"""The time between two passes over `holdfast_locks` while nothing is granted. That table has a row for every open key."""
INDEX_RETRY_SECONDS: Final = 600
"""The time after which a client tries again to add the index of due keys."""
PAUSE_MS: Final = 100
"""The time between batches. A writer that waits for SQLite's lock tries at least this often, so it cannot miss a pause."""
CLAIM_MS: Final = 10_000
"""How long others leave a batch to the client that has claimed it. A batch that runs twice does no harm."""
HOLD_OFF_MS: Final = 3_600_000
"""How far `swept_ms` is ahead of the next batch. The offset is part of the stored format, which every client must read alike."""
WARN_EVERY_SECONDS: Final = 600
"""The shortest time between two warnings of one client about a failing sweep."""
SAMPLES_RETAINED: Final = 200
"""The number of sampled tokens from which the sweep estimates its eviction limit. The estimate keeps a few percent extra rows."""
PROGRESS_SESSION: Final = "!sweep"
"""The `session` of the reserved row. No session can have this id, so no release deletes the row."""
FAILURES: Final = (NotSent, NoResponse, Refusal, SQLAlchemyError, Unsuitable)
"""The errors of a transaction that has failed."""

_SURVEY: Final = "tokens"
_PASSES: Final = (_SURVEY, *obsolete_rows.KINDS)
_FORMER_HOLDERS: Final = "former holders"
_PASSES_OVER_LOCKS: Final = (_SURVEY, "ended holds", _FORMER_HOLDERS)
_IDLE_PASSES: Final = tuple(each for each in _PASSES if each not in _PASSES_OVER_LOCKS)


class Progress(msgspec.Struct):
    """The progress of the background deletion of obsolete rows. It is stored in the database, so any client can continue the work.

    Attributes:
        started_ms: When the last round started.
        cursors: For each unfinished table scan, the key after which the scan continues.
        samples: The highest fencing tokens sampled so far, in descending order. They determine the next `evicted_token`.
        evicted_token: The rows of ended locks may be deleted up to this fencing token.
        last_full_round: The last token, `evicted_token` and the period of `IDLE_SWEEP_EVERY_MS` of the last round with all passes.
        quiet_token: The last token at the start of the previous round, or 0 if that is unknown.
    """

    started_ms: int = 0
    cursors: dict[str, str] = {}
    samples: list[int] = []
    evicted_token: int = 0
    last_full_round: list[int] = []
    quiet_token: int = 0

    def start_round(self, batch: Batch) -> None:
        """Start each pass that is not running, but none over `holdfast_locks` that can find nothing new."""
        situation = [batch.last_token, batch.evicted_token, batch.now_ms // IDLE_SWEEP_EVERY_MS]
        passes = _IDLE_PASSES if situation == self.last_full_round else _PASSES
        quiet_token = self.last_full_round[0] if self.last_full_round else 0
        if quiet_token != self.quiet_token:
            passes = (*passes, _FORMER_HOLDERS)
        self.cursors = dict.fromkeys(passes, "") | self.cursors
        self.last_full_round = situation
        self.quiet_token = quiet_token
        self.started_ms = batch.now_ms

    def move_cursor(self, name: str, after: str | None) -> None:
        """Save `after` as the cursor of the table scan `name`, or mark the scan as finished if `after` is None."""
        if after is None:
            del self.cursors[name]
        else:
            self.cursors[name] = after


class Sweeper:
    """One client's worker for deleting obsolete rows. Store calls start a batch when it is due, and never wait for it."""

    def __init__(
        self, database: Database, thread: DaemonThreadPool, clock: Clock, shown: str
    ) -> None:
        """Create a sweeper that runs its batches on `thread`. `shown` names the store in the log."""
        self._transact = database.transact
        self._thread = thread
        self._clock = clock
        self._shown = shown
        self._due_at = math.inf
        self._warned_at = -math.inf
        self._index_tried_at = -math.inf
        self._task: asyncio.Task[None] | None = None
        self._is_closed = False

    def start_if_due(self) -> None:
        """Start deleting obsolete rows in the background, if the next batch is due and this client is not already deleting."""
        if self._clock.now() < self._due_at or self._is_closed:
            return
        if self._task is None or self._task.done():
            first = self._thread.submit(self.run_batch)
            self._task = start_task(self._continue_round(first), "sweep")

    def start_index_build(self, add_index: Callable[[], str | None]) -> None:
        """Run `add_index` in the background, unless it ran recently. If it returns a remedy, log that and try no more."""

        def build() -> None:
            try:
                if (remedy := add_index()) is None:
                    return
                self._index_tried_at = math.inf
            except FAILURES as error:
                remedy = f"adding it has failed, and will be tried again: {error}"
            message = (
                "%s lacks the index holdfast_records_due, so reconcile scans all open keys; %s"
            )
            log.warning(message, self._shown, remedy)

        if self._clock.now() - self._index_tried_at >= INDEX_RETRY_SECONDS and not self._is_closed:
            self._index_tried_at = self._clock.now()
            self._thread.submit(build)

    def close(self) -> None:
        """Stop deleting obsolete rows. A batch that has started still finishes, so that short-lived clients help to clean up."""
        self._is_closed = True
        if self._task is not None:
            self._task.cancel()
        self._thread.close()

    async def _continue_round(self, batch: asyncio.Future[int]) -> None:
        while await asyncio.shield(batch) <= PAUSE_MS:
            await self._clock.sleep_until(self._due_at)
            batch = self._thread.submit(self.run_batch)

    # -- on a thread

    def read_schedule(self) -> None:
        """Read from the database when the next cleanup batch is due, so that no cleanup thread is started before then."""
        try:
            swept_ms, wait_ms = self._transact(_read_schedule, read_only=True)
            if swept_ms == 0 and not self._transact(has_rows, locks, read_only=True):
                wait_ms = SWEEP_EVERY_MS  # the store is new
                self._transact(_reschedule, swept_ms, wait_ms)
        except FAILURES as error:
            self._report_failure("tables", error)
            wait_ms = SWEEP_EVERY_MS
        self._due_at = self._clock.now() + wait_ms / MS_PER_SECOND

    def run_batch(self) -> int:
        """Delete one batch of obsolete rows, if it is due and no other client has claimed it. Return the milliseconds to wait."""
        wait_ms = SWEEP_EVERY_MS
        try:
            wait_ms = self._claim_and_run_batch()
        except FAILURES as error:
            self._report_failure("tables", error)
        finally:
            self._due_at = self._clock.now() + max(wait_ms, PAUSE_MS) / MS_PER_SECOND
        return wait_ms

    def _claim_and_run_batch(self) -> int:
        swept_ms, wait_ms = self._transact(_read_schedule, read_only=True)
        if 0 < wait_ms <= PAUSE_MS:
            return wait_ms
        claim = None if wait_ms > 0 else self._transact(_claim_batch, swept_ms)
        if claim is None:
            return max(wait_ms, CLAIM_MS)
        claimed_ms, progress, batch = claim
        self._advance_passes(progress, batch)
        wait_ms = PAUSE_MS if progress.cursors else SWEEP_EVERY_MS
        self._transact(_save_progress, claimed_ms, progress, wait_ms)
        return wait_ms

    def _advance_passes(self, progress: Progress, batch: Batch) -> None:
        """Advance each unfinished scan for obsolete rows by one batch. A failed scan restarts next round; other scans continue."""
        # A pass through a backlog outlasts its round, and must not hold up the next pass over the other tables.
        if not progress.cursors or abs(batch.now_ms - progress.started_ms) >= SWEEP_EVERY_MS:
            progress.start_round(batch)
        cursors = progress.cursors
        progress.cursors = {name: cursors[name] for name in _PASSES if name in cursors}
        for name in list(progress.cursors):
            try:
                if name == _SURVEY:
                    self._survey_tokens(progress)
                else:
                    self._remove_rows(name, progress, batch)
            except FAILURES as error:
                self._report_failure(name, error)
                progress.move_cursor(name, None)
                progress.last_full_round = []

    def _survey_tokens(self, progress: Progress) -> None:
        """Sample the fencing tokens in the next page of `holdfast_locks`, to find the cut-off for deleting rows of ended locks."""
        step = max(1, PREVIOUS_HOLDS_RETAINED // SAMPLES_RETAINED)
        needed = max(1, math.ceil(PREVIOUS_HOLDS_RETAINED / step))
        windows_max = PREVIOUS_HOLDS_RETAINED // obsolete_rows.SURVEYED_ROWS + 1
        for _ in range(1 if progress.evicted_token else windows_max):
            after = progress.cursors[_SURVEY]
            found, last = self._run_step(obsolete_rows.sample_tokens, after, step, read_only=True)
            # Each sample stands for `step` rows at or above it, and the rest of each window is not counted.
            earlier = progress.samples if after else []
            samples = progress.samples = sorted([*earlier, *found], reverse=True)[:needed]
            limit = 0
            if len(samples) == needed:
                limit = max(0, min(samples[-1] - 1, samples[0] - PREVIOUS_HOLDS_RETAINED))
            progress.evicted_token = limit if last is None else max(limit, progress.evicted_token)
            progress.move_cursor(_SURVEY, last)
            if last is None:
                return

    def _remove_rows(self, name: str, progress: Progress, batch: Batch) -> None:
        kind = obsolete_rows.KINDS[name]
        batch = batch._replace(
            evicted_token=progress.evicted_token, quiet_token=progress.quiet_token
        )
        keys, after = self._run_step(kind.find, batch, progress.cursors[name], read_only=True)
        size = kind.keys_per_removal or max(len(keys), 1)
        parts = [keys[at : at + size] for at in range(0, len(keys), size)]
        are_unfinished = [self._run_step(kind.remove, batch, part) for part in parts]
        if not any(are_unfinished):
            progress.move_cursor(name, after)

    def _run_step[*Arguments, T](
        self,
        work: Callable[[Connection, *Arguments], T],
        *args: *Arguments,
        read_only: bool = False,
    ) -> T:
        def run_with_indexes(connection: Connection) -> T:
            get_dialect(connection).tune_for(connection, "sweep")
            return work(connection, *args)

        return self._transact(run_with_indexes, read_only=read_only)

    def _report_failure(self, what: str, error: Exception) -> None:
        level = logging.DEBUG
        if self._clock.now() - self._warned_at >= WARN_EVERY_SECONDS:
            level, self._warned_at = logging.WARNING, self._clock.now()
        message = "could not sweep the %s of %s; the tables grow until a later try succeeds: %s"
        log.log(level, message, what, self._shown, error)


def encode_schedule(due_ms: int) -> int:
    """Return the `swept_ms` that schedules the next batch for the time `due_ms`."""
    return due_ms + HOLD_OFF_MS


def decode_schedule(swept_ms: int) -> int:
    """Return the time at which the next batch is due."""
    return swept_ms - HOLD_OFF_MS


def _read_schedule(connection: Connection) -> tuple[int, int]:
    """Return the stored cleanup timestamp `swept_ms`, and the milliseconds until the next cleanup batch is due."""
    swept_ms, now = connection.execute(select(store.c.swept_ms, now_ms())).one()
    wait_ms = decode_schedule(swept_ms) - now
    is_clock_set_back = wait_ms > max(SWEEP_EVERY_MS, CLAIM_MS)
    return swept_ms, 0 if is_clock_set_back else max(0, wait_ms)


def _reschedule(connection: Connection, swept_ms: int, wait_ms: int) -> int | None:
    """Schedule the next cleanup batch in `wait_ms`, by compare-and-swap on `swept_ms`. Return the new value (None on conflict)."""
    scheduled_ms = encode_schedule(read_clock_ms(connection) + wait_ms)
    statement = update(store).where(store.c.swept_ms == swept_ms).values(swept_ms=scheduled_ms)
    return scheduled_ms if connection.execute(statement).rowcount else None


def _claim_batch(connection: Connection, swept_ms: int) -> tuple[int, Progress, Batch] | None:
    """Claim the next cleanup batch. Return the new `swept_ms`, the saved progress and the batch, or None if another client won."""
    claimed_ms = _reschedule(connection, swept_ms, CLAIM_MS)
    if claimed_ms is None:
        return None
    progress = _read_progress(connection)
    dialect = get_dialect(connection)
    limits = progress.evicted_token, dialect.rows_per_batch, dialect.read_last_token(connection)
    return claimed_ms, progress, Batch(read_clock_ms(connection), *limits)


def _save_progress(
    connection: Connection, claimed_ms: int, progress: Progress, wait_ms: int
) -> None:
    """Save the cleanup's `progress` and schedule the next batch in `wait_ms`, unless another client has taken over the cleanup."""
    if _reschedule(connection, claimed_ms, wait_ms) is not None:
        _write_progress(connection, progress)


def _read_progress(connection: Connection) -> Progress:
    query = select(requests.c.outcome).where(requests.c.session == PROGRESS_SESSION)
    try:
        return msgspec.json.decode(connection.execute(query).scalar() or "{}", type=Progress)
    except msgspec.DecodeError as error:
        log.warning("the sweep starts over, because its saved progress is unreadable: %s", error)
        return Progress()


def _write_progress(connection: Connection, progress: Progress) -> None:
    row = {"session": PROGRESS_SESSION, "request_id": 0, "names": "[]", "state": "done"}
    row["outcome"] = msgspec.json.encode(progress).decode()
    connection.execute(get_dialect(connection).build_upsert(requests, row, "outcome"))


prepare_structs(Progress)
