"""The interface between the SQL store's rules and one kind of database. A method with a body is what most databases share."""

from __future__ import annotations

from abc import ABC, abstractmethod
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any, ClassVar, Final, Literal, NamedTuple, Protocol

import sqlalchemy as sa

from holdfast.stores.sql.connections.pipeline import Rows, commit_early, send
from holdfast.stores.sql.dialect.fast_attempts import UncontendedAttempts
from holdfast.stores.sql.dialect.fast_path import UncontendedLocks
from holdfast.stores.sql.schema import migration, statements
from holdfast.stores.sql.schema.holder_codec import NEVER_HELD, NO_FLAGS
from holdfast.stores.sql.schema.tables import locks, metadata, records

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

    from sqlalchemy import URL, Connection, Engine, Row
    from sqlalchemy.exc import DBAPIError

    from holdfast.runtime.clock import Clock
    from holdfast.stores.granted_holds import GrantedHolds
    from holdfast.stores.listener import Listener
    from holdfast.stores.sql.connections.deadlines import DeadlineEnforcer
    from holdfast.stores.sql.losses.markers import Loss, Marker, StoredMarker
    from holdfast.stores.sql.losses.witnesses import Witnesses, WitnessFile
    from holdfast.stores.sql.schema.namespaces import Placement
    from holdfast.stores.store_address import StoreAddress
    from holdfast.stores.waiting import WaiterWakeups

    ListenerFactory = Callable[[DeadlineEnforcer, WaiterWakeups, Clock], Listener]

CONNECT_SECONDS: Final = 2
"""How long a client tries to connect to each host, unless the address has a `connect_timeout`."""
LOCK_SECONDS: Final = 3
"""How long a transaction waits for a database lock. Transactions are short, so a timeout indicates a fault."""
STATEMENT_SECONDS: Final = 5
"""How long PostgreSQL lets a statement run. The client then repeats the call until its `timeout`."""
ROUND_TRIP_SECONDS: Final = STATEMENT_SECONDS + 1
"""How long the client waits for a response. It exceeds the statement timeout, so expiry means that the server is unresponsive."""
IDLE_TIMEOUT_SECONDS: Final = 5
"""The timeout for unacknowledged TCP data and for idle transactions."""


class RecordWrite(NamedTuple):
    """A row to write to `holdfast_records`.

    Attributes:
        columns: The value of every column.
        replaced: `KeyRecord.stored` of the key's present row, if the transaction has read it while the key was locked.
    """

    columns: Mapping[str, Any]
    replaced: bytes = b""


class PayloadsNotBound(Exception):
    """A record has payloads that its transaction has not bound. The transaction must be repeated, and bind `payloads` first."""

    def __init__(self, payloads: Sequence[bytes]) -> None:
        super().__init__()  # without arguments, which a log could show
        self.payloads = payloads


class WakeupReceiver(Protocol):
    """The receiver of what `Dialect.send_wakeups` sends to the waiters of one client."""

    def listen(self, session: str) -> None:
        """Start receiving the wake-ups for the waiters of `session`."""

    def close(self) -> None:
        """Stop listening for good."""


