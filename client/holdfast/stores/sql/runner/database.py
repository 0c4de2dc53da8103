"""Database access for the SQL store: opening connections, checking, creating or migrating the tables, and running transactions.

Invariants:
* A failure to connect raises `NotSent`. A transaction that fails before its COMMIT has no effect. It is retried after a conflict,
  refused as `overloaded` after a lock timeout or deadlock, and otherwise raises `NotSent`. A failed COMMIT raises `NoResponse`,
  because the outcome is unknown, unless the database reports a rollback.
* The tables are checked whenever the store is at a new place: another file under the same path, a restarted server, or a server
  after a failover. A new file has lost data, and such a server may have (`calls/loss_checks.py`). The check also runs for a
  missing table, and after a connection to a server was lost.
* A client that has only read changes nothing in complete tables, which may be a replica. Its first write runs that check.
* No work runs on tables of an earlier release. The check migrates them, or fails and is repeated by the next call.
* No wait is unbounded: every round trip has a deadline (`connections/deadlines.py`), and a check that hangs holds up others
  only briefly.
* All statements of a read-only transaction see one snapshot, so a response never mixes the states before and after a commit.
* On PostgreSQL, work gets a connection whose `schema_translate_map` names the schema of the tables (`postgresql/schemas.py`).
"""

from __future__ import annotations

import threading
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast

from sqlalchemy import Connection, event
from sqlalchemy.engine import make_url
from sqlalchemy.exc import DBAPIError, IntegrityError, InvalidRequestError, SQLAlchemyError
from sqlalchemy.exc import TimeoutError as PoolTimeoutError
from sqlalchemy.util import memoized_property

from holdfast.errors import Unsuitable
from holdfast.runtime.logs import log
from holdfast.runtime.native_threads import build_caller
from holdfast.runtime.root_spans import suppress_root_spans
from holdfast.stores import base
from holdfast.stores.base import Refusal
from holdfast.stores.connection.transport import NoResponse, NotSent
from holdfast.stores.sql.calls.loss_checks import LossDetector
from holdfast.stores.sql.connections import deadlines, driver_errors, engines, pipeline
from holdfast.stores.sql.connections.driver_errors import describe_driver_error
from holdfast.stores.sql.connections.engines import CHECKED_PLACE_OPTION, PLACE, READ_ONLY_OPTION
from holdfast.stores.sql.dialect import DIALECTS
from holdfast.stores.sql.dialect.base import CONNECT_SECONDS, ROUND_TRIP_SECONDS, PayloadsNotBound
from holdfast.stores.sql.losses.markers import LossSuspected
from holdfast.stores.sql.rows.key_rows import CHANGED_KEYS, SessionOverdue, expire_if_overdue
from holdfast.stores.sql.runner.budget import divide_connections
from holdfast.stores.sql.runner.kept import KeptConnections, Loan, close_connection
from holdfast.stores.sql.schema import migration, namespaces, seal_triggers, tables
from holdfast.stores.waiting import wake_polling_waiters
from holdfast.wire import DISK_LIMIT, Code

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from sqlalchemy import Engine

    from holdfast.runtime.threads import DaemonThreadPool
    from holdfast.stores.pauses import MissingHold
    from holdfast.stores.store_address import StoreAddress
    from holdfast.table.outcomes import Granted


CHECK_WAIT_SECONDS: Final = 1.0
"""How long a thread waits for another thread's check of the tables, before it runs its own."""
TRANSACTION_TRIES_MAX: Final = 4
"""The maximum number of tries per transaction. An insert conflict and a missing payload normally need a single retry each."""


class _TablesNotChecked(Exception):
    """The connection leads to a server or file whose tables have not been checked yet, a table is missing, or a seal is new."""


@dataclass(frozen=True, slots=True, eq=False)
class _Prepared:
    """The cached result of checking the store's tables: on which server or file they are, and in which schema."""

    database_id: object
    lost_connections: int
    placement: namespaces.Placement | None
    is_for_writes: bool = True


type _Preparation = tuple[_Prepared, Callable[[], object]]
"""The result of checking a store's tables, and the callback to run after that transaction has committed."""


class DiskFull(Refusal):
    """A transaction was refused because the database's disk is full."""


class _Connection(Connection):
    """A connection that looks up its `info` only once. It is never used again after it has lost its driver connection."""

    @memoized_property
    def info(self) -> dict[Any, Any]:
        return self.connection.info


