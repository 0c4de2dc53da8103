"""The address of an empty database of each kind."""

from __future__ import annotations

import pytest

from kit.mysql import to_sqlalchemy_url


@pytest.fixture(
    params=[
        "sqlite",
        pytest.param("postgres", marks=pytest.mark.needs("postgres_server")),
        pytest.param("mysql", marks=pytest.mark.needs("mysql_server")),
    ]
)
def url(request, tmp_path):
    """An address that both Holdfast and `create_engine` take."""
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path / 'locks.db'}"
    return to_sqlalchemy_url(request.getfixturevalue(f"{request.param}_url"))
