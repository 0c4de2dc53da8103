"""SQLAlchemy engines for MySQL and MariaDB through PyMySQL, shared by the lock store and the ledger.

Invariants:
* A session has Holdfast's settings, whatever the server's defaults are: READ COMMITTED, which takes no gap locks, a strict
  `sql_mode`, which truncates nothing, UTF-8 and UTC.
* A server that is too old, read-only, or one of several writers is refused when connecting, also if the account could write to it.
* The server ends a transaction whose client has been silent for `idle_seconds`, so a frozen worker keeps no row locked. MySQL has
  no timeout for idle transactions, so `wait_timeout` is short during each transaction, and long between them.
* An application's engine lends the parameters of one connection, and again after they have failed. If it opens its own sockets,
  as for a tunnel, its connections are used instead. They are slower, because each statement is a round trip on another thread.

A running client leaves a server that has become read-only at its next grant or renewal. The server lists the connections under the
`program_name` `holdfast`.
"""

from __future__ import annotations

import contextlib
import math
import re
import socket
import weakref
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import pymysql
from pymysql.constants import CLIENT, CR, ER
from sqlalchemy import bindparam, create_engine, event, text

from holdfast.errors import Unsuitable
from holdfast.runtime.logs import log
from holdfast.runtime.threads import DaemonThreadPool
from holdfast.stores.own_engines import mark_own_dialect
from holdfast.stores.sql.connections import borrowing, driver_errors, engines, pipeline
from holdfast.stores.sql.mysql import options as mysql_options
from holdfast.stores.store_address import ASSUME_SAFE_ENGINE_OPTION

if TYPE_CHECKING:
    from collections.abc import Callable

    from sqlalchemy import URL, Connection, Engine
    from sqlalchemy.pool import ConnectionPoolEntry

    from holdfast.stores.sql.connections.deadlines import DeadlineEnforcer


VERSIONS_MIN: Final = {"MySQL": (8, 0), "MariaDB": (10, 11)}
POOLED_SECONDS_MAX: Final = 8 * 3600
"""The `wait_timeout` between transactions."""
END_OF_TRANSACTION: Final = f"SET wait_timeout = {POOLED_SECONDS_MAX}"

