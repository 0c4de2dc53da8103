"""Tests of `check_handler` with handlers that book in real databases, where statements fail unless `books` is passed."""

from __future__ import annotations

import sqlite3
import sys
from contextlib import closing, contextmanager, suppress

import psycopg
import pymysql
import pytest
import sqlalchemy
from django import db as django_db

import holdfast
from holdfast import Paid
from holdfast.testing import UnsafeHandler
from testing.fake_shop import AMOUNT, PaymentShop

from .test_transactions import AlchemyDatabase, DjangoDatabase, translate_to_mysql

pytestmark = [pytest.mark.slow, pytest.mark.sampled("database", per_file=True)]

MARK = "INSERT INTO seen VALUES (1) ON CONFLICT DO NOTHING RETURNING id"
CREDIT = f"INSERT INTO credits VALUES ({AMOUNT})"  # noqa: S608 - a constant
ERRORS = (
    sqlite3.Error,
    psycopg.Error,
    pymysql.Error,
    django_db.Error,
    sqlalchemy.exc.SQLAlchemyError,
)


class DriverDatabase:
    def __init__(self, connection):
        self.connection, self.close = connection, connection.close

    def execute(self, statement):
        is_mysql = isinstance(self.connection, pymysql.Connection)
        cursor = self.connection.cursor()
        cursor.execute(translate_to_mysql(statement) if is_mysql else statement)
        return cursor.description and cursor.fetchall()

    @contextmanager
    def begin(self):
        yield
        self.connection.commit()


@pytest.fixture(
    params=[
        "sqlite3",
        "django",
        "sqlalchemy",
        pytest.param("psycopg", marks=pytest.mark.needs("postgres_server")),
        pytest.param("pymysql", marks=pytest.mark.needs("mariadb_server")),
    ]
)
def database(request):
    if request.param == "sqlite3":
        made = DriverDatabase(sqlite3.connect(":memory:"))
    elif request.param == "psycopg":
        url = request.getfixturevalue("postgres_url")
        made = DriverDatabase(psycopg.connect(url.replace("+psycopg", "")))
    elif request.param == "pymysql":
        server, url = map(request.getfixturevalue, ("mariadb_server", "mariadb_url"))
        made = DriverDatabase(server.connect(url, autocommit=False))
    else:
        kind = DjangoDatabase if request.param == "django" else AlchemyDatabase
        made = kind("sqlite:///:memory:")
    with closing(made):
        made.execute("CREATE TABLE seen (id int PRIMARY KEY)")
        made.execute("CREATE TABLE credits (amount int)")
        yield made


def check(database, credit):
    class InDatabase(PaymentShop):
        def reset(self):
            super().reset()
            database.execute("DELETE FROM seen")  # a driver leaves this uncommitted
            database.execute("DELETE FROM credits")

        def book(self, order, amount, outcome):
            if isinstance(outcome, Paid):
                credit(database)

    def list_credits():
        return [amount for (amount,) in database.execute("SELECT amount FROM credits")]

    with holdfast.connect_sync("memory://") as hf:
        InDatabase().check(hf, bookings=list_credits, later=())


def credit_without_commit(database):
    if database.execute(MARK):
        database.execute(CREDIT)


def credit_atomically(database):
    with database.begin():
        credit_without_commit(database)


def credit_in_two_transactions(database):
    with database.begin():
        is_new = database.execute(MARK)
    if is_new:
        with database.begin():
            database.execute(CREDIT)


def credit_and_swallow_errors(database):
    with suppress(*ERRORS):
        credit_atomically(database)


@pytest.mark.release
def test_booking_in_one_transaction_passes_and_leaves_no_profile_function(database):
    check(database, credit_atomically)
    assert sys.getprofile() is None


@pytest.mark.parametrize(
    ("credit", "remedy"),
    [(credit_in_two_transactions, "one transaction"), (credit_and_swallow_errors, "Re-raise")],
)
def test_booking_that_a_failed_statement_loses_is_found(database, credit, remedy):
    with pytest.raises(
        UnsafeHandler,
        match=rf"(?s)books that differ.*{remedy}.*database\..* in book raises OperationalError",
    ):
        check(database, credit)


@pytest.mark.parametrize("database", ["sqlite3"], indirect=True)
def test_booking_without_a_commit_is_found(database):
    with pytest.raises(UnsafeHandler, match="without a commit"):
        check(database, credit_without_commit)
