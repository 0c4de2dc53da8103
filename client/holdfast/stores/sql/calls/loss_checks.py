"""Detection of possible data loss in a SQL store. After a loss, grants pause, a verification period starts, and tokens skip ahead.

A client checks before its first transaction on a server or file, after losing a connection, and whenever a transaction raises
`LossSuspected`. The marker, a row that records the database's identity (`losses/markers.py`), is compared with the actual database
(`Dialect`). The latest token is compared with copies kept outside the database (`losses/witnesses.py`). A client also checks when
it misses one of its holds (`reclaims.py`).

The period refuses attempts without a lookup if the store has gone back in time, or has lost a part of itself. A store that is empty
as a whole has begun anew, which is what an application's tests do to it, so its period refuses nothing. A SQLite file that was
deleted is the exception: a fresh start would have removed its witness file too.

Invariants:
* Checks that write exclude each other, and one transaction writes the pause, the period and the new marker. So a loss starts
  one of each, however many clients notice it.
* A client whose check has not committed grants nothing.
* A client that has only read records nothing. It reports what the next check will find.
* Tokens skip ahead after every restart of a server, because it may have been started from an older copy of its disk.
"""

from __future__ import annotations

import logging
import secrets
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple, cast

from msgspec.structs import replace
from sqlalchemy import select
from sqlalchemy.util import memoized_property

from holdfast.errors import Unsuitable
from holdfast.protocol.record_calls import build_periods_view
from holdfast.runtime.logs import log
from holdfast.stores import pauses
from holdfast.stores.fence_recovery import next_fence
from holdfast.stores.pauses import MissingHold, Pause, RunningPause
from holdfast.stores.sql.calls.reads import read_clock_ms
from holdfast.stores.sql.dialect import get_dialect
from holdfast.stores.sql.losses import inspection, markers
from holdfast.stores.sql.losses.markers import (
    RECORDS_LOST,
    TABLES_LOST,
    Loss,
    LossSuspected,
    Marker,
    StoredMarker,
)
from holdfast.stores.sql.losses.witnesses import Witness, Witnesses, WitnessFile
from holdfast.stores.sql.rows import move_rows, pause_rows, periods, reserved_rows
from holdfast.stores.sql.rows.server_trace import read_server_trace, replace_last_server
from holdfast.stores.sql.schema import tables
from holdfast.table.once import verification
from holdfast.table.outcomes import Granted, Imported
from holdfast.wire import PRECAUTION_PERIOD

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from sqlalchemy import Connection

    from holdfast.protocol.views import PeriodsView
    from holdfast.table.once.verification import Periods


FENCES_LOST_MAX: Final = 100_000
"""The number of tokens skipped after a restart or loss, which protects a counter that cannot follow the clock."""

_DISPLACED: Final = Loss(
    "missing_tables", "the tables were dropped from another schema", is_fresh_start=True
)
_HOLD_MISSING: Final = Loss("failover", pauses.MISSING_HOLD_REASON, is_late=True)


class _Findings:
    """The inputs of a check for lost data. `stored` is the database identity saved earlier, and `here` is the current identity."""

    def __init__(self, connection: Connection, witnesses: Witnesses) -> None:
        self.connection = connection
        self.dialect = get_dialect(connection)
        self.file = witnesses.file = self.dialect.find_witness_file(connection)
        self.witnesses = witnesses.list_seen()  # first, because other threads may go on granting
        self.file_witness = None if self.file is None else self.file.read()
        if self.file_witness is not None:
            self.witnesses.insert(0, self.file_witness)
        self.stored = reserved_rows.read_marker(connection)
        known = Marker(secrets.token_hex(8)) if self.stored is None else self.stored.marker
        self.here = self.dialect.identify_store(connection, known)
        self.pause = pause_rows.read_pause(connection, known)
        self.is_sealed = bool(connection.scalar(select(move_rows.IS_SEALED)))

    @memoized_property
    def last_token(self) -> int:
        """Read the highest token so far. This is done on demand, because a role that only reads may lack access to the counter."""
        return self.dialect.read_last_token(self.connection)


class _Checked(NamedTuple):
    """The marker, the latest pause and the seal of a move, as a client's last check has left them."""

    marker: Marker
    pause: Pause | None
    is_sealed: bool


