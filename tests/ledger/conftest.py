"""Where the ledger's stories take place: a SQLite file and a real PostgreSQL, the same stories on both."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from holdfast_ledger import Ledger

if TYPE_CHECKING:
    from collections.abc import Iterator

sys.path.insert(0, str(Path(__file__).parent))  # the helpers beside the tests


@pytest.fixture(
    params=["sqlite", pytest.param("postgresql", marks=pytest.mark.needs("postgres_server"))]
)
def target(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """The URL of a fresh ledger."""
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path / 'ledger.db'}"
    url: str = request.getfixturevalue("postgres_url")
    return url


@pytest.fixture
def ledger(target: str) -> Iterator[Ledger]:
    with Ledger(target) as opened:
        yield opened
