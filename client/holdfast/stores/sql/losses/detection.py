"""Detection of possible data loss in a SQL store. After a loss, a verification period starts and fencing tokens skip ahead.

A client checks before its first transaction on a server or file, after losing a connection, and whenever a transaction raises
`LossSuspected`. The marker, a row that records the database's identity (`markers.py`), is compared with the actual database
(`dialects/`). The latest token is compared with copies kept outside the database (`witnesses.py`).

Invariants:
* Checks that write exclude each other, and one transaction writes the period and the new marker. So a loss starts one period,
  however many clients notice it.
* A client whose check has not committed grants nothing.
* Tokens skip ahead after every restart of a server, because it may have been started from an older copy of its disk.
"""

from __future__ import annotations

import logging
import secrets
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

import sqlalchemy as sa
from msgspec.structs import replace

from holdfast.errors import Unsuitable
from holdfast.stores.fence_recovery import next_fence
from holdfast.stores.sql.calls.reads import read_clock_ms
from holdfast.stores.sql.dialects import get_dialect
from holdfast.stores.sql.losses import inspection, markers
from holdfast.stores.sql.losses.markers import (
    RECORDS_LOST,
    TABLES_LOST,
    Loss,
    LossSuspected,
    Marker,
    StoredMarker,
)
from holdfast.stores.sql.losses.witnesses import Witness, Witnesses
from holdfast.stores.sql.rows import periods, reserved_rows
from holdfast.stores.sql.rows.access import can_use_records_table
from holdfast.stores.sql.schema import tables
from holdfast.stores.sql.schema.tables import store
from holdfast.table.once import verification
from holdfast.table.outcomes import Granted, Imported

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from sqlalchemy import Connection

log = logging.getLogger("holdfast")

FENCES_LOST_MAX: Final = 100_000
"""The number of tokens skipped after a restart or loss, which protects a counter that cannot follow the clock."""

_DISPLACED: Final = Loss("missing_tables", "the tables were dropped from another schema")


class _Findings(NamedTuple):
    """The inputs of a check for lost data. `stored` is the database identity saved earlier, and `here` is the current identity."""

    stored: StoredMarker | None
    here: Marker
    last_token: int
    is_new: bool
    created: frozenset[str]


class LossDetector:
    """One client's detector of data that the database has lost through a restore, a failover or dropped tables."""

    def __init__(self, shown: str, fence_floor: int) -> None:
        self._shown = shown
        self._fence_floor = fence_floor
        self._checked: Marker | None = None
        self._witnesses = Witnesses()

    # -- in every transaction

    def watch(self, connection: Connection) -> None:
        """Make a new transaction raise `LossSuspected` if the database's identity has changed since the last check for lost data.

        On SQLite the comparison runs at once. On a server it is part of a later statement, which saves a round trip.
        """
        checked = self._checked
        if checked is None:
            raise LossSuspected
        connection.info[markers.CHECKED_LOSS_MS] = (
            None if checked.is_loss_unlikely else checked.loss_ms
        )
        get_dialect(connection).watch(connection, checked, self._witnesses)

    def note_outcome(self, outcome: object) -> None:
        """Save the token of a committed grant or import outside the database, to detect a later restore of an older copy."""
        if self._checked is not None and isinstance(outcome, Granted | Imported):
            token = outcome.token if isinstance(outcome, Granted) else outcome.floor
            self._witnesses.note(Witness(self._checked.id, token))

    # -- while the database is prepared

    def confirm(self, connection: Connection) -> Callable[[], None] | None:
        """Check for lost data without writing. Return a callback to run after the commit, or None if `check` must run.

        No lock is needed: if another client records a loss meanwhile, this client's next grant notices and checks again.
        """
        witnesses = self._witnesses.read()
        found = _inspect(connection, is_new=False, created=frozenset())
        if (
            found.stored != StoredMarker(found.here, is_copy=False)
            or found.last_token < self._fence_floor
            or _find_step_back(found, witnesses)
        ):
            return None
        return partial(self._accept, found.here, found.here.loss_token, None, None)

    def check(
        self,
        connection: Connection,
        *,
        is_new: bool,
        created: frozenset[str] = frozenset(),
        is_displaced: bool = False,
    ) -> Callable[[], None]:
        """Check for lost data, and start a verification period and skip fencing tokens as needed. Return a post-commit callback.

        Args:
            connection: The transaction that sets up the tables. Only one client at a time runs such a transaction.
            is_new: Whether the row of `holdfast_store` was missing.
            created: The names of the tables that were missing.
            is_displaced: Whether the address may have led to tables in another schema, which were dropped.
        """
        dialect = get_dialect(connection)
        dialect.allow_scans(connection)
        self._witnesses.file = dialect.find_witness_file(connection)
        witnesses = self._witnesses.read()  # first, because other threads may go on granting
        found = _inspect(connection, is_new=is_new, created=created)
        loss = (
            _find_loss(connection, found)
            or _find_step_back(found, witnesses)
            or self._find_missing_witness_file(found)
            or (_DISPLACED if is_new and is_displaced else None)
        )
        if loss is not None and loss.is_unlikely:
            loss = _find_step_back(found, witnesses) or loss
        marker, warning = _raise_tokens(connection, found, witnesses, is_lost=loss is not None)
        if denial := dialect.raise_token_floor(connection, self._fence_floor):
            raise Unsuitable(denial)
        if loss is not None:
            start = partial(verification.start_after_loss, cause=loss.cause, reason=loss.reason)
            token, now = periods.change_periods(connection, start), read_clock_ms(connection)
            marker = replace(
                marker,
                loss_token=token,
                loss_ms=now,
                is_loss_unlikely=loss.is_unlikely,
                skipped=(0, 0),
            )
        marker, proven = dialect.seal_store(connection, marker, self._witnesses)
        if found.stored != StoredMarker(marker, is_copy=False):
            marker = reserved_rows.write_marker(connection, marker)
        return partial(self._accept, marker, proven, loss, warning)

    def _find_missing_witness_file(self, found: _Findings) -> Loss | None:
        file = self._witnesses.file
        if file is None or not found.here.has_witness_file or file.path.exists():
            return None
        reason = f"the database may be a copy, because {file.path.name} is missing beside it"
        return Loss("restore", reason)

    def _accept(self, marker: Marker, token: int, loss: Loss | None, warning: str | None) -> None:
        self._witnesses.note(Witness(marker.id, token))
        self._checked = marker
        if loss is not None:
            log.warning(
                "%s may have lost records: %s. A verification period has started, in which functions with verify=True "
                "look before their first attempt; see `holdfast verification`",
                self._shown,
                loss.reason,
            )
        if warning is not None:
            log.warning("%s may repeat fences: %s", self._shown, warning)