class LossDetector:
    """One client's detector of data that the database has lost through a restore, a failover or dropped tables."""

    def __init__(self, shown: str, fence_floor: int, find_own_lease_ms: Callable[[], int]) -> None:
        """`find_own_lease_ms` returns the client's longest lease, which the database may have lost."""
        self._find_own_lease_ms = find_own_lease_ms
        self._shown = shown
        self._fence_floor = fence_floor
        self._checked: _Checked | None = None
        self._witnesses = Witnesses()

    # -- in every transaction

    def watch(self, connection: Connection) -> None:
        """Make a new transaction raise `LossSuspected` if the database's identity has changed since the last check for lost data.

        On SQLite the comparison runs at once. On a server it is part of a later statement, which saves a round trip.
        """
        checked = self._checked
        if checked is None:
            raise LossSuspected
        connection.info[markers.CHECKED_PAUSE] = checked.pause
        connection.info[markers.CHECKED_SEAL] = checked.is_sealed
        get_dialect(connection).watch(connection, checked.marker, self._witnesses)

    def note_outcome(self, outcome: object) -> None:
        """Save the token of a committed grant or import outside the database, to detect a later restore of an older copy."""
        if self._checked is not None and isinstance(outcome, Granted | Imported):
            token = outcome.token if isinstance(outcome, Granted) else outcome.floor
            self._witnesses.note(Witness(self._checked.marker.id, token))

    # -- while the database is prepared

    def confirm(self, connection: Connection) -> Callable[[], None] | None:
        """Check for lost data without writing. Return a callback to run after the commit, or None if `check` must run.

        No lock is needed: if another client records a loss meanwhile, this client's next grant notices and checks again.
        """
        found = _Findings(connection, self._witnesses)
        if (
            found.stored != StoredMarker(found.here, is_copy=False)
            or found.last_token < self._fence_floor
            or _find_step_back(found, is_new=False)
        ):
            return None
        checked = _Checked(found.here, found.pause, found.is_sealed)
        return partial(self._accept, checked, found.here.loss_token, None, None)

    def check(
        self,
        connection: Connection,
        *,
        is_new: bool,
        created: frozenset[str],
        is_displaced: bool,
        missing: MissingHold | None = None,
    ) -> Callable[[], None]:
        """Check for lost data, and act on it. Return a callback to run after the commit.

        Args:
            connection: The transaction that sets up the tables. Only one client at a time runs such a transaction.
            is_new: Whether the row of `holdfast_store` was missing.
            created: The names of the tables that were missing.
            is_displaced: Whether the address may have led to tables in another schema, which were dropped.
            missing: A hold of this client that the database lacks.
        """
        found = _Findings(connection, self._witnesses)
        loss = _find_loss(found, is_new=is_new, created=created)
        if is_new and is_displaced:
            loss = loss or _DISPLACED
        if (loss and loss.may_lack_holds) or _is_covered(found, missing):
            missing = None
        elif loss is None or loss.is_unlikely:
            loss = _HOLD_MISSING
        else:
            loss = loss._replace(may_lack_holds=True, is_late=True)
        pause = found.pause
        marker, warning = _raise_tokens(found, is_new=is_new, is_lost=loss is not None)
        if denial := found.dialect.raise_token_floor(connection, self._fence_floor):
            raise Unsuitable(denial)
        if missing is not None:
            found.dialect.raise_token_floor(connection, missing.token)
        if loss is not None:
            token = periods.change_periods(connection, partial(_start_period, loss))
            if loss == found.dialect.loss_of_new_store:
                loss = None  # it needs no warning, and imported doubts keep their ages
            else:
                now_ms = read_clock_ms(connection)
                if loss.may_lack_holds:
                    pause = self._start_pause(found, loss, token, missing, now_ms)
                marker = _record_loss(marker, loss, token, pause, now_ms)
        marker, proven = found.dialect.leave_traces(connection, marker, self._witnesses)
        if found.stored != StoredMarker(marker, is_copy=False):
            marker = reserved_rows.write_marker(connection, marker)
        return partial(
            self._accept, _Checked(marker, pause, found.is_sealed), proven, loss, warning
        )

    def _start_pause(
        self, found: _Findings, loss: Loss, token: int, missing: MissingHold | None, now_ms: int
    ) -> Pause:
        stored_ms = pause_rows.read_longest_lease_ms(found.connection)
        length_ms = pauses.choose_length_ms(max(stored_ms, self._find_own_lease_ms()))
        late_token = found.last_token if loss.is_late else 0
        if found.pause is not None and (left_ms := found.pause.measure_left_ms(now_ms)):
            length_ms, late_token = max(length_ms, left_ms), found.pause.late_token
        owner = None if missing is None else missing.owner
        pause = Pause(now_ms + length_ms, loss.reason, token, late_token, owner)
        pause_rows.write_pause(found.connection, pause)
        return pause

    def _accept(
        self, checked: _Checked, token: int, loss: Loss | None, warning: str | None
    ) -> None:
        self._witnesses.note(Witness(checked.marker.id, token))
        self._checked = checked
        if loss is not None:
            log.log(
                logging.INFO if loss.is_unlikely else logging.WARNING,
                "%s may have lost records: %s. A verification period has started, in which handlers without a lookup %s; "
                "see `holdfast verification`",
                self._shown,
                loss.reason,
                "are refused new keys" if loss.refuses else "may repeat finished work",
            )
        if warning is not None:
            log.warning("%s may repeat fences: %s", self._shown, warning)


