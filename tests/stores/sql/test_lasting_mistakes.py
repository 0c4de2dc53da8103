"""Tests that a permanent mistake in the setup of a SQL database is refused at once, instead of being retried like an outage."""

import sqlite3
from contextlib import closing

import pytest
import sqlalchemy as sa

import holdfast
from holdfast.fencing.dbapi import DbapiGuard
from holdfast.fencing.sql import SqlGuard, fences_table
from holdfast_ledger import Ledger


def take_lock(url):
    with holdfast.connect_sync(url) as hf, hf.lock("a"):
        pass


def open_ledger(url):
    Ledger(url).close()


def use_dbapi_guard(_url):
    with closing(sqlite3.connect(":memory:")) as connection:
        DbapiGuard(sqlite3).create(connection)


def use_sql_guard(url):
    table = fences_table(sa.MetaData())
    with sa.create_engine(url, poolclass=sa.NullPool).begin() as connection:
        table.create(connection, checkfirst=True)
        SqlGuard(table).raise_floor(connection, "a", 1)


@pytest.mark.parametrize("use", [take_lock, open_ledger, use_dbapi_guard, use_sql_guard])
def test_sqlite_is_refused_only_before_3_35(monkeypatch, tmp_path, use):
    def use_version(*version):
        for module in (sqlite3, sqlite3.dbapi2):
            monkeypatch.setattr(module, "sqlite_version_info", version)
        use(f"sqlite:///{tmp_path}/a.db")

    with pytest.raises(holdfast.Unsuitable, match=r"SQLite 3\.35"):
        use_version(3, 34, 1)
    use_version(3, 35, 0)


def assert_refused_without_retries(url, reason):
    with pytest.raises(holdfast.Unreachable, match=reason) as raised:
        take_lock(url)
    assert "before the timeout" not in str(raised.value)


@pytest.mark.parametrize(
    ("content", "option", "reason"),
    [
        ("text" * 100, "", "not a database"),
        ("", "&mode=ro", "readonly"),
        ("", "&mode=typo", "access mode"),
        ("", "&vfs=typo", "vfs"),
    ],
    ids=["text", "read-only", "mode", "vfs"],
)
def test_unusable_sqlite_file_is_refused_at_once(tmp_path, content, option, reason):
    (tmp_path / "a.db").write_text(content)
    assert_refused_without_retries(f"sqlite:///file:{tmp_path}/a.db?uri=true{option}", reason)


def test_wrong_postgres_option_is_refused_at_once(postgres_url):
    for option in ("options=-ctypo%3D1", "options=-cwork_mem%3Dtypo", "service=typo"):
        assert_refused_without_retries(f"{postgres_url}?{option}", '"typo"')
