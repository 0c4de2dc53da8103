"""The SQL text that runs a statement with its values: as a prepared statement where possible, and otherwise with literals.

A request must be one message (`whole_requests.py`), so statements are prepared and executed with SQL's PREPARE and EXECUTE. A
*preparation* is a block that prepares a statement unless the server's connection has it already. It precedes the statement's first
use on a connection.

A pooler may run each transaction on another server connection, and does not look into this SQL. Its clients therefore share the
prepared statements of each server connection, and cannot know which of them it has:

    time 0   a client sends the preparation with its first `POOLED_PREPARATIONS` uses, and so reaches the busy server connections
    time 1   the pooler opens another one. There, EXECUTE fails, which rolls the transaction back. This is a *miss*
    time 2   the client repeats the transaction. All statements get a few preparations, and the missed one gets many

Each miss is an error in the server's log. If the pooler or an application keeps removing statements, as psycopg does at a rollback,
a statement therefore keeps its preparation for longer after each of its misses.

Invariants:
* A name is a hash of the statement's text, and reaches the server unchanged. So no other statement can run in its place.
* Behind a pooler, a client prepares only if that is a PgBouncer which *tracks* the prepared statements of the protocol. Its server
  connections are then meant to keep statements. Another pooler may reset them after each transaction.
* After an error that a preparation cannot mend, the client prepares nothing more, on any connection.

Each new connection tests the pooler with one prepared statement, and removes that again if the pooler does not track it. A store
has about 40 statements. The ledger, a client with psycopg2, and one behind PgBouncer in session mode never prepare. A client
stops preparing if the server connection has 1,000 of Holdfast's statements, if the type of a column has changed, or if its role
cannot use the language `plpgsql`.

PgBouncer tracks prepared statements in transaction mode if `max_prepared_statements` is above 0. In versions 1.21 to 1.23 it has to
be set, for example to 200. `?prepare=false` turns the test off too, and so does an engine's `connect_args={"prepare_threshold":
None}`.
"""

from __future__ import annotations

import functools
import hashlib
import re
import secrets
from typing import TYPE_CHECKING, Final

from holdfast.runtime.logs import log
from holdfast.stores.sql.connections.prebuilt import COMPILED_STATEMENTS_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence

PREPARED_STATEMENTS_MAX: Final = 100
"""The maximum number of prepared statements per connection. A statement with a list of keys counts once for each list length."""
SHARED_STATEMENTS_MAX: Final = 1_000
"""The maximum number of prepared statements of all clients on one server connection of a pooler. Each takes about 40 KiB.

Making room for another one would not help: the clients of many stores would keep removing each other's statements.
"""
POOLED_PREPARATIONS: Final = 20
"""The number of round trips in which a statement has its preparation behind a pooler. That costs about as much as the statement."""
PREPARATIONS_AFTER_MISS: Final = 3
"""The least number of preparations that every statement gets after a miss. The repeated transaction uses one of them."""
BACKOFF_FACTOR: Final = 4
"""The factor by which each miss of a statement raises the number of its preparations."""
POOLED_PREPARATIONS_MAX: Final = 20_000
"""The most preparations for one miss, so that a client becomes fast again once its statements are no longer removed."""
RARE_MISS_TRIPS: Final = 1_000
"""A miss after this many round trips without a preparation is normal for a pool, and ends the backoff."""

_UNKNOWN_NAME: Final = "26000"
_CHANGED_COLUMNS: Final = ("0A000", "RevalidateCachedQuery")
"""The SQLSTATE and the server's function if a result's type has changed. Behind a pooler, that outlasts a new connection."""
_UNUSABLE_LANGUAGE: Final = "plpgsql"
_UNUSABLE_LANGUAGE_STATES: Final = ("42501", "42704")
"""The SQLSTATEs of a preparation if the role may not use its language, or the database lacks it."""