def list_periods(connection: Connection) -> PeriodsView:
    """Return the verification periods. A client that has only read includes the period that the next check will start."""
    loss = None if markers.CHECKED_PAUSE in connection.info else _predict_loss(connection)[1]
    running, now = periods.read_periods(connection)
    return build_periods_view(_start_period(loss, running, 1, now) if loss else running, now)


def read_status(connection: Connection) -> tuple[int, RunningPause | None]:
    """Return the database's clock, and the stored pause if it is running."""
    now_ms, stored = read_clock_ms(connection), reserved_rows.read_marker(connection)
    pause = None if stored is None else pause_rows.read_pause(connection, stored.marker)
    return now_ms, pause_rows.find_running_pause(connection, pause, now_ms)


def read_token_ceiling(connection: Connection) -> int:
    """Return a number that is at least every token issued so far, even if the counter has not yet skipped those that it lost."""
    if markers.CHECKED_PAUSE in connection.info:
        return get_dialect(connection).read_last_token(connection)
    found, loss = _predict_loss(connection)
    if loss is None and (found.stored is None or found.stored.marker == found.here):
        return found.last_token
    last = _find_highest_token(found)
    return max(last + FENCES_LOST_MAX, next_fence(last, read_clock_ms(connection)))


def _predict_loss(connection: Connection) -> tuple[_Findings, Loss | None]:
    found = _Findings(connection, Witnesses())
    is_new = tables.read_version(connection) is None
    return found, _find_loss(found, is_new=is_new, created=frozenset())


def _start_period(loss: Loss, running: Periods, number: int, now_ms: int) -> Periods:
    number = PRECAUTION_PERIOD if loss.is_unlikely else number
    return verification.start_after_loss(
        running, number, now_ms, loss.cause, loss.reason, refuses=loss.refuses
    )


def _is_covered(found: _Findings, missing: MissingHold | None) -> bool:
    """Return whether no hold is missing, or another check has started the pause for it."""
    if missing is None:
        return True
    return found.pause is not None and found.pause.covers(missing, read_clock_ms(found.connection))


def _record_loss(
    marker: Marker, loss: Loss, token: int, pause: Pause | None, now_ms: int
) -> Marker:
    """Return `marker` with a loss that was found at `now_ms`, after which `pause` is the latest one."""
    is_paused = pause is not None and pause.measure_left_ms(now_ms) > 0
    marker = replace(marker, loss_ms=now_ms, is_loss_unlikely=not is_paused)
    # After an unlikely loss, another client's witness may still prove a real one.
    return marker if loss.is_unlikely else replace(marker, loss_token=token, skipped=(0, 0))


def _find_loss(found: _Findings, *, is_new: bool, created: frozenset[str]) -> Loss | None:
    """Return the first of the most serious signs of lost data, with a pause if any sign calls for one."""
    found.dialect.tune_for(found.connection, "scans")
    signs = list(_list_losses(found, is_new=is_new, created=created))
    is_paused = any(each.may_lack_holds for each in signs)
    step_back = None if is_paused else _find_step_back(found, is_new=is_new)
    if step_back is not None:
        signs.append(step_back)
    if not signs:
        return None
    loss = min(signs, key=lambda each: (each.is_unlikely, not each.refuses))
    if loss.refuses and found.stored is None and inspection.is_empty(found.connection):
        loss = _describe_empty_store(found, loss)
    is_late = step_back is not None and found.file is None  # all clients read a witness file
    return loss._replace(may_lack_holds=is_paused or step_back is not None, is_late=is_late)


