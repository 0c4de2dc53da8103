"""Tests the figures of docs/guide/limitations.md for the cost of watching SQLAlchemy. `pytest -rP` prints the table's rows."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from kit.mysql import to_sqlalchemy_url

PAGE = Path(__file__).parents[3] / "docs" / "guide" / "limitations.md"
PROGRAM = Path(__file__).with_name("watching_cost.py")
TOLERANCE_POINTS = 3
"""By how many percentage points a figure may differ, because the counts depend on the versions of Python and the driver."""


@pytest.mark.slow
@pytest.mark.parametrize(
    "database",
    [
        "SQLite",
        pytest.param("PostgreSQL", marks=pytest.mark.needs("postgres_server")),
        pytest.param("MariaDB", marks=pytest.mark.needs("mariadb_server")),
    ],
)
def test_declaration_adds_the_calls_shown_unless_transaction_is_false(
    database: str, request: pytest.FixtureRequest
) -> None:
    fixture = {"PostgreSQL": "postgres_url", "MariaDB": "mariadb_url"}.get(database)
    url = to_sqlalchemy_url(request.getfixturevalue(fixture)) if fixture else "sqlite://"
    output = subprocess.check_output([sys.executable, PROGRAM, url], timeout=100)  # noqa: S603 - our own program
    counts = json.loads(output)
    before, after = counts["undeclared"], counts["watched"]
    percents = [100 * (after[kind] / before[kind] - 1) for kind in before]
    cells = [
        f"{it:.0f} % ({before[kind]} to {after[kind]})"
        for kind, it in zip(before, percents, strict=True)
    ]
    print(f"| {database} | {' | '.join(cells)} |")  # noqa: T201 - the page's row

    assert counts["unwatched"] == pytest.approx(before, rel=0.02)
    (row,) = re.findall(rf"^\| {database}\b.*", PAGE.read_text(), re.MULTILINE)
    shown = [int(each) for each in re.findall(r"(\d+) %", row)]
    assert percents == pytest.approx(shown, abs=TOLERANCE_POINTS)
