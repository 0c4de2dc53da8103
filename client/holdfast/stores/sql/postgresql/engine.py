"""The SQLAlchemy engine for PostgreSQL, shared by the lock store and the ledger.

Invariants:
* Text is UTF-8 whatever the encoding of the database.
* A read-only server is refused when connecting. If an open connection turns out to lead to one, it is closed with its whole pool;
  that happens at a failover behind one name.
* Every round trip has a deadline (`connections/deadlines.py`).
* Every request is one message, so the server can end the transaction of a stalled client (`whole_requests.py`).
* Connection settings in the address take precedence.

With `?target_session_attrs=any` in its address, a ledger can read from a standby.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import create_engine, event

from holdfast.stores.own_engines import mark_own_dialect
from holdfast.stores.sql.connections import driver_errors
from holdfast.stores.sql.connections.engines import APPLICATION_NAME

if TYPE_CHECKING:
    from sqlalchemy import URL, Dialect, Engine

    from holdfast.runtime.native_threads import Caller
    from holdfast.stores.sql.connections.deadlines import DeadlineEnforcer

LIBPQ: Final = frozenset({"psycopg", "psycopg2"})
"""The database drivers that accept libpq connection parameters."""


def default_libpq_parameters(url: URL, *, connect_seconds: int, silence_ms: int) -> dict[str, Any]:
    """Return the default libpq parameters that the URL does not override. `silence_ms` is the TCP user timeout."""
    if url.get_driver_name() not in LIBPQ:
        return {}
    arguments = {
        "client_encoding": "utf8",
        "fallback_application_name": APPLICATION_NAME,
        "target_session_attrs": "read-write",
        "connect_timeout": connect_seconds,
        "tcp_user_timeout": silence_ms,
        "keepalives_idle": 5,
        "keepalives_interval": 5,
        "keepalives_count": 2,
    }
    return {name: value for name, value in arguments.items() if name not in url.query}


def open_postgres(
    url: URL, arguments: dict[str, Any], enforcer: DeadlineEnforcer, **options: Any
) -> Engine:
    """Create a PostgreSQL engine with the given driver arguments.

    Locks and fences rely on READ COMMITTED: a read after locking a row sees what the previous lock holder committed.
    """
    if url.get_driver_name() in LIBPQ:
        options["use_native_hstore"] = False  # saves a catalog query per connection
    engine = create_engine(
        url,
        connect_args=arguments,
        isolation_level="READ COMMITTED",
        hide_parameters=True,  # keys and customers may be personal data, and session ids are secrets
        pool_use_lifo=True,
        **options,
    )
    mark_own_dialect(engine.dialect)
    if engine.driver == "psycopg":
        from holdfast.stores.sql.postgresql import whole_requests  # lazy: it imports psycopg

        whole_requests.use_simple_protocol(engine)
    enforcer.install(engine)
    event.listen(engine, "handle_error", driver_errors.disconnect_if_read_only)
    return engine


def connect_to_address(engine: Engine, call_driver: Caller) -> None:
    """Make a PostgreSQL engine connect to its own URL, through `call_driver` and within its `connect_timeout`."""

    @event.listens_for(engine, "do_connect")
    def on_connecting(
        dialect: Dialect, _entry: object, arguments: list[Any], named: dict[str, Any]
    ) -> Any:
        connect = partial(dialect.connect, *arguments)
        if dialect.driver != "psycopg2":
            return call_driver(connect, **named)
        from holdfast.stores.sql.postgresql import wait_callbacks  # lazy: it imports psycopg2

        return call_driver(wait_callbacks.connect_in_time, connect, named)