_PREPARATION: Final = (
    b"BEGIN EXECUTE %b; PERFORM repeat(' ', 500000); %b"
    b" EXCEPTION WHEN duplicate_prepared_statement THEN NULL; END"
)
"""The block of a preparation, with places for the PREPARE and for `_REQUIRE_ROOM`.

An EXECUTE needs a little more than the 128 KiB that glibc keeps free, so the server would map and unmap memory for each one, at up
to a fifth of its time. glibc keeps more once a process has freed a large block, which is what the `repeat` is for.
"""
_NO_ROOM: Final = "holdfast: this server connection has too many prepared statements"
_REQUIRE_ROOM: Final = (
    "IF (SELECT count(*) FROM pg_catalog.pg_prepared_statements WHERE name ~ '^holdfast_') > {limit}"
    " THEN DEALLOCATE {name}; RAISE '{message}'; END IF;"
)
_PLACEHOLDER: Final = re.compile(rb"""(?:"[^"]*"|'[^']*'|\w[\w$]*)|\$(\d+)""")
"""A parameter such as `$1`, whose number is the group. Names and strings match too, so that no `$` inside them counts."""

_MAY_LIST: Final = (
    "SELECT 1 WHERE has_table_privilege('pg_catalog.pg_prepared_statements', 'SELECT')"
    " AND has_function_privilege('pg_catalog.pg_prepared_statement()', 'EXECUTE')"
)
_LIST_PROBES: Final = (
    "SELECT name FROM pg_catalog.pg_prepared_statements WHERE statement LIKE '%holdfast probe%'"
)
"""The probe. Its text matches its own pattern, so it lists itself."""
_TRACKED_PREFIX: Final = "PGBOUNCER_"


class PreparingSwitch:
    """What the connections of one client have learned about prepared statements. A lost update of a count costs only time."""

    def __init__(self, *, is_on: bool = True) -> None:
        self.is_on = is_on
        self._due: dict[str, int] = {}
        """How many further uses of each statement get a preparation behind a pooler, whichever connection sends them."""
        self._backoffs: dict[str, int] = {}
        """The number of preparations that each statement got for its last miss."""
        self._plain_trips = 0
        """The round trips without a preparation since the last miss."""

    def is_preparation_due(self, text: str) -> bool:
        """Return whether the next use of the statement `text` behind a pooler is to have a preparation."""
        return self._due.get(text, POOLED_PREPARATIONS) > 0

    def note_success(self, prepared: Collection[str]) -> None:
        """Record that a round trip has succeeded, which had the preparations of the statements `prepared`."""
        if not prepared:
            self._plain_trips += 1
        for text in prepared:
            self._due[text] = self._due.get(text, POOLED_PREPARATIONS) - 1

    def note_failure(self, text: str, state: str, function: str, message: str) -> bool:
        """Learn from an error of the statement `text`, and return whether preparing has caused it. `state` is its SQLSTATE."""
        if state == _UNKNOWN_NAME:
            self._note_miss(text)
            return True
        lacks_language = state in _UNUSABLE_LANGUAGE_STATES and _UNUSABLE_LANGUAGE in message
        if not lacks_language and (state, function) != _CHANGED_COLUMNS and message != _NO_ROOM:
            return False
        if self.is_on:
            self.is_on = False
            log.info("this client no longer prepares its statements: %s", message)
        return True

    def _note_miss(self, text: str) -> None:
        if self._plain_trips >= RARE_MISS_TRIPS:
            self._backoffs.clear()
        self._plain_trips = 0
        for other, due in self._due.copy().items():
            self._due[other] = max(due, PREPARATIONS_AFTER_MISS)
        backoff = self._backoffs.get(text, POOLED_PREPARATIONS) * BACKOFF_FACTOR
        self._due[text] = self._backoffs[text] = min(backoff, POOLED_PREPARATIONS_MAX)


