"""Tests the figures of docs/internals/performance.md for the cost of watching SQLAlchemy. `pytest -rP` prints the table's rows."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from kit.mysql import to_sqlalchemy_url

PAGE = Path(__file__).parents[3] / "docs" / "internals" / "performance.md"
PROGRAM = Path(__file__).parents[3] / "bench" / "in_process" / "transaction_cost.py"
TOLERANCE_POINTS = 3
"""By how many percentage points a figure may differ, because the counts depend on the versions of Python and the driver."""
DJANGO_CALLS_MAX = 5
"""The further calls in Django's transaction, which the page states."""


@pytest.mark.slow
@pytest.mark.parametrize(
    "database",
    [
        "SQLite",
        pytest.param(
            "PostgreSQL", marks=[pytest.mark.needs("postgres_server"), pytest.mark.release]
        ),
        pytest.param("MariaDB", marks=[pytest.mark.needs("mariadb_server"), pytest.mark.release]),
    ],
)
def test_client_adds_the_calls_shown(database: str, request: pytest.FixtureRequest) -> None:
    fixture = {"PostgreSQL": "postgres_url", "MariaDB": "mariadb_url"}.get(database)
    url = to_sqlalchemy_url(request.getfixturevalue(fixture)) if fixture else "sqlite://"
    command = [sys.executable, PROGRAM, "--url", url, "--turns", "0", "--without-locks", "--json"]
    figures = json.loads(subprocess.check_output(command, timeout=200))  # noqa: S603 - our own program
    before, after = (
        {kind: rows[setting]["calls"] for kind, rows in figures.items()}
        for setting in ("no client", "a client, no lock")
    )
    assert after.pop("Django") - before.pop("Django") <= DJANGO_CALLS_MAX
    percents = [100 * (after[kind] / before[kind] - 1) for kind in before]
    cells = [
        f"{it:.0f} % ({before[kind]} to {after[kind]})"
        for kind, it in zip(before, percents, strict=True)
    ]
    print(f"| {database} | {' | '.join(cells)} |")  # noqa: T201 - the page's row

    section = (
        PAGE.read_text().partition("\n## Transactions without a lock\n")[2].partition("\n## ")[0]
    )
    (row,) = re.findall(rf"^\| {database}\b.*", section, re.MULTILINE)
    shown = [int(each) for each in re.findall(r"(\d+) %", row)]
    assert percents == pytest.approx(shown, abs=TOLERANCE_POINTS)
