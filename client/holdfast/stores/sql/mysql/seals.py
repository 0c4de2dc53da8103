"""The triggers of a seal on MySQL and MariaDB (`schema/seal_triggers.py`).

They are committed before the row of the move says "sealed". So they read that row with a shared lock. Otherwise:

    time 0   the triggers are created
    time 1   a grant passes them, because the row does not say "sealed" yet
    time 2   the row is changed, and a listing shows no holder
    time 3   the grant commits

They run with the privileges of the account that has created them, and fail once that account is dropped.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from sqlalchemy.exc import DBAPIError

from holdfast.errors import Unsuitable
from holdfast.stores.sql.connections.driver_errors import describe_driver_error, get_sqlstate
from holdfast.stores.sql.mysql import ddl
from holdfast.stores.sql.schema.namespaces import DDL_DENIED
from holdfast.stores.sql.schema.seal_triggers import (
    MESSAGE_IF_SEALED,
    NAMES,
    TRIGGERS,
    WHERE_MOVE_ROW,
)
from holdfast.stores.sql.schema.tables import requests

if TYPE_CHECKING:
    from sqlalchemy import Connection

MESSAGE_CHARS_MAX: Final = 128
"""The longest message that MySQL lets a trigger raise."""

_DENIED_COMMAND: Final = 1142
"""The number of the triggers' error. For a denied command, 0.8.0 shows the message."""
_REFUSE: Final = (
    f"SET refusal = (SELECT LEFT({MESSAGE_IF_SEALED}, {MESSAGE_CHARS_MAX}) FROM {requests.name}"  # noqa: S608 - constants
    f" {WHERE_MOVE_ROW} LOCK IN SHARE MODE);"
    f" IF refusal IS NOT NULL THEN SIGNAL SQLSTATE '42000' SET MYSQL_ERRNO = {_DENIED_COMMAND}, MESSAGE_TEXT = refusal; END IF;"
)
_TRIGGERS: Final = (
    "SELECT trigger_name FROM information_schema.triggers"  # noqa: S608 - a constant
    f" WHERE event_object_schema = DATABASE() AND event_object_table = '{requests.name}'"
)


def list_triggers(connection: Connection) -> frozenset[str]:
    """Return the names of the seal's triggers that exist. An account without the privilege TRIGGER may see none."""
    return NAMES.intersection(connection.exec_driver_sql(_TRIGGERS).scalars())


def create_triggers(connection: Connection) -> None:
    """Do what `Dialect.create_seal_triggers` describes. This commits."""
    missing = NAMES - list_triggers(connection)
    try:
        for name, event, condition in (each for each in TRIGGERS if each.name in missing):
            connection.exec_driver_sql(
                f"CREATE TRIGGER {name} BEFORE {event} ON {requests.name} FOR EACH ROW"
                f" BEGIN DECLARE refusal TEXT; IF {condition} THEN {_REFUSE} END IF; END"
            )
    except DBAPIError as error:
        if get_sqlstate(error) in DDL_DENIED:
            raise _build_refusal(connection, describe_driver_error(error)) from error
        raise


def _build_refusal(connection: Connection, reason: str) -> Unsuitable:
    account = connection.exec_driver_sql("SELECT CURRENT_USER()").scalar_one()
    (grant,) = ddl.build_mysql_grants({("TABLE", requests.name): "TRIGGER"}, account)
    return Unsuitable(
        f"the store was not sealed, because the account {account} cannot create triggers ({reason}). It needs `{grant}`. If the "
        "server has a binary log, also set log_bin_trust_function_creators=1, on a managed server among its parameters, or use an "
        "account with SUPER"
    )


def drop_triggers(connection: Connection) -> None:
    """Drop the triggers that exist. This commits."""
    for each in TRIGGERS:
        connection.exec_driver_sql(f"DROP TRIGGER IF EXISTS {each.name}")