class Dialect(ABC):
    """The connections, statements, tables and signs of lost data that are particular to one kind of database.

    A new database needs a subclass in a folder of its own, and an entry in `DIALECTS`. The work is the abstract methods:

    * connections: `open_engine`, `waits_in_c`
    * rows: `build_upsert`, `lock_many_rows`
    * counters: `send_token_draw`, `draw_tokens`, `send_number_draw`, `read_last_token`, `raise_token_floor`
    * tables: `list_objects`, `migrate_tables`, `prepare_tables`, `has_due_index`, `add_due_index`
    * seals: `list_seal_triggers`, `create_seal_triggers`, `drop_seal_triggers`
    * signs of lost data: `watch`, `identify_store`, `list_losses`

    The other methods have defaults. Those that run SQL assume RETURNING, so check them against the new database.
    Outside this class, the time (`tables.now_ms`), the marker's stamp (`markers.current_stamp`) and `lookups.unindexed` have
    one spelling for each database.
    """

    threads: ClassVar[int] = 8
    """The worker threads of a client, besides those for renewals and the sweep."""
    rows_per_batch: ClassVar[int] = 2_000
    """The most rows that one statement of the sweep removes."""
    read_options: ClassVar[Mapping[str, Any]] = {}
    """The execution options with which all statements of a read-only transaction see one snapshot."""
    request_query: ClassVar[sa.Select[Any]] = statements.SELECT_REQUEST
    """The query for a session and its stored request in a transaction that writes."""
    record_deletion: ClassVar[sa.Delete] = sa.delete(records).where(
        records.c.key == sa.bindparam("a_key")
    )
    """The statement that deletes the record of the locked key `a_key`."""
    has_token_rows: ClassVar[bool] = False
    """Whether drawing a token leaves rows for `delete_token_rows`."""
    may_show_commits_late: ClassVar[bool] = False
    """Whether a new row can be locked before queries see the commit that has inserted it (`key_rows.require_locked_rows`)."""
    row_writer: ClassVar[sa.ColumnElement[Any]] = sa.null()
    """The SQL expression for the transaction that wrote a row, if the database tells."""
    required_objects: ClassVar[frozenset[str]] = frozenset(metadata.tables).union(
        migration.ADDITIONS
    )
    """The names in `list_objects` without which the store cannot be read."""
    loss_of_new_store: ClassVar[Loss | None] = None
    """The precaution for a new store, if it looks the same as one whose tables were dropped."""

    def __init__(self) -> None:
        self._built: dict[object, Any] = {}
        values = statements.bind_all_columns(records)
        self.record_upsert: Final = self.build_upsert(records, values, *statements.RECORD_VALUES)
        """The statement that replaces a row of `holdfast_records`. Its parameters are named like the columns."""

    def _build_once(self, name: object, build: Callable[[], Any]) -> Any:
        """Return the statement called `name`, which is built at its first use. Compiled SQL is cached for each object."""
        return self._built[name] if name in self._built else self._built.setdefault(name, build())

    # -- connections

    @abstractmethod
    def waits_in_c(self, driver: str) -> bool:
        """Return whether a call of `driver` would now wait without yielding to gevent, in a program that gevent has patched."""

    @abstractmethod
    def open_engine(
        self, address: StoreAddress, enforcer: DeadlineEnforcer, **pool_options: Any
    ) -> Engine:
        """Create the engine of a client, without connecting."""

    def prepare_listener(self, address: StoreAddress, engine: Engine) -> ListenerFactory | None:
        """Return what creates the receiver of the notifications that wake waiters, or None if they have to poll."""
        return None

    def create_wakeup_receiver(self, wake: Callable[[int], None]) -> WakeupReceiver | None:
        """Create the receiver for `send_wakeups`, which calls `wake` with a waiter's number. Return None if nothing is sent."""
        return None

    def diagnose_open_failure(self, url: URL) -> str | None:
        """Return why the database at `url` cannot be opened, if a lasting cause is apparent without the driver's error."""
        return None

    def has_met_full_disk(self, error: Exception, url: URL) -> bool:
        """Return whether a full disk has caused `error`, although the driver does not say so."""
        return False

    def explain_refused_parameter(self, error: Exception, url: URL) -> str | None:
        """Return the cause and the remedy if a pooler has refused a parameter of a connection to `url`."""
        return None

    def set_aside(self, connection: Connection) -> None:
        """Note that a connection is idle, although it stays out of the pool."""

    def try_reuse(self, connection: Connection) -> bool:
        """Note that a connection that was set aside is in use again. Return False if it must pass through the pool instead."""
        return True

    def check_server(
        self, connection: Connection, address: StoreAddress, *, is_new_place: bool
    ) -> None:
        """Raise if the server does not give what the client at `address` requires."""

    def require_durable_records(self, connection: Connection, *, is_holder: bool) -> None:
        """Raise `Unsuitable` if a crash of the server could lose a record that this transaction stores.

        `is_holder` says that the record belongs to a grant, which compares the server's settings with those of the last check.
        """

    def require_writable(self, connection: Connection) -> None:
        """Raise `NotSent` if the server has become read-only but would let this connection write all the same."""

    # -- rows

    def create_fast_path(self) -> UncontendedLocks:
        """Create one client's fast path for uncontended locks."""
        return UncontendedLocks()

    def create_fast_attempts(self, granted: GrantedHolds) -> UncontendedAttempts:
        """Create one client's fast path for uncontended attempts."""
        return UncontendedAttempts(granted)

    @abstractmethod
    def build_upsert(self, table: sa.Table, rows: Any, *changed: str) -> Any:
        """Build the insert of `rows`, which are values or a query. In a row that exists, only the columns `changed` are set."""

    def send_row_locks(self, connection: Connection, keys: Sequence[str]) -> Rows:
        """Create or lock the `holdfast_locks` rows of `keys`, in key order, and return the rows."""
        locking = self._build_once(
            len(keys), lambda: self._build_row_locks(len(keys)).returning(*locks.c)
        )
        return send(connection, locking, {f"key_{at}": key for at, key in enumerate(sorted(keys))})

    def _build_row_locks(self, count: int) -> Any:
        blank = {"token": 0, "ended": NEVER_HELD}
        rows = [{"key": sa.bindparam(f"key_{at}"), **blank} for at in range(count)]
        return self.build_upsert(locks, rows, "key")

    @abstractmethod
    def lock_many_rows(self, connection: Connection, keys: Sequence[str]) -> Sequence[Row[Any]]:
        """Create or lock, and return, the `holdfast_locks` rows of any number of sorted keys."""

    def is_listed(self, column: sa.Column[str], keys: Sequence[str]) -> sa.ColumnElement[bool]:
        """Build the SQL condition `column IN keys` in the form that is fastest for thousands of keys on this database."""
        return column.in_(keys)

    def match_in_index(self, column: sa.Column[int], value: int) -> sa.ColumnElement[bool]:
        """Build the SQL condition `column = value` so that an ORDER BY of an index's columns still selects that index."""
        return column == value

    def delete_rows(self, connection: Connection, key: sa.Column[str], keys: Sequence[str]) -> None:
        """Delete the rows whose primary key `key` is one of `keys`, without waiting for any other row."""
        connection.execute(sa.delete(key.table).where(self.is_listed(key, keys)))

    def clear_former_holders(self, connection: Connection, keys: Sequence[str]) -> None:
        """Remove the session from the locked rows of the free `keys`, without waiting for any other row."""
        clearing = sa.update(locks).values(session=NO_FLAGS)
        connection.execute(clearing.where(self.is_listed(locks.c.key, keys)))

    def bind_payloads(self, connection: Connection, payloads: Iterable[bytes]) -> None:
        """Send the payloads that the transaction may store (`once_codec.spell_payloads`). Call this before it locks any row.

        Only PostgreSQL needs them early (`postgresql/payloads.py`). A payload that is left out costs it a second transaction.
        """

    def write_records(self, connection: Connection, writes: Sequence[RecordWrite]) -> None:
        """Replace rows of `holdfast_records`. This may raise `PayloadsNotBound`."""
        for each in writes:
            send(connection, self.record_upsert, each.columns)

    def write_many_records(self, connection: Connection, writes: Sequence[RecordWrite]) -> None:
        """Do what `write_records` does, in a number of statements that does not depend on that of the rows."""
        connection.execute(self.record_upsert, [each.columns for each in writes])

    def read_held_keys(
        self, connection: Connection, session: str, tokens: Collection[int]
    ) -> set[tuple[int, str]]:
        """Return the token and the key of each row that `session` holds under one of `tokens`."""
        # Released rows keep their session, so without the tokens this would read every key that the session has had.
        lasting = sa.select(locks.c.token, locks.c.key).where(
            locks.c.session == session, locks.c.token.in_(tokens), locks.c.ended.is_(None)
        )
        return {(int(each.token), each.key) for each in connection.execute(lasting)}

    def release_holds(
        self, connection: Connection, session: str, token: int | None
    ) -> list[Row[Any]]:
        """Release the hold `token`, or all holds, if `session` is alive. Return each row's new `key`, `token` and `session`."""
        release = statements.RELEASE_ALL_HOLDS if token is None else statements.RELEASE_ONE_HOLD
        return list(send(connection, release, {"a_session": session, "a_token": token}))

    def release_plain_hold(self, connection: Connection, session: str, token: int) -> list[str]:
        """Release a hold that is not a `once` attempt, and notify its waiters. This may commit the transaction.

        Return the freed keys. If there are none, the caller must use `release_holds`, which costs more.
        """
        return []

    def read_alone(
        self, connection: Connection, query: sa.Select[Any], values: Mapping[str, Any]
    ) -> list[Row[Any]]:
        """Run the first query of a read-only transaction, with the commit if that saves a round trip (`pipeline.commit_early`)."""
        rows = send(connection, query, values)
        commit_early(connection)
        return list(rows)

    def select_for_write(self, connection: Connection, query: sa.Select[Any]) -> Any:
        """Return `query`, or its rows, for the IN of a statement that changes the same table."""
        return query

    def notify_waiters(self, connection: Connection, keys: list[str], *, only_first: bool) -> None:
        """Wake the waiters of `keys`, or the first one of each key, when the transaction commits."""

    def send_wakeups(self, connection: Connection) -> None:
        """Finish `notify_waiters` after the commit, if the database does not deliver notifications itself."""

    def flush_earlier_commits(self, connection: Connection) -> None:
        """Make the commit wait until all that this transaction has read is durable, even if it changes nothing."""

    def tune_for(self, connection: Connection, work: Literal["sweep", "transfer", "scans"]) -> None:
        """Apply the settings that one kind of `work` needs to this transaction, if the database has such settings."""

    # -- counters, which never move backwards

    @abstractmethod
    def send_token_draw(self, connection: Connection) -> Rows:
        """Draw a fencing token. The one row has the token, and `markers.STORED_PERIODS`."""

    def send_early_token_draw(self, connection: Connection, keys: Sequence[str] | None) -> Rows:
        """Draw a token before an acquire is decided, if that saves work. With no row, the caller draws one later.

        If `keys` are given, the token is drawn only if they have no holder, record, waiter or generation.
        """
        return ()

    @abstractmethod
    def draw_tokens(self, connection: Connection, count: int) -> Sequence[int]:
        """Draw `count` fencing tokens."""

    @abstractmethod
    def send_number_draw(self, connection: Connection) -> Rows:
        """Draw the place of a waiter in the order of arrival. The one row has only that number."""

    @abstractmethod
    def read_last_token(self, connection: Connection) -> int:
        """Return a number that is at least the highest token issued so far."""

    @abstractmethod
    def raise_token_floor(self, connection: Connection, floor: int) -> str | None:
        """Make all later tokens greater than `floor`, before any key is locked. If the role may not, return the error message."""

    def delete_token_rows(self, connection: Connection, count: int) -> bool:
        """Delete up to `count` of the rows that drawing tokens has left. Return whether more remain."""
        return False

    def require_exact_keys(self, connection: Connection, keys: Collection[str]) -> None:
        """Raise `Refusal` if the database would change the spelling of one of `keys`, which could then meet another key's rows."""

    # -- tables

    def find_placement(
        self, connection: Connection, named: str | None, earlier: Placement | None
    ) -> Placement | None:
        """Return the schema of the tables without locking or writing, or None if the database has no schemas."""
        return None

    def enter_schema(self, connection: Connection, placement: Placement) -> None:
        """Qualify all further statements with the schema that `find_placement` has chosen, and create it if it is missing."""

    def lock_creation(self, connection: Connection) -> None:
        """Lock out other clients that choose a schema and create tables, until the transaction ends."""

    def lock_or_await_creator(self, connection: Connection) -> bool:
        """Return True if this client may go on to create tables, or wait for the client that does so and return False."""
        return True

    @abstractmethod
    def list_objects(self, connection: Connection) -> frozenset[str]:
        """Return the names of the store's tables and other objects that exist, and that of the column `hold_details` if it does."""

    @abstractmethod
    def migrate_tables(self, connection: Connection, missing: Collection[str]) -> None:
        """Add the column `hold_details` and the table `holdfast_shares` if they are `missing` (`schema/migration.py`).

        Raises:
            Unsuitable: The role may not do that. The message has the statements that add all that is `missing`.
            Refusal: Another client is migrating, or a long transaction is in the way. A later try can succeed.
        """

    def require_privileges(self, connection: Connection, placement: Placement | None) -> None:
        """Raise `Unsuitable` if the role may not write one of `migration.ADDED_TABLES`, which may be newer than its grants.

        Without this check, such a role could get a lock that it then cannot renew.
        """

    def are_tables_ready(self, connection: Connection) -> bool:
        """Return whether the tables are complete and current. If False, `prepare_tables` runs."""
        return False

    @abstractmethod
    def prepare_tables(self, connection: Connection) -> tuple[bool, frozenset[str]]:
        """Create what is missing, and lock out other checks. Return whether the store is new, and the names of what was created."""

    @abstractmethod
    def has_due_index(self, connection: Connection) -> bool:
        """Return whether `holdfast_records_due` exists and can be used."""

    @abstractmethod
    def add_due_index(self, connection: Connection) -> str | None:
        """Add `holdfast_records_due` if that disturbs no worker, or else return the remedy. `connection` has no transaction."""

    def explain_lasting_error(self, error: DBAPIError, placement: Placement | None) -> str | None:
        """Return the message, with its remedy, if a statement has failed for a lack of privileges or the like."""
        return None

    def take_ddl_turn(self, connection: Connection, blocked: str) -> AbstractContextManager[None]:
        """Lock out other clients' migrations and changes of a seal, for DDL behind which all workers would wait.

        Raises:
            Refusal: With the message `blocked`, if another client has the turn, or a long transaction is in the way.
        """
        return nullcontext()

    # -- the triggers of a seal (`schema/seal_triggers.py`)

    @abstractmethod
    def list_seal_triggers(self, connection: Connection) -> frozenset[str]:
        """Return the names of the triggers that are in effect."""

    @abstractmethod
    def create_seal_triggers(self, connection: Connection) -> None:
        """Create the missing triggers, so that no grant commits after this transaction has sealed the row of the move.

        Raises:
            Unsuitable: The role may not do that.
        """

    @abstractmethod
    def drop_seal_triggers(self, connection: Connection) -> None:
        """Drop the triggers."""

    # -- signs of lost data

    @abstractmethod
    def watch(self, connection: Connection, checked: Marker, witnesses: Witnesses) -> None:
        """Make this transaction raise `LossSuspected`, before it grants, if the store no longer matches the marker `checked`."""

    def find_witness_file(self, connection: Connection) -> WitnessFile | None:
        """Return the file that keeps the latest token outside the database, if there is a place for one."""
        return None

    @abstractmethod
    def identify_store(self, connection: Connection, marker: Marker) -> Marker:
        """Return `marker` with the present identities of the server, the database and `holdfast_records`."""

    @abstractmethod
    def list_losses(
        self, connection: Connection, stored: StoredMarker, here: Marker
    ) -> Iterator[Loss]:
        """Yield every sign of lost data in the difference between the `stored` marker and the store as it is `here`."""

    def is_new_file(self, connection: Connection) -> bool:
        """Return whether the database is a file that has never had a store, as opposed to one whose tables were emptied."""
        return False

    def were_tables_replaced(self, connection: Connection) -> bool:
        """Return whether the tables, which have no marker, stand in the place of earlier ones."""
        return False

    def leave_traces(
        self, connection: Connection, marker: Marker, witnesses: Witnesses
    ) -> tuple[Marker, int]:
        """Leave the traces that a later check looks for. Return the marker that names them, and a token that is durable."""
        return marker, marker.loss_token