class PreparedStatements:
    """The statements that one connection has prepared. `quote` converts bytes to a string literal for that connection."""

    def __init__(
        self, switch: PreparingSwitch, quote: Callable[[bytes], bytes], *, is_pooled: bool
    ) -> None:
        self._switch = switch
        self._quote = quote
        self._is_pooled = is_pooled
        self._admitted: set[str] = set()
        self._sent: set[str] = set()
        """The statements whose preparation has succeeded. Without a pooler, the server's connection has them."""

    def admit(self, text: str) -> bool:
        """Return whether the statement `text` is to run as a prepared one. If so, it counts against the connection's limit."""
        if not self._switch.is_on:
            return False
        if len(self._admitted) < PREPARED_STATEMENTS_MAX:
            self._admitted.add(text)
        return text in self._admitted

    def needs_preparation(self, text: str) -> bool:
        """Return whether the server's connection is likely to lack an admitted statement."""
        if self._is_pooled:
            return self._switch.is_preparation_due(text)
        return text not in self._sent

    def build_preparation(self, text: str) -> bytes:
        """Return the SQL that prepares the statement `text`, unless the server's connection has it."""
        name, check = derive_name(text), ""
        if self._is_pooled:
            check = _REQUIRE_ROOM.format(
                limit=SHARED_STATEMENTS_MAX, name=name.decode(), message=_NO_ROOM
            )
        prepare = b"PREPARE %b AS %b" % (name, text.encode())
        return b"DO " + self._quote(_PREPARATION % (self._quote(prepare), check.encode()))

    def note_success(self, prepared: Collection[str]) -> None:
        """Record that a round trip has succeeded, which had the preparations of the statements `prepared`."""
        if self._is_pooled:
            self._switch.note_success(prepared)
        else:
            self._sent.update(prepared)

    def note_failure(self, text: str, state: str, function: str, message: str) -> bool:
        """Do what `PreparingSwitch.note_failure` does, and stop relying on this connection's statements if it returns True."""
        is_caused_by_preparing = self._switch.note_failure(text, state, function, message)
        if is_caused_by_preparing:
            self._sent.clear()
        return is_caused_by_preparing


@functools.lru_cache(COMPILED_STATEMENTS_MAX)
def derive_name(text: str) -> bytes:
    """Return the name under which every client prepares the SQL `text`."""
    return f"holdfast_{hashlib.sha256(text.encode()).hexdigest()[:32]}".encode()


def build_execution(text: str, literals: Sequence[bytes]) -> bytes:
    """Return the SQL that executes the prepared statement `text` with the values `literals`."""
    if not literals:
        return b"EXECUTE " + derive_name(text)
    return b"EXECUTE %b(%b)" % (derive_name(text), b",".join(literals))


def insert_literals(text: str, literals: Sequence[bytes]) -> bytes:
    """Return the statement `text` with `literals` in place of its parameters."""
    if not literals:
        return text.encode()
    pieces = _split_at_parameters(text)
    return b"".join([literals[each] if isinstance(each, int) else each for each in pieces])


@functools.lru_cache(COMPILED_STATEMENTS_MAX)
def _split_at_parameters(text: str) -> tuple[bytes | int, ...]:
    """Return the pieces of the statement `text`. A number stands for the parameter with that index."""
    sql, start = text.encode(), 0
    pieces: list[bytes | int] = []
    for found in _PLACEHOLDER.finditer(sql):
        if found[1] is not None:
            pieces += [sql[start : found.start()], int(found[1]) - 1]
            start = found.end()
    return (*pieces, sql[start:])


def probe_tracking(
    query: Callable[[str], list[str]],
    prepare: Callable[[str, str], None],
    close: Callable[[str], None],
) -> bool:
    """Return whether the pooler of a connection is a PgBouncer that tracks prepared statements.

    That gives a statement a name of its own. Supavisor may do so too, but may end a connection that sends EXECUTE. A probe that
    keeps its name is removed again. Call this in a transaction, so that all steps meet the same server connection.

    Args:
        query: Runs SQL, and returns the first column of its last statement's rows, or nothing if it has failed.
        prepare: Prepares a statement with a message of the protocol, given its name and its text.
        close: Removes the prepared statement with a name.
    """
    if not query(_MAY_LIST):
        return False
    name = f"holdfast_probe_{secrets.token_hex(8)}"
    prepare(name, _LIST_PROBES)
    listed = query(_LIST_PROBES)
    if name in listed:
        close(name)
        return False
    return any(each.startswith(_TRACKED_PREFIX) for each in listed)
