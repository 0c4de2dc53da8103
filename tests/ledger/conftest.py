"""Fixtures that run each ledger test on a SQLite file and on real database servers."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from holdfast_ledger import Ledger

if TYPE_CHECKING:
    from collections.abc import Iterator

sys.path.insert(0, str(Path(__file__).parent))  # the helpers beside the tests

URL_FIXTURES = {"postgresql": "postgres_url", "mysql": "mysql_url", "mariadb": "mariadb_url"}


@pytest.fixture(
    params=[
        "sqlite",
        pytest.param("postgresql", marks=pytest.mark.needs("postgres_server")),
        pytest.param("mariadb", marks=pytest.mark.needs("mariadb_server")),
    ]
)
def target(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """Return the URL of an empty ledger database.

    The modules that cover all SQL statements and locks override this fixture to use MySQL instead of MariaDB.
    """
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path / 'ledger.db'}"
    url: str = request.getfixturevalue(URL_FIXTURES[request.param])
    return url


@pytest.fixture
def ledger(target: str) -> Iterator[Ledger]:
    with Ledger(target) as opened:
        yield opened
