"""The fault `drop-tables`: a migration drops the tables of a SQL store while the payment workers run.

The store then forgets its locks as well as its records, so such a run is judged by the provider's books and the order of tokens.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_jepsen.live.nemesis.clients import ServerFault
    from holdfast_jepsen.live.stores import Store
    from holdfast_jepsen.nemesis.schedule import Fault
    from holdfast_jepsen.workload.once.backend import Backend

STORES: Final = ("postgresql", "mysql", "mariadb", "sqlite")
"""The stores that have this fault. A store given by its address is never one of them."""
DRIVERS: Final = {"postgresql": "+psycopg", "mysql": "+pymysql", "mariadb": "+pymysql"}
ALL_TABLES: Final = "holdfast_"
RECORDS_TABLE: Final = "holdfast_records"
ATTEMPTS_MAX: Final = 5
"""The maximum number of tries to drop the tables. A try may deadlock with a worker, or time out behind a paused worker."""


def drop_tables(url: str, prefix: str = ALL_TABLES) -> list[str]:
    """Drop the tables whose names begin with `prefix` in one transaction, and return their names.

    Sequences are not dropped, because an Alembic migration would leave them too. MySQL and MariaDB commit after each table.
    """
    import sqlalchemy as sa  # slow to import, and few runs need it

    scheme, _, rest = url.partition("://")
    address = f"{scheme}{DRIVERS.get(scheme, '')}://{rest}"
    engine = sa.create_engine(address, poolclass=sa.NullPool)
    for attempt in range(1, ATTEMPTS_MAX + 1):
        try:
            with engine.begin() as connection:
                if engine.name == "sqlite":  # its driver begins no transaction for DDL
                    connection.exec_driver_sql("BEGIN IMMEDIATE")
                tables = sa.inspect(connection).get_table_names()
                names = [each for each in tables if each.startswith(prefix)]
                for name in names:
                    connection.exec_driver_sql(f"DROP TABLE {name}")
        except sa.exc.OperationalError:
            if attempt == ATTEMPTS_MAX:
                raise
        else:
            break
    return names


def build_fault(store: Store, backend: Backend) -> ServerFault:
    """Return the function that injects `drop-tables` into a SQL store.

    The fault drops either all tables or only the table of records. Old orders are then delivered again.
    """

    async def drop(fault: Fault, note: Callable[[str], None]) -> bool:
        async with store.turn:
            prefix = RECORDS_TABLE if fault.draw % 3 == 0 else ALL_TABLES
            if names := await asyncio.to_thread(drop_tables, store.address.url, prefix):
                note(f"a migration drops {', '.join(names)}")
                backend.replay_after_loss()
        return bool(names)

    return drop
