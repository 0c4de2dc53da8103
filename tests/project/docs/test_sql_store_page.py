"""Tests that the design page of the SQL store shows the store's real tables, statements and functions."""

from __future__ import annotations

import re
from contextlib import closing
from pathlib import Path

import sqlalchemy as sa

from holdfast.stores.address import parse_store_address
from holdfast.stores.base import StoreAcquireRequest
from holdfast.stores.sql.calls import acquires, session_calls
from holdfast.stores.sql.rows import key_rows
from holdfast.stores.sql.runner.database import Database
from holdfast.stores.sql.schema import tables

ROOT = Path(__file__).parents[3]
STORE = ROOT / "client" / "holdfast" / "stores" / "sql"
PAGE = (ROOT / "docs" / "internals" / "sql-store.md").read_text()
TABLES = {each.name: each for each in (*tables.TABLES, tables.shares)}
SESSION = "the-session-of-the-page"


def read_first_cells(heading: str) -> list[str]:
    """Return the first cell of each row of the first table after `heading`."""
    table = re.search(
        r"^\| ---.*\n((?:\|.*\n)+)", PAGE.partition(f"# {heading}\n")[2], re.MULTILINE
    )
    assert table is not None
    return [row.split(" | ")[0].removeprefix("| ") for row in table[1].splitlines()]


def list_shown_statements() -> list[str]:
    blocks = re.findall(r"^```sql\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
    statements = re.sub(r"--.*", "", "".join(blocks)).split(";")[:-1]
    return [" ".join(each.split()) for each in statements]


def simplify(statement: str) -> str:
    """Make the simplifications that the page states, except for its omissions."""
    statement = statement.replace(tables.now_ms.texts["postgresql"], "NOW_MS")
    statement = re.sub(r"public\.(holdfast_\w+\.)?", "", statement)
    return " ".join(re.sub(r"%\(\w+\)s", "?", statement).split())


def test_page_shows_the_statements_of_an_acquire_and_of_an_expiry(postgres_url: str) -> None:
    # psycopg2 has no pipeline, so every statement passes SQLAlchemy's hook.
    address = parse_store_address(postgres_url.replace("+psycopg:", "+psycopg2:"))
    request = StoreAcquireRequest(SESSION, 1, ("key",), 0, 0, None, None)
    sent: list[str] = []

    def record(_connection: object, _cursor: object, statement: str, *_: object) -> None:
        sent.append(simplify(statement))

    def acquire_and_expire(connection: sa.Connection) -> None:
        sa.event.listen(connection, "before_cursor_execute", record)
        acquires.acquire(connection, request, True)
        key_rows.expire_if_overdue(connection, SESSION)

    with closing(Database(address)) as database:
        database.transact(session_calls.open_session, SESSION, 600_000, None)
        database.transact(acquire_and_expire)

    for shown, real in zip(list_shown_statements(), sent, strict=True):
        assert re.fullmatch(".*".join(map(re.escape, shown.split("..."))), real), real


def test_picture_has_every_table_with_its_columns_and_primary_key() -> None:
    source = (ROOT / "docs" / "pictures" / "sql-tables.d2").read_text()
    drawn = dict(re.findall(r'\.(holdfast_\w+): .* c: "(.*)"', source))
    assert drawn == {
        name: r"\n".join(f"{each.name}*" if each.primary_key else each.name for each in table.c)
        for name, table in TABLES.items()
    }


def test_page_describes_every_table_and_names_only_their_columns() -> None:
    assert {each.strip("`") for each in read_first_cells("The tables")} == set(TABLES)
    named = set(re.findall(r"`(holdfast_\w+\.\w+)`", PAGE))
    assert named
    assert named <= {str(column) for table in TABLES.values() for column in table.c}


def test_functions_of_each_encoding_are_in_the_module_that_the_page_names() -> None:
    places = re.findall(r"((?:`\w+`, )*`\w+`) in `([\w/]+\.py)`", PAGE)
    assert len(places) >= len(read_first_cells("Columns with a second meaning"))
    for names, module in places:
        source = (STORE / module).read_text()
        for name in re.findall(r"\w+", names):
            assert re.search(rf"def {name}\(|^{name}: Final", source, re.MULTILINE), (name, module)