class Database:
    """The connections of one client to its database."""

    def __init__(
        self, address: StoreAddress, find_own_lease_ms: Callable[[], int] = lambda: 0
    ) -> None:
        """Create the engine without connecting. `LossDetector` describes `find_own_lease_ms`."""
        url = make_url(address.url)
        engines.require_driver(url)
        self._address = address
        self._shown = address.shown
        self.dialect: Final = DIALECTS[url.get_backend_name()]
        call_driver = build_caller(partial(self.dialect.waits_in_c, url.get_driver_name()))
        self._kept = KeptConnections(self.dialect)
        self.deadline_enforcer: Final = deadlines.DeadlineEnforcer(
            ROUND_TRIP_SECONDS, self._kept.return_all, call_driver
        )
        self._in_use: set[Connection] = set()
        """The connections on which the store's threads are running transactions."""
        self._is_closed = False
        self.budget: Final = divide_connections(
            address.max_connections, url.get_driver_name(), self.dialect.threads
        )
        pool_options = self.budget.build_pool_options()
        self.engine: Engine = self.dialect.open_engine(
            address, self.deadline_enforcer, pool_timeout=CONNECT_SECONDS, **pool_options
        )
        event.listen(self.engine, "invalidate", self._kept.count_loss)
        self._prepared: _Prepared | None = None
        self._viewed: _Prepared | None = None
        """What stands in for `_prepared` while this client has only read."""
        self._placement: namespaces.Placement | None = None
        """The latest choice of a schema, even if its preparation failed."""
        self._may_have_written = False
        self._preparing = threading.Lock()
        self._losses = LossDetector(address.shown, address.fence_floor, find_own_lease_ms)

    # -- on a thread of the application

    def run_on_calling_thread[*Arguments, T](
        self,
        work: Callable[[Connection, pipeline.BatchRunner, *Arguments], T],
        *args: *Arguments,
        seconds: float,
        pool: DaemonThreadPool,
    ) -> T | NotSent | NoResponse:
        """Run `work`, which sends one batch of statements, on a borrowed connection. This never connects.

        If the response takes more than `seconds`, or the caller is interrupted, a thread of `pool` looks after the connection.
        No mutex is taken while the client is open, so a signal handler may call it.

        Returns:
            The result of `work`; `NotSent` if the batch had no effect, and `transact` may run it; or `NoResponse`.
        """
        prepared = self._prepared
        loan = self._kept.offer_loan()
        # Beside other transactions, the borrowed connection would raise the client's peak number of connections.
        if prepared is None or loan is None or self._in_use or self.budget.is_limited:
            return NotSent("no connection can be borrowed")
        try:
            outcome = self._run_borrowed(loan, prepared, seconds, work, *args)
            self._kept.end_loan(loan)
        except BaseException:
            loan.is_abandoned = True  # not a call, which a second interrupt could stop
            raise
        finally:
            if self._is_closed:  # it was closed while the connection was borrowed
                self._kept.return_all()
            elif loan.is_abandoned:
                pool.run_blocking(partial(self._kept.reclaim, loan, may_wait=True), 0)
        self._losses.note_outcome(outcome)
        return outcome

    def _run_borrowed[*Arguments, T](
        self,
        loan: Loan,
        prepared: _Prepared,
        seconds: float,
        work: Callable[[Connection, pipeline.BatchRunner, *Arguments], T],
        *args: *Arguments,
    ) -> T | NotSent | NoResponse:
        if not self._kept.begin_loan(loan, prepared):
            return NotSent("no connection can be borrowed")
        self._losses.watch(loan.connection)
        try:
            return work(loan.connection, partial(loan.pipeline.run_unattended, seconds), *args)
        except (NotSent, NoResponse) as failure:
            return failure

    # -- on a thread of the store

    def transact[*Arguments, T](
        self,
        work: Callable[[Connection, *Arguments], T],
        *args: *Arguments,
        read_only: bool = False,
        keeps_connection: bool = False,
    ) -> T:
        """Run `work` in a transaction. Repeat it after an insert conflict, an overdue session, a missing payload or a table check.

        With `keeps_connection`, a pipelined connection stays out of the pool for the next such call, which saves CPU. Such
        work sees one snapshot only if it uses `pipeline.send` alone.
        """
        payloads: Sequence[bytes] = ()

        def run(connection: Connection) -> T:
            if payloads:
                self.dialect.bind_payloads(connection, payloads)
            return work(connection, *args)

        with suppress_root_spans():
            for _ in range(TRANSACTION_TRIES_MAX):
                prepared = (
                    self._prepared or (read_only and self._view()) or self._prepare_once(None)
                )
                try:
                    return self._run_transaction_once(
                        run, prepared, read_only=read_only, keeps=keeps_connection
                    )
                except _TablesNotChecked, LossSuspected:
                    self._viewed = None
                    if prepared.is_for_writes:
                        self._prepare_once(prepared)
                except PayloadsNotBound as unbound:
                    payloads = unbound.payloads
                except SessionOverdue as overdue:
                    self.transact(expire_if_overdue, overdue.session)
                except IntegrityError as error:
                    log.debug("retrying the transaction after a conflict: %s", error.orig)
        raise base.overloaded_refusal(
            f"the transaction conflicted with others {TRANSACTION_TRIES_MAX} times; retry"
        )

    def note_grant(self, granted: Granted) -> None:
        """Keep the evidence of a committed grant that was not the result of `transact`, as in a batch."""
        self._losses.note_outcome(granted)

    def report_missing_hold(self, missing: MissingHold) -> None:
        """Check for lost data with the evidence that the database lacks a hold, which starts a pause."""
        with suppress_root_spans():
            check = partial(self._prepare_database, missing=missing)
            prepared, report = self._run_transaction_once(check, None)
        report()
        self._prepared = prepared

    def list_objects(self) -> frozenset[str]:
        """Return the names of the store's tables and other objects that exist. This creates nothing."""

        def look(connection: Connection) -> frozenset[str]:
            self._find_tables(connection)
            return self.dialect.list_objects(connection)

        return self._run_transaction_once(look, None, read_only=True)

    def add_due_index(self) -> str | None:
        """Add the index of due keys to tables that lack it. Return the remedy if an operator must do that."""
        if not self.budget.can_build_index:
            return "building it would block all calls of this client, so reconcile once with max_connections=4 or more"
        with (
            suppress_root_spans(),
            self._connect(
                self._prepared or self._prepare_once(None), read_only=False
            ) as connection,
        ):
            try:
                return self.dialect.add_due_index(connection)
            finally:
                if not connection.invalidated:
                    connection.detach()  # its settings may have changed

    def _view(self) -> _Prepared | None:
        """Find the tables for a read, without a check for lost data. Return None if they have to be created or migrated first."""

        def look(connection: Connection) -> _Prepared | None:
            found = self._find_tables(connection)
            if self._list_missing(connection):
                return None
            self.dialect.check_server(connection, self._address, is_new_place=True)
            tables.read_version(connection)
            if found.placement is not None:
                found.placement.log_warning()
            return replace(found, is_for_writes=False)

        self._viewed = self._viewed or self._run_transaction_once(look, None, read_only=True)
        return self._viewed

    def _prepare_once(self, outdated: _Prepared | None) -> _Prepared:
        """Check or prepare the tables and cache the result, unless another thread has already replaced the result `outdated`."""
        is_first = self._preparing.acquire(timeout=CHECK_WAIT_SECONDS)
        try:
            if (prepared := self._prepared) is None or prepared is outdated:
                found = self._run_transaction_once(self._prepare_without_queueing, None)
                prepared, report = found or self._run_transaction_once(self._prepare_database, None)
                report()
                self._prepared = prepared
        except Unsuitable as error:
            raise self._build_lasting_error(str(error)) from None
        finally:
            if is_first:
                self._preparing.release()
        return prepared

    def _prepare_without_queueing(self, connection: Connection) -> _Preparation | None:
        """Check the tables, and lock out other clients only if they need changes, so clients start in parallel.

        If another client has that lock, wait for it to finish. Return None if the tables still need changes after that.
        A migration also returns None, so that it commits at once: all workers wait for it.
        """
        known = None if self._prepared is None else self._prepared.database_id
        is_new_place = connection.info[PLACE] != known
        self.dialect.check_server(connection, self._address, is_new_place=is_new_place)
        found = self._find_tables(connection)
        missing = self._list_missing(connection)
        if migration.is_outdated(missing):
            self.dialect.migrate_tables(connection, missing)
            return None
        if confirmed := self._confirm_database(connection, found):
            return confirmed
        if self.dialect.lock_or_await_creator(connection):
            return self._prepare_database(connection)
        return self._confirm_database(connection, self._find_tables(connection))

    def _list_missing(self, connection: Connection) -> frozenset[str]:
        return self.dialect.required_objects - self.dialect.list_objects(connection)

    def _confirm_database(self, connection: Connection, found: _Prepared) -> _Preparation | None:
        """Check the tables without locking or writing. Return None if `_prepare_database` must change anything."""
        if (
            not self.dialect.are_tables_ready(connection)
            or (report := self._losses.confirm(connection)) is None
        ):
            return None
        self.dialect.require_privileges(connection, found.placement)
        if found.placement is not None:
            found.placement.log_warning()
        return found, report

    def _find_tables(self, connection: Connection) -> _Prepared:
        """Choose the schema that has the tables or is to get them, and qualify further statements with it. This only reads."""
        database_id, lost = connection.info[PLACE], self._kept.lost
        earlier = None if self._prepared is None else self._prepared.placement
        placement = self.dialect.find_placement(connection, self._address.schema, earlier)
        self._placement = placement
        if placement is not None:
            connection.execution_options(schema_translate_map={None: placement.schema})
        return _Prepared(database_id, lost, placement)

    def _prepare_database(
        self, connection: Connection, missing: MissingHold | None = None
    ) -> _Preparation:
        """Create missing tables, check for lost data and adjust the fencing token counter, while other clients are locked out."""
        self.dialect.lock_creation(connection)
        found = self._find_tables(connection)
        if (placement := found.placement) is not None:
            placement.log_warning()
            self.dialect.enter_schema(connection, placement)
            found = replace(found, placement=replace(placement, exists=True))
        is_new, created = self.dialect.prepare_tables(connection)
        self.dialect.require_privileges(connection, found.placement)
        is_displaced = placement is not None and placement.is_displaced
        report = self._losses.check(
            connection, is_new=is_new, created=created, is_displaced=is_displaced, missing=missing
        )
        return found, report

    def _run_transaction_once[T](
        self,
        work: Callable[[Connection], T],
        prepared: _Prepared | None,
        *,
        read_only: bool = False,
        keeps: bool = False,
    ) -> T:
        """Run `work` in one transaction. `prepared` is the last check of the tables, which must still hold.

        Only a prepared statement that could not be used leads to another try (`postgresql/preparing.py`).
        """
        for _ in range(TRANSACTION_TRIES_MAX):
            try:
                return self._try_transaction(work, prepared, read_only, keeps)
            except pipeline.PreparedStatementLost as lost:
                log.debug("repeating the transaction after a lost statement: %s", lost.__cause__)
        raise base.overloaded_refusal(
            f"the server lacked a prepared statement {TRANSACTION_TRIES_MAX} times; retry"
        )

    def _try_transaction[T](
        self,
        work: Callable[[Connection], T],
        prepared: _Prepared | None,
        read_only: bool,
        keeps: bool,
    ) -> T:
        connection = self._kept.take(prepared if keeps else None)
        connection = connection or self._connect(prepared, read_only=read_only and not keeps)
        is_kept = False
        try:
            self._in_use.add(connection)
            if connection.get_execution_options()[READ_ONLY_OPTION] != read_only:
                connection.execution_options(**{READ_ONLY_OPTION: read_only})
            outcome, commit_error = self._run_work(work, connection, prepared)
            if prepared is not None and not read_only:
                self._may_have_written = True
            is_kept = keeps and commit_error is None and pipeline.has_committed(connection)
            if not is_kept:
                self._commit(connection, commit_error)
            self.dialect.send_wakeups(connection)
            changed = connection.info.pop(CHANGED_KEYS, ())
        finally:
            self._in_use.discard(connection)
            if is_kept and prepared is not None:
                self._kept.keep(connection, prepared)
            else:
                close_connection(connection)
        self._losses.note_outcome(outcome)
        wake_polling_waiters(changed)
        return outcome

    def close(self) -> None:
        """Close all connections. No transaction may be running."""
        self._is_closed = True
        self._kept.count_loss()  # so that a borrowed connection is closed too when it comes back
        self._kept.return_all()
        self.engine.dispose()

    def _connect(self, prepared: _Prepared | None, *, read_only: bool) -> Connection:
        options: dict[str, Any] = {READ_ONLY_OPTION: read_only}
        if read_only:
            options.update(self.dialect.read_options)
        if prepared is not None and prepared.placement is not None:
            options["schema_translate_map"] = {None: prepared.placement.schema}
        try:
            return _Connection(self.engine).execution_options(**options)
        except Unsuitable as error:
            raise self._build_lasting_error(f"{self._shown} cannot be used: {error}") from None
        except (DBAPIError, PoolTimeoutError, InvalidRequestError, OSError) as error:
            if driver_errors.is_invalid_option(error):
                raise Refusal(
                    Code.BAD_REQUEST,
                    f"the address {self._shown} is invalid: {describe_driver_error(error)}; its options are schema, direct, "
                    "prepare, fence_floor, max_connections and libpq's connection parameters",
                ) from error
            if refusal := self.dialect.explain_refused_parameter(error, self.engine.url):
                message = f"{self._shown} cannot be used: {refusal}"
                raise self._build_lasting_error(message) from error
            reason = self.dialect.diagnose_open_failure(self.engine.url)
            if reason is None and (full := self._explain_full_disk(error)) is not None:
                raise full from error
            raise NotSent(
                f"{self._shown} cannot be reached: {reason or describe_driver_error(error)}",
                is_lasting=reason is not None or driver_errors.is_configuration_error(error),
            ) from error

    def _run_work[T](
        self, work: Callable[[Connection], T], connection: Connection, prepared: _Prepared | None
    ) -> tuple[T, DBAPIError | None]:
        """Begin a transaction and run `work`. Return its result, and the error of the COMMIT if that was pipelined and failed."""
        try:
            if connection.in_transaction():  # a kept one, whose commit SQLAlchemy has not seen
                pipeline.begin_next_transaction(connection)
            else:
                if prepared is not None:
                    connection.execution_options(**{CHECKED_PLACE_OPTION: prepared.database_id})
                connection.begin()
            if prepared is not None:
                self._require_checked_tables(connection, prepared)
            return work(connection), pipeline.send_commit(connection)
        except pipeline.CommitFailed as failure:
            return cast("T", None), failure.error
        except IntegrityError:
            raise
        except DBAPIError as error:
            if prepared is not None and _is_check_outdated(error):
                raise _TablesNotChecked from error
            if driver_errors.is_table_altered(error):
                raise self._build_lasting_error(
                    f"a table of {self._shown} lacks a column or its primary key ({describe_driver_error(error)}); "
                    "restore its definition, which `holdfast sql-schema` prints"
                ) from error
            placement = self._placement if prepared is None else prepared.placement
            if denial := self.dialect.explain_lasting_error(error, placement):
                raise self._build_lasting_error(denial) from error
            raise self._classify_error(error) from error

    def _commit(self, connection: Connection, commit_error: DBAPIError | None) -> None:
        try:
            if commit_error is not None:
                raise commit_error
            connection.commit()
        except SQLAlchemyError as error:
            if isinstance(error, DBAPIError) and driver_errors.is_commit_rolled_back(error):
                raise self._classify_error(error) from error
            raise NoResponse(
                f"{self._shown}, in the middle of COMMIT: {describe_driver_error(error)}"
            ) from error

    def _require_checked_tables(self, connection: Connection, prepared: _Prepared) -> None:
        now = connection.info[PLACE], self._kept.lost
        if now != (prepared.database_id, prepared.lost_connections):
            raise _TablesNotChecked
        if prepared.is_for_writes:
            self._losses.watch(connection)

    def _build_lasting_error(self, message: str) -> Exception:
        """Build the exception for a fault that retries cannot fix, because an operator must act.

        `Unsuitable` promises that the call had no effect, so a client that may already have written gets `Refusal` instead.
        """
        if not self._may_have_written:
            return Unsuitable(message)
        return Refusal(Code.OVERLOADED, message, retry_after_ms=base.RETRY_AFTER_MS, lasting=True)

    def _explain_full_disk(self, error: Exception) -> DiskFull | None:
        """Return the refusal for an error that a full disk has caused, or None for any other error."""
        is_reported = isinstance(error, DBAPIError) and driver_errors.is_disk_full(error)
        if not (is_reported or self.dialect.has_met_full_disk(error, self.engine.url)):
            return None
        return DiskFull(
            Code.OVERLOADED,
            f"the disk of {self._shown} is full ({describe_driver_error(error)}); free some space",
            retry_after_ms=base.RETRY_AFTER_MS,
            lasting=True,
            limit=DISK_LIMIT,
        )

    def _classify_error(self, error: DBAPIError) -> Exception:
        """Convert the error of a rolled-back transaction to a `Refusal` or `NotSent`."""
        if (full := self._explain_full_disk(error)) is not None:
            return full
        if driver_errors.is_value_refused(error):
            refused = f"{self._shown} cannot store this text ({describe_driver_error(error)}); use a database in UTF-8"
            return Refusal(Code.BAD_REQUEST, refused)
        if driver_errors.is_transient(error):
            return base.overloaded_refusal(describe_driver_error(error))
        reason = self.dialect.diagnose_open_failure(self.engine.url)
        return NotSent(
            f"{self._shown}: {reason or describe_driver_error(error)}",
            is_lasting=reason is not None or driver_errors.is_file_read_only(error),
        )


def _is_check_outdated(error: DBAPIError) -> bool:
    """Return whether a statement has met a seal or another server, or missed a table or a column that an older dump lacks."""
    if seal_triggers.MESSAGE_PREFIX in describe_driver_error(error):
        return True
    if driver_errors.is_table_altered(error):
        return tables.DETAILS_COLUMN in describe_driver_error(error)
    return driver_errors.is_table_missing(error) or driver_errors.has_met_other_server(error)
