"""Fixtures of the tests that run the guide's applications on real database servers."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

import holdfast
from kit.mysql import to_sqlalchemy_url

if TYPE_CHECKING:
    from collections.abc import Iterator


@pytest.fixture(
    params=[
        pytest.param("postgres", marks=pytest.mark.needs("postgres_server")),
        pytest.param("mariadb", marks=pytest.mark.needs("mariadb_server")),
    ]
)
def sqlalchemy_url(request: pytest.FixtureRequest) -> str:
    """Return the SQLAlchemy URL of an empty database on each server."""
    return to_sqlalchemy_url(request.getfixturevalue(f"{request.param}_url"))


@pytest.fixture
def observer(locks) -> Iterator[holdfast.Client]:
    """Yield a client of the test's store in memory."""
    with holdfast.connect_sync(locks.address) as client:
        yield client