_FOREIGN_SOCKET: Final = "Not connected"
"""How PyMySQL describes a connection on a socket that it was given, as by a tunnel. No parameters can open an equal one."""
_BEGIN: Final = text("SET wait_timeout = :idle").bindparams(bindparam("idle"))
BEGIN_READ: Final = text("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
_OWN_OPTIONS: Final = {
    "charset": "utf8mb4",
    "collation": "utf8mb4_bin",
    "use_unicode": True,
    "autocommit": None,
    "defer_connect": True,
    "client_flag": CLIENT.FOUND_ROWS | CLIENT.MULTI_STATEMENTS,
}
_SETTINGS: Final = (
    "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED;"
    " SET sql_mode = 'STRICT_ALL_TABLES,NO_ENGINE_SUBSTITUTION', time_zone = '+00:00', autocommit = 0,"
    " completion_type = 'NO_CHAIN', sql_safe_updates = 0, sql_auto_is_null = 0, sql_select_limit = 18446744073709551615,"
    " unique_checks = 1, foreign_key_checks = 1, innodb_lock_wait_timeout = %(lock)s, lock_wait_timeout = %(lock)s,"
    " net_write_timeout = %(idle)s, net_read_timeout = %(idle)s, wait_timeout = %(pooled)s"
)
_VARIABLES: Final = (
    "SHOW GLOBAL VARIABLES WHERE Variable_name IN ('version', 'read_only', 'innodb_read_only', 'server_id', 'server_uuid',"
    " 'wsrep_on', 'group_replication_group_name', 'group_replication_single_primary_mode')"
)
_STARTED: Final = (
    "SELECT UNIX_TIMESTAMP() - variable_value FROM {}.global_status WHERE variable_name = 'Uptime'"
)


class ServerRun(NamedTuple):
    """One run of a server. `name` is its `server_uuid`, or on MariaDB its `server_id`."""

    name: str
    started_seconds: int


def open_mysql(
    url: URL,
    given: Engine | None,
    enforcer: DeadlineEnforcer,
    *,
    connect_seconds: float,
    lock_seconds: float,
    idle_seconds: float,
    is_assumed_safe: bool,
    **options: Any,
) -> Engine:
    """Create an engine for MySQL or MariaDB, which connects like the application's engine `given` if there is one.

    `lock_seconds` limits the wait for a row lock, and `is_assumed_safe` turns off the check of `flushing.py`. Connecting raises
    `Unsuitable` for a server that cannot be used safely.

    Raises:
        ValueError: The address has an invalid option.
    """
    factory = mysql_options.ConnectionFactory(url if given is None else url.set(query={}))
    engine = create_engine(
        # The dialect recognizes MariaDB by itself.
        url.set(drivername="mysql+pymysql").difference_update_query(
            each for each in url.query if each.startswith("ssl")
        ),
        execution_options={ASSUME_SAFE_ENGINE_OPTION: is_assumed_safe},
        hide_parameters=True,
        paramstyle="format",
        pool_use_lifo=True,
        pool_reset_on_return=None,
        **options,
    )
    mark_own_dialect(engine.dialect)
    idle = math.ceil(idle_seconds)
    timeouts = {"lock": math.ceil(lock_seconds), "idle": idle, "pooled": POOLED_SECONDS_MAX}
    defaults = {"connect_timeout": connect_seconds, "program_name": engines.APPLICATION_NAME}
    open_given = None if given is None else borrowing.build_opener(given)
    borrowed: dict[str, Any] | None = None

    def connect(parameters: dict[str, Any]) -> tuple[Any, ServerRun]:
        connection = _open_connection(factory, defaults | parameters | _OWN_OPTIONS, enforcer)
        return _prepare_session(connection, enforcer, timeouts)

    def connect_like_given(open_given: Callable[[], Any]) -> tuple[Any, ServerRun]:
        nonlocal borrowed
        if borrowed is not None:
            try:
                return connect(borrowed)
            except (pymysql.OperationalError, OSError) as error:  # such as an expired password
                log.debug("asking the engine how to connect, because of: %s", error)
        lent = open_given()
        if lent.get_host_info() == _FOREIGN_SOCKET:
            _adopt_connection(lent, enforcer)
            return _prepare_session(lent, enforcer, timeouts)
        borrowed = mysql_options.read_parameters(lent)
        return connect(borrowed)

    @event.listens_for(engine, "do_connect")
    def on_connecting(
        _dialect: object, entry: ConnectionPoolEntry, _arguments: object, named: dict[str, Any]
    ) -> Any:
        if "password" in named:  # other clients send it in UTF-8, and PyMySQL in Latin-1
            named = named | {"password": named["password"].encode()}
        opened = connect(named) if open_given is None else connect_like_given(open_given)
        connection, entry.info[engines.PLACE] = opened
        return connection

    @event.listens_for(engine, "reset")
    def on_reset(connection: Any, entry: ConnectionPoolEntry | None, _state: object) -> None:
        if entry is not None and not pipeline.has_committed(entry):
            with enforcer.get_watch(connection), connection.cursor() as cursor:
                _execute_all(cursor, f"ROLLBACK; {END_OF_TRANSACTION}")

    event.listen(engine, "begin", partial(_begin_transaction, idle))
    enforcer.install(engine)
    event.listen(engine, "handle_error", driver_errors.disconnect_if_read_only)
    return engine


def _begin_transaction(idle_seconds: int, connection: Connection) -> None:
    """Apply the settings of a transaction, which its first statement then begins."""
    pipeline.send(connection, _BEGIN, {"idle": idle_seconds})
    if connection.get_execution_options().get(engines.READ_ONLY_OPTION):
        pipeline.send(connection, BEGIN_READ, {})


def takes_batches(connection: Any) -> bool:
    """Return whether a driver's connection accepts several statements in one query. One that an engine has opened may not."""
    return bool(connection.client_flag & CLIENT.MULTI_STATEMENTS)


def _execute_all(cursor: Any, statements: str, values: dict[str, int] | None = None) -> None:
    for each in [statements] if takes_batches(cursor.connection) else statements.split(";"):
        cursor.execute(each, values)


def _open_connection(
    factory: mysql_options.ConnectionFactory, parameters: dict[str, Any], enforcer: DeadlineEnforcer
) -> Any:
    """Open a connection under a deadline. Its socket is opened here, because PyMySQL does not expose one that it has opened."""
    connection = factory.create(parameters)
    seconds = connection.connect_timeout
    with contextlib.ExitStack() as failure:
        if connection.unix_socket:
            # PyMySQL treats only its own Unix socket as secure, which a login needs until the server has cached the password.
            with factory.create(parameters | {"read_timeout": seconds}) as first:
                first.connect()
            line = failure.enter_context(socket.socket(socket.AF_UNIX))
            line.settimeout(seconds)
            line.connect(connection.unix_socket)
        else:
            source = (connection.bind_address, 0) if connection.bind_address else None
            place = connection.host, connection.port
            line = failure.enter_context(socket.create_connection(place, seconds, source))
            line.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        watch = enforcer.watch(connection, line.fileno())
        failure.callback(enforcer.forget, connection)
        watch.seconds = seconds
        with watch:
            connection.connect(line)
        watch.seconds = enforcer.seconds
        failure.pop_all()
    return connection


def _adopt_connection(connection: Any, enforcer: DeadlineEnforcer) -> None:
    """Give deadlines to a connection whose socket PyMySQL hides: its calls run on a thread, and a late one is abandoned."""
    with socket.socket() as unused:
        watch = enforcer.watch(connection, unused.fileno())
    thread = DaemonThreadPool("tunnel", 1)
    thread.add_thread()
    weakref.finalize(connection, thread.close).atexit = False

    def call(method: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
        work = partial(method, *arguments, **named)
        outcome = TimeoutError() if watch.has_expired else thread.run_blocking(work, watch.seconds)
        if isinstance(outcome, TimeoutError):
            watch.has_expired = True
            raise pymysql.OperationalError(CR.CR_SERVER_LOST, "the server did not respond")
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome

    for name in ("query", "next_result", "commit", "rollback", "set_character_set"):
        setattr(connection, name, partial(call, getattr(connection, name)))
    connection.close = partial(thread.run_blocking, connection.close, 0)  # after an abandoned call
    connection.cursorclass, connection.use_unicode = pymysql.cursors.Cursor, True


def _prepare_session(
    connection: Any, enforcer: DeadlineEnforcer, timeouts: dict[str, int]
) -> tuple[Any, ServerRun]:
    """Apply Holdfast's settings to a new connection, and check its server."""
    with contextlib.ExitStack() as failure:
        failure.callback(enforcer.forget, connection)
        failure.callback(connection.close)
        with enforcer.get_watch(connection), connection.cursor() as cursor:
            if connection.collation != _OWN_OPTIONS["collation"]:
                connection.set_character_set(_OWN_OPTIONS["charset"], _OWN_OPTIONS["collation"])
            _execute_all(cursor, _SETTINGS, timeouts)
            run = _identify_suitable_server(cursor)
            cursor.execute("ROLLBACK")
        failure.pop_all()
    return connection, run


def _identify_suitable_server(cursor: Any) -> ServerRun:
    """Return the identity of the server. Raise `Unsuitable`, or an error that is retried, if it must not be written to."""
    cursor.execute(_VARIABLES)
    variables = dict(cursor.fetchall())
    version = variables["version"]
    product = "MariaDB" if "MariaDB" in version else "MySQL"
    if tuple(map(int, re.findall(r"\d+", version)[:2])) < (least := VERSIONS_MIN[product]):
        raise Unsuitable(
            f"the server is {product} {version}; Holdfast needs {least[0]}.{least[1]} or later"
        )
    if {variables["read_only"], variables["innodb_read_only"]} != {"OFF"}:
        raise pymysql.OperationalError(ER.OPTION_PREVENTS_STATEMENT, driver_errors.READ_ONLY_SERVER)
    if _has_several_writers(cursor, variables):
        raise Unsuitable(
            "the server is one of several writers (Galera, or Group Replication with several primaries). Their row locks "
            "are not shared, so a lock could have two holders; use a single primary with replicas, or a Holdfast cluster"
        )
    cursor.execute(
        _STARTED.format("information_schema" if product == "MariaDB" else "performance_schema")
    )
    return ServerRun(
        variables.get("server_uuid") or variables["server_id"], int(cursor.fetchone()[0])
    )


def _has_several_writers(cursor: Any, variables: dict[str, str]) -> bool:
    """Return whether other servers accept writes to the same tables. Every node of a Galera cluster does.

    A node cannot tell whether a proxy sends all writes to it, so only a Galera cluster of one node is accepted.
    """
    if variables.get("wsrep_on") == "ON":
        cursor.execute("SHOW GLOBAL STATUS LIKE 'wsrep_cluster_size'")
        return any(int(size) > 1 for _, size in cursor.fetchall())
    is_grouped = bool(variables.get("group_replication_group_name"))
    return is_grouped and variables["group_replication_single_primary_mode"] == "OFF"
