"""Tests that watching transactions stays cheap. `pytest -rP` prints the rows for the table of bench/RESULTS.md."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from kit.mysql import to_sqlalchemy_url

PROGRAM = Path(__file__).parents[3] / "bench" / "in_process" / "transaction_cost.py"
FURTHER_PERCENT_MAX = {"SQLite": 11, "PostgreSQL": 8, "MariaDB": 13}
"""Three points above the measured cost, because the counts depend on the versions of Python and the driver."""
DJANGO_CALLS_MAX = 5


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
def test_client_adds_few_calls_to_a_transaction_without_a_lock(
    database: str, request: pytest.FixtureRequest
) -> None:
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
    assert max(percents) <= FURTHER_PERCENT_MAX[database]