def _inspect(connection: Connection, *, is_new: bool, created: frozenset[str]) -> _Findings:
    dialect, stored = get_dialect(connection), reserved_rows.read_marker(connection)
    here = dialect.identify_store(
        connection, Marker(secrets.token_hex(8)) if stored is None else stored.marker
    )
    return _Findings(stored, here, dialect.read_last_token(connection), is_new, created)


def _find_loss(connection: Connection, found: _Findings) -> Loss | None:
    """Compare the database's saved identity with its current identity. Return a `Loss` if they suggest lost data, or else None."""
    if found.stored is None:
        return _find_loss_without_marker(connection, found)
    dialect, before, here = get_dialect(connection), found.stored.marker, found.here
    if dialect.is_restored_copy(connection, found.stored, here):
        return Loss("restore", "the tables were restored from a dump, or are a logical replica")
    if before.server and here.server and before.server != here.server:
        loss = dialect.find_loss_of_server(connection, before.server, here.server)
        if loss is not None:
            return loss
    if before.database not in (None, here.database):
        return Loss("restore", "the database is a copy of another one")
    if found.is_new:
        return TABLES_LOST
    if before.records is None:
        return None
    if before.records != here.records:
        return dialect.loss_of_records
    if before.records_file != here.records_file and (
        loss := dialect.find_loss_in_rewritten_records(connection)
    ):
        return loss
    return TABLES_LOST if found.created & tables.metadata.tables.keys() else None


def _find_loss_without_marker(connection: Connection, found: _Findings) -> Loss | None:
    """Return a `Loss` for a store whose identity row is missing, or None if the store is new or predates that row."""
    created = found.created
    has_keys = inspection.has_rows(connection, tables.locks)
    if found.here.server is not None:
        row = connection.execute(sa.select(store.c.token, store.c.number)).one()
        # The sequence outlasts DROP TABLE and TRUNCATE.
        if row.number or (found.last_token and not row.token and not has_keys):
            return TABLES_LOST
        if get_dialect(connection).were_tables_replaced(connection):
            return Loss("missing_tables", "the tables were dropped, or restored without their rows")
    if has_keys and (found.is_new or created & tables.metadata.tables.keys()):
        return TABLES_LOST
    if tables.records.name in created and (
        tables.generations.name not in created or inspection.has_completed_key(connection)
    ):
        return RECORDS_LOST
    return None


def _find_step_back(found: _Findings, witnesses: Sequence[Witness]) -> Loss | None:
    """Return a `Loss` if the database has gone back in time, judged by `witnesses`: copies of issued tokens kept outside it."""
    here = found.here
    for name, token in witnesses:
        if token < here.loss_token or token == 0:
            continue
        if name != here.id:
            if found.is_new:
                return Loss("missing_tables", "the database or its tables were removed")
            return Loss("restore", "the database was replaced")
        if token > found.last_token or here.skipped[0] < token <= here.skipped[1]:
            return Loss("restore", f"the database lacks token {token}, which it had issued")
    return None


def _raise_tokens(
    connection: Connection, found: _Findings, witnesses: Sequence[Witness], *, is_lost: bool
) -> tuple[Marker, str | None]:
    """Advance the fencing token counter past any tokens that the database may have issued and then forgotten.

    Return the updated `Marker`, and a warning if the database role lacks the privilege to advance the counter far enough.
    """
    dialect, here, last = get_dialect(connection), found.here, found.last_token
    before = None if found.stored is None else found.stored.marker.server
    is_new_run = here.server is not None and (before is None or before.run != here.server.run)
    if not (is_lost or is_new_run or found.is_new):
        return here, None
    may_lack_tokens = is_lost
    if here.server is not None:
        # As in earlier releases, `token` names the server. `number` shows that the store has a marker.
        known = connection.execute(sa.select(store.c.token)).scalar_one()
        may_lack_tokens |= known not in (0, here.server.started_us)
        connection.execute(sa.update(store).values(token=here.server.started_us, number=1))
    if is_lost:
        last = max(
            last,
            inspection.read_highest_stored_token(
                connection, has_records=can_use_records_table(connection)
            ),
        )
        last = max([last, *[each.token for each in witnesses]])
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
