"""Fixtures that provide an empty database of each supported SQL kind, and a PostgreSQL server that counts its work."""

from __future__ import annotations

import pytest

from holdfast_jepsen.servers.postgres import PostgresServer
from kit.mysql import to_sqlalchemy_url
from kit.postgres import EPHEMERAL


@pytest.fixture(
    params=[
        "sqlite",
        pytest.param("postgres", marks=pytest.mark.needs("postgres_server")),
        pytest.param("mysql", marks=pytest.mark.needs("mysql_server")),
    ]
)
def url(request, tmp_path):
    """Return the URL of an empty database, in a form that both Holdfast and `create_engine` accept."""
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path / 'locks.db'}"
    return to_sqlalchemy_url(request.getfixturevalue(f"{request.param}_url"))


@pytest.fixture(scope="module")
def counting_server(postgres_server):
    """Yield a server that counts the pages of each statement, and analyzes no table by itself."""
    settings = [*EPHEMERAL, "autovacuum=off", "shared_preload_libraries=pg_stat_statements"]
    with PostgresServer(settings) as server:
        yield server
