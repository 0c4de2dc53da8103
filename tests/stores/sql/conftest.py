"""A fixture that provides the URL of an empty database of each supported SQL kind."""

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
    """Return the URL of an empty database, in a form that both Holdfast and `create_engine` accept."""
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path / 'locks.db'}"
    return to_sqlalchemy_url(request.getfixturevalue(f"{request.param}_url"))
