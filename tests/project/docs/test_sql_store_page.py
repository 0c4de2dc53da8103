"""Tests that the design page of the SQL store shows the store's real tables."""

from __future__ import annotations

import re
from pathlib import Path

from holdfast.stores.sql.schema import tables

ROOT = Path(__file__).parents[3]
PAGE = (ROOT / "docs" / "internals" / "sql-store.md").read_text()
TABLES = {each.name: each for each in (*tables.TABLES, tables.shares)}


def test_picture_has_every_table_with_its_columns_and_primary_key() -> None:
    source = (ROOT / "docs" / "pictures" / "sql-tables.d2").read_text()
    drawn = dict(re.findall(r'\.(holdfast_\w+): .* c: "(.*)"', source))
    assert drawn == {
        name: r"\n".join(f"{each.name}*" if each.primary_key else each.name for each in table.c)
        for name, table in TABLES.items()
    }


def test_page_names_only_real_tables() -> None:
    named = set(re.findall(r"`(holdfast_\w+)`", PAGE))
    assert named
    assert named <= set(TABLES)
