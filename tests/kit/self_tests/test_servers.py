"""Tests of the PostgreSQL and Redis servers that the test kit starts."""

from __future__ import annotations

from typing import TYPE_CHECKING

import psycopg
import pytest
import redis

from holdfast_jepsen.servers import programs
from holdfast_jepsen.servers.postgres import PostgresServer
from kit.requirements import ACCEPTED, cannot_run

if TYPE_CHECKING:
    from pathlib import Path


def test_postgres_fixture_provides_empty_database(postgres_url: str) -> None:
    address = postgres_url.replace("+psycopg", "", 1)
    with psycopg.connect(address) as connection:
        tables = connection.execute(
            "SELECT count(*) FROM information_schema.tables WHERE table_schema = 'public'"
        ).fetchone()
        assert tables == (0,)
        connection.execute("CREATE TABLE something (key text)")


@pytest.mark.usefixtures("external_programs")
def test_postgres_process_exits_when_its_with_block_ends() -> None:
    with PostgresServer() as server:
        process = server.process
        assert process is not None
        assert process.poll() is None
    assert process.poll() is not None


@pytest.mark.usefixtures("external_programs")
def test_postgres_starts_when_its_binaries_are_found_under_an_owner_only_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The tests' PostgreSQL server must start even if its programs are first found in a folder that only root can read.

    When the tests run as root, PostgreSQL runs as another user, who cannot read a virtual environment in /root.
    """
    found = list(programs.places("initdb"))
    above = found[0].parents[3]
    closed = tmp_path / "closed"
    closed.mkdir(mode=0o700)
    (closed / "above").symlink_to(above)
    hidden = closed / "above" / found[0].relative_to(above)
    monkeypatch.setattr(programs, "places", lambda _: iter([hidden, *found]))
    with PostgresServer() as server, psycopg.connect(server.url().replace("+psycopg", "")) as sql:
        assert sql.execute("SELECT 1").fetchone() == (1,)


@pytest.mark.parametrize("name", [*programs.REDIS, "initdb"])
@pytest.mark.parametrize("keeps_name", [True, False])
def test_link_to_a_program_is_followed_only_if_the_program_keeps_its_name(
    name: str, keeps_name: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    link, target = tmp_path / name, tmp_path / "real" / (name if keeps_name else "redis-check-rdb")
    target.parent.mkdir()
    target.touch(mode=0o755)
    link.symlink_to(target)
    monkeypatch.setattr(programs, "SERVERS", tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert programs.find(name) == (target if keeps_name else link)


def test_redis_fixture_provides_empty_database(redis_url: str) -> None:
    with redis.Redis.from_url(redis_url) as client:
        assert client.dbsize() == 0
        client.set("something", "1")


def test_missing_server_fails_test_unless_skip_is_allowed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(ACCEPTED, raising=False)
    with pytest.raises(pytest.fail.Exception, match="no postgres server could be brought: gone"):
        cannot_run("postgres", "gone")
    monkeypatch.setenv(ACCEPTED, "redis,postgres")
    with pytest.raises(pytest.skip.Exception, match="accepts that"):
        cannot_run("postgres", "gone")