def _describe_empty_store(found: _Findings, loss: Loss) -> Loss:
    """Return the `loss` of a store without a marker, keys or records: a fresh start, unless only its file was deleted."""
    if found.file_witness is None or not found.dialect.is_new_file(found.connection):
        return loss._replace(is_fresh_start=True)
    name = cast("WitnessFile", found.file).path.name
    reason = (
        f"the database was deleted, but {name} beside it was not; to start anew, delete both files"
    )
    return Loss("missing_tables", reason)


def _list_losses(found: _Findings, *, is_new: bool, created: frozenset[str]) -> Iterator[Loss]:
    """Yield the signs of lost data in the database. It has no marker if it is new, was emptied, or is of an early release."""
    connection = found.connection
    lacked_tables = is_new or bool(created & tables.metadata.tables.keys())
    if found.stored is not None:
        yield from found.dialect.list_losses(connection, found.stored, found.here)
        if lacked_tables:
            yield TABLES_LOST
        return
    has_keys = inspection.has_rows(connection, tables.locks)
    if found.here.server is not None:
        trace = read_server_trace(connection)
        # The sequence outlasts DROP TABLE and TRUNCATE.
        if trace.had_marker or (not trace.has_seen_server and not has_keys and found.last_token):
            yield TABLES_LOST
        if found.dialect.were_tables_replaced(connection):
            yield Loss("missing_tables", "the tables were dropped, or restored without their rows")
    if has_keys and lacked_tables:
        yield TABLES_LOST
    if tables.records.name in created and (
        tables.generations.name not in created or inspection.has_completed_key(connection)
    ):
        yield RECORDS_LOST
    if found.dialect.loss_of_new_store is not None:
        yield found.dialect.loss_of_new_store


def _find_step_back(found: _Findings, *, is_new: bool) -> Loss | None:
    """Return a `Loss` if the database has gone back in time, judged by the witnesses: copies of issued tokens kept outside it."""
    here = found.here
    for name, token in found.witnesses:
        # A witness file gets its token 0 before the marker is committed.
        if token < here.loss_token or (token == 0 and found.file is not None):
            continue
        if name != here.id:
            if is_new:
                return Loss("missing_tables", "the database or its tables were removed")
            # If only this client remembers another store, the present one was made anew, or serves others who lost nothing.
            is_only_remembered = (name, token) != found.file_witness
            return Loss("restore", "the database was replaced", is_fresh_start=is_only_remembered)
        if token > found.last_token or here.skipped[0] < token <= here.skipped[1]:
            return Loss("restore", f"the database lacks token {token}, which it had issued")
    if found.file is not None and here.has_witness_file and not found.file.path.exists():
        reason = f"the database may be a copy, because {found.file.path.name} is missing beside it"
        return Loss("restore", reason)
    return None


def _find_highest_token(found: _Findings) -> int:
    stored = inspection.read_highest_stored_token(found.connection)
    return max(found.last_token, stored, *[each.token for each in found.witnesses])


def _raise_tokens(found: _Findings, *, is_new: bool, is_lost: bool) -> tuple[Marker, str | None]:
    """Advance the fencing token counter past any tokens that the database may have issued and then forgotten.

    Return the updated `Marker`, and a warning if the database role lacks the privilege to advance the counter far enough.
    """
    connection, dialect, here, last = found.connection, found.dialect, found.here, found.last_token
    before = None if found.stored is None else found.stored.marker.server
    is_new_run = here.server is not None and (before is None or before.run != here.server.run)
    if not (is_lost or is_new_run or is_new):
        return here, None
    may_lack_tokens = is_lost
    if here.server is not None:
        may_lack_tokens |= replace_last_server(connection, here.server.started_us)
    if is_lost:
        last = _find_highest_token(found)
    is_skipping = may_lack_tokens and here.server is not None and last > 0
    least = last + FENCES_LOST_MAX * is_skipping
    by_clock = next_fence(last, read_clock_ms(connection)) - 1
    # A counter that skipped past the clock would not be overtaken by it after the next loss.
    floor = by_clock if by_clock > last else least
    if denial := dialect.raise_token_floor(connection, floor):
        floor = min(least, found.last_token + markers.TOKENS_DRAWN_MAX)
        dialect.raise_token_floor(connection, floor)
    warning = denial if is_lost else None
    return replace(here, skipped=(found.last_token, floor)) if is_new_run else here, warning
