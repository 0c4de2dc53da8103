"""Tests that ledger calls to a hung database server end within their deadline, while an audit may take longer."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest
from lossy_line import LossyLine
from sqlalchemy import event, make_url
from sqlalchemy.exc import DBAPIError

from holdfast_ledger import CommitUnknown, Duplicate, Ledger, database

if TYPE_CHECKING:
    from collections.abc import Iterator

ORDER: dict[str, Any] = {"payment": "p-1", "customer": "1234", "amount": 1999, "currency": "EUR"}
DEADLINE_SECONDS = 1.0
MARIADB = pytest.param("mariadb", marks=pytest.mark.needs("mariadb_server"))
PSYCOPG, PSYCOPG2 = (
    pytest.param(f"postgresql+{each}", marks=pytest.mark.needs("postgres_server"))
    for each in ("psycopg", "psycopg2")
)


@pytest.fixture
def behind(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> Iterator[tuple[Ledger, LossyLine]]:
    """Yield a ledger with a short deadline, and the `LossyLine` proxy through which it reaches its server."""
    monkeypatch.setattr(database, "RESPONSE_MARGIN_SECONDS", DEADLINE_SECONDS / 2)
    name = "mariadb_url" if request.param == "mariadb" else "postgres_url"
    url = make_url(request.getfixturevalue(name)).set(drivername=request.param)
    with (
        LossyLine(url.port or 0) as line,
        Ledger(url.set(port=line.port), lock_wait_ms=int(DEADLINE_SECONDS * 500)) as ledger,
    ):
        yield ledger, line


@pytest.mark.parametrize("behind", [PSYCOPG, PSYCOPG2, MARIADB], indirect=True)
def test_commit_without_a_response_raises_commit_unknown(behind: tuple[Ledger, LossyLine]) -> None:
    ledger, line = behind
    line.break_once(
        b"COMMIT\0" if ledger._database.dialect == "postgresql" else b"\3COMMIT", "hang"
    )
    with pytest.raises(CommitUnknown):
        ledger.capture("k", **ORDER, fence=7)
    with pytest.raises(Duplicate):
        ledger.capture("k", **ORDER, fence=7)


@pytest.mark.parametrize("behind", [PSYCOPG, MARIADB], indirect=True)
def test_statement_that_always_hangs_is_tried_at_most_twice(
    behind: tuple[Ledger, LossyLine],
) -> None:
    ledger, line = behind

    @event.listens_for(ledger._database.engine, "begin")
    def hang_again(_connection: object) -> None:
        line.break_once(b"entries", "hang")

    with pytest.raises(DBAPIError, match="did not respond within 1 s"):
        ledger.capture("k", **ORDER, fence=7)
    assert 1 <= line.breaks <= 2
    assert ledger.payment("p-1") is None


@pytest.mark.parametrize("behind", [PSYCOPG2], indirect=True)
def test_audit_outlasts_the_usual_deadline_and_ends_at_its_own(
    behind: tuple[Ledger, LossyLine], monkeypatch: pytest.MonkeyPatch
) -> None:
    ledger, line = behind
    monkeypatch.setattr(database, "SCAN_SECONDS", 1.6)
    line.break_once(b"entries", "hang")
    with pytest.raises(DBAPIError, match=r"did not respond within 1\.6 s"):
        ledger.check_balanced()
