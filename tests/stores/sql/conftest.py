"""The address of an empty database of each kind."""

from __future__ import annotations

import pytest

from kit.mysql import BOTH, to_sqlalchemy_url


@pytest.fixture(
    params=["sqlite", pytest.param("postgres", marks=pytest.mark.needs("postgres_server")), *BOTH]
)
def url(request, tmp_path):
    """An address that both Holdfast and `create_engine` take. A test's own engine calls MariaDB `mysql`, as the store does."""
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path / 'locks.db'}"
    return to_sqlalchemy_url(
        request.getfixturevalue(f"{request.param}_url").replace("mariadb:", "mysql:")
    )
