"""Takes a SQL or Redis store back to an earlier state, as a failover to a lagging replica does."""

from __future__ import annotations

from sqlalchemy import NullPool, create_engine, delete, insert, select

from holdfast.stores.sql.schema import tables
from kit.mysql import to_sqlalchemy_url
from kit.redis import copy_redis

REVERTED_TABLES = (tables.sessions, tables.locks, tables.requests, tables.queue, tables.shares)


def copy_store(address):
    """Copy a store, and return a function that puts the copy back in one step."""
    if address.startswith("redis"):
        return copy_redis(address)
    engine = create_engine(to_sqlalchemy_url(address), poolclass=NullPool)
    conditions = dict.fromkeys(REVERTED_TABLES, ())
    conditions[tables.records] = (tables.records.c.key.startswith("conformance/"),)
    with engine.connect() as connection:
        rows = {
            table: connection.execute(select(table).where(*where)).mappings().all()
            for table, where in conditions.items()
        }

    def go_back():
        with engine.begin() as connection:
            for table, where in conditions.items():
                connection.execute(delete(table).where(*where))
                if rows[table]:
                    connection.execute(insert(table), list(map(dict, rows[table])))

    return go_back
