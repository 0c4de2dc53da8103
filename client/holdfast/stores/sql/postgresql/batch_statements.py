"""The statements with which PostgreSQL decides a batch of calls. They apply the rules of `fast_statements.py` to each call.

The calls arrive as one JSON array. So a statement's text is constant, and its plan does not depend on the size of the batch.

A batch does not wait for a key's row. It locks the rows that it changes with SKIP LOCKED, and declines the calls of the others.
The exception is a new key whose row another transaction has inserted, but not committed, because an insert cannot skip:

* Inserts come first, and in the order of the keys, as in the general transaction. So two transactions never wait for each other.
* After `LOCK_WAIT_MS` the batch is rolled back, and its calls are repeated alone. Only the caller of that key then waits longer.
"""

from __future__ import annotations

from typing import Any, Final

import sqlalchemy as sa

from holdfast.stores.sql.postgresql import fast_statements
from holdfast.stores.sql.postgresql.fast_statements import LAST_HOLD, PARAMETERS, Fields
from holdfast.stores.sql.schema.lookups import has_row, look_up
from holdfast.stores.sql.schema.tables import inline, locks

LOCK_WAIT_MS: Final = 100
"""How long a batch waits for another transaction. That is enough for a commit, but not for a frozen client."""

_PLACE: Final[Any] = sa.literal_column(f"{locks.name}.ctid")
"""The physical address of a row, which cannot change while the row is locked. It saves a second search of the index."""


def _read_array(parameter: str, **columns: Any) -> sa.TableValuedAlias:
    """Build the table `asked`, with a row for each object of the JSON array `parameter`. `columns` gives their types."""
    array = sa.cast(sa.bindparam(parameter, type_=sa.Text), sa.JSON)
    typed = [sa.column(name, kind) for name, kind in columns.items()]
    rows = sa.func.json_to_recordset(array).table_valued(*typed, name="asked")
    return rows.render_derived(name="asked", with_types=True)


def _name_fields(table: str) -> Fields:
    """Return the fields of an acquire as columns of `table`. They are plain text, so that no subquery selects from that table."""
    columns: list[Any] = [sa.literal_column(f"{table}.{name}") for name in Fields._fields]
    return Fields(*columns)


LIMIT_LOCK_WAIT: Final = sa.select(
    sa.func.set_config(inline("lock_timeout"), inline(f"{LOCK_WAIT_MS}ms"), sa.true())
)

# -- acquires

_new_keys: Final = _read_array("acquires", a_key=sa.Text)
ADD_KEY_ROWS: Final = fast_statements.build_row_insert(
    # ON CONFLICT alone would wait for a transaction that is changing an existing row.
    sa.select(_new_keys.c.a_key).where(
        ~has_row(sa.select(1).where(look_up(LAST_HOLD.c.key, _new_keys.c.a_key)))
    )
)
"""The insert of the rows of the new keys among `acquires`, which must be sorted by key."""

_acquires: Final = _read_array(
    "acquires", **{name: each.type for name, each in PARAMETERS._asdict().items()}
)
_free_key: Final = (
    fast_statements.build_decision(_name_fields("asked"))
    .add_columns(sa.literal_column(f"{LAST_HOLD.name}.ctid").label("place"))
    .with_for_update(of=LAST_HOLD, key_share=True, skip_locked=True)
    .lateral("free_key")
)
_decision: Final = (
    sa.select(_acquires, _free_key).join_from(_acquires, _free_key, sa.true()).subquery("decision")
)
_hold: Final = (
    fast_statements.build_hold_update(_decision, _name_fields("decision"))
    .where(_decision.c.place == _PLACE)
    .returning(*(_decision.c[name] for name in Fields._fields))
    .cte("new_hold")
)
GRANT_KEYS: Final = sa.select(
    _hold.c.token, _hold.c.previous_token, _hold.c.left_ms, _hold.c.version, _hold.c.a_key
).add_cte(fast_statements.build_request_insert(_hold, _name_fields("new_hold")))
"""The statement that grants `acquires`, whose keys must differ. A grant's row is that of `GRANT`, with its `a_key`."""

# -- releases

_HOLD_COLUMNS: Final = {
    "a_key": sa.Text,
    "a_version": sa.Text,
    "a_session": sa.Text,
    "a_token": sa.BigInteger,
}
_releases: Final = _read_array("releases", **_HOLD_COLUMNS)
_asked_hold: Final[list[Any]] = [sa.literal_column(f"asked.{name}") for name in _HOLD_COLUMNS]
_held_key: Final = (
    sa.select(_PLACE.label("place"))
    .select_from(locks)
    .where(fast_statements.build_release_condition(*_asked_hold))
    .with_for_update(of=locks, key_share=True, skip_locked=True)
    .correlate(None)
    .lateral("held_key")
)
_places: Final = sa.select(_held_key.c.place).join_from(_releases, _held_key, sa.true())
RELEASE_HOLDS: Final = (
    sa.update(locks)
    .where(look_up(_PLACE, _places))
    .values(ended=inline("released"))
    .returning(locks.c.token)
)
"""The statement that releases the holds `releases`, and returns the tokens of those that it has released."""
