"""Tests that the application of docs/guide/fastapi.md loses no update, and that it loses one without each of its remedies."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

import pytest
from fastapi.testclient import TestClient
from sqlalchemy import NullPool, create_engine, event, text

from kit.mysql import to_sqlalchemy_url
from kit.waiting import WITHIN_SECONDS

from .deposit_races import AMOUNTS, TOTAL, DepositRace
from .error_answers import ANSWERS, ERRORS, summarize
from .page_programs import (
    Edit,
    apply_edits,
    count_users,
    import_program,
    read_blocks,
    run_tests_of_page,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    import holdfast

pytestmark = pytest.mark.sampled("sqlalchemy_url")

PAGE = "fastapi.md"
KEY = "users/1"
PROGRAM, ASYNC_VIEW = read_blocks(PAGE)

PATIENT = ("WAIT_SECONDS = 5", "WAIT_SECONDS = 50")
STORE_IN_DATABASE = ('f"memory://{uuid4()}"', 'os.environ["DATABASE_URL"]')
NO_TRANSACTION = (", transaction=session", "")
OPTION_FALSE = (", transaction=session", ", transaction=False")
QUERY_FOR_UPDATE = (
    "user.balance += amount",
    "session.scalar(select(User).with_for_update()).balance += amount",
)
DEFAULT_ISOLATION = (", isolation_level=ISOLATION", "")
OPEN_AUTHENTICATION = ("session.commit()  # returns", "# returns")
COMMIT_IN_BLOCK = ("user.balance += amount", "user.balance += amount; session.commit()")
COMMIT_IN_DEPENDENCY = (
    ("session.commit()  # also", "# also"),
    ("        yield session\n", "        yield session\n        session.commit()\n"),
)


def make_asynchronous(program: str) -> str:
    """Return the program as the page's section on `AsyncSession` describes it."""
    view = program[
        program.index('@app.post("/deposits")') : program.index("@app.exception_handler")
    ]
    return apply_edits(
        program,
        (view, ASYNC_VIEW),
        ("import holdfast\n", "import holdfast\nfrom sqlalchemy.ext import asyncio as sql\n"),
        ("create_engine(", "sql.create_async_engine("),
        ("Base.metadata.create_all(engine)", "async with engine.begin() as connection: CREATE"),
        ("CREATE", "await connection.run_sync(Base.metadata.create_all)"),
        ("with holdfast.connect_sync(", "async with holdfast.connect("),
        ("engine.dispose()", "await engine.dispose()"),
        ("def get_session", "async def get_session"),
        ("with Session(", "async with sql.AsyncSession("),
        ("def get_current_user", "async def get_current_user"),
        ("session.scalar(", "await session.scalar("),
        ("session.commit()  # returns", "await session.commit()  # returns"),
    )


class Site:
    """The page's application after its start, with one signed-in user."""

    def __init__(self, page: Any, client: TestClient, url: str) -> None:
        self.page, self.client = page, client
        self._database = create_engine(url.replace("asyncpg", "psycopg"), poolclass=NullPool)
        with self._database.begin() as connection:
            connection.execute(text("INSERT INTO users VALUES (1, 'ann', 0)"))

    def deposit(self, amount: int, token: str = "ann") -> Any:  # noqa: S107 - of the test's user
        headers = {"Authorization": f"Bearer {token}"}
        return self.client.post("/deposits", json={"amount": amount}, headers=headers)

    def read_balance(self) -> int:
        with self._database.connect() as connection:
            return connection.scalar(text("SELECT balance FROM users"))

    def race(self, observer: holdfast.Client, **options: Any) -> int:
        """Run two deposits that both succeed, and return the balance."""
        race = DepositRace(observer, KEY)
        race.watch(getattr(self.page.engine, "sync_engine", self.page.engine))
        assert [each.status_code for each in race.run(self.deposit, **options)] == [200, 200]
        return self.read_balance()


@pytest.fixture
def start(locks, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Site]]:
    def start_site(url: str, *edits: Edit, program: str = PROGRAM, store: str = "") -> Site:
        monkeypatch.setenv("DATABASE_URL", url)
        monkeypatch.setenv("HOLDFAST_ENDPOINTS", store or locks.address)
        page = import_program(apply_edits(program, PATIENT, *edits), monkeypatch)
        return Site(page, stack.enter_context(TestClient(page.app)), url)

    with ExitStack() as stack:
        yield start_site


@pytest.fixture
def sqlite_url(tmp_path: Path) -> str:
    return f"sqlite:///{tmp_path}/bank.db"


@pytest.mark.parametrize(
    "edits",
    [(), (OPEN_AUTHENTICATION,), COMMIT_IN_DEPENDENCY],
    ids=["unchanged", "authentication_keeps_its_transaction", "dependency_commits"],
)
def test_racing_deposits_both_count(sqlalchemy_url: str, start, observer, edits) -> None:
    assert start(sqlalchemy_url, *edits).race(observer) == TOTAL
    assert not observer.is_locked(KEY)


def test_session_that_is_not_named_is_reloaded_by_its_first_query(
    sqlalchemy_url: str, start, observer
) -> None:
    assert start(sqlalchemy_url, NO_TRANSACTION, QUERY_FOR_UPDATE).race(observer) == TOTAL


def test_control_with_the_option_false_loses_a_deposit(
    sqlalchemy_url: str, start, observer
) -> None:
    assert start(sqlalchemy_url, OPTION_FALSE).race(observer) in AMOUNTS


def test_deposit_at_repeatable_read_is_refused_after_an_earlier_read(
    mariadb_url: str, start, caplog
) -> None:
    site = start(to_sqlalchemy_url(mariadb_url), OPEN_AUTHENTICATION, DEFAULT_ISOLATION)
    assert (site.deposit(1).status_code, site.read_balance()) == (500, 0)
    assert "READ COMMITTED" in caplog.text


@pytest.mark.parametrize(
    ("edits", "balances"),
    [
        ((), [TOTAL]),
        ((("wait=WAIT_SECONDS", "wait=WAIT_SECONDS, transaction=False"),), AMOUNTS),
    ],
    ids=["unchanged", "option_false"],
)
def test_asynchronous_view_loses_a_deposit_only_with_the_option_false(
    postgres_url: str, start, observer, edits, balances
) -> None:
    url = postgres_url.replace("psycopg", "asyncpg")
    assert start(url, *edits, program=make_asynchronous(PROGRAM)).race(observer) in balances


@pytest.mark.parametrize(("edits", "connections"), [((), 0), ((OPEN_AUTHENTICATION,), 2)])
def test_waiters_keep_no_connection_if_authentication_commits(
    sqlite_url: str, start, observer, edits, connections: int
) -> None:
    site, counts = start(sqlite_url, *edits), []
    site.race(observer, while_both_wait=lambda: counts.append(site.page.engine.pool.checkedout()))
    assert counts == [connections]


def test_more_requests_than_threads_and_connections_all_count(sqlalchemy_url: str, start) -> None:
    site, requests = start(sqlalchemy_url, store=sqlalchemy_url), 70
    with ThreadPoolExecutor(requests) as pool:
        statuses = {each.status_code for each in pool.map(site.deposit, [1] * requests)}
    assert (statuses, site.read_balance()) == ({200}, requests)


def test_refused_requests_change_nothing(sqlite_url: str, start, observer) -> None:
    site = start(sqlite_url, ("WAIT_SECONDS = 50", "WAIT_SECONDS = 0"))
    with observer.lock(KEY):
        busy = site.deposit(1)
    assert (busy.status_code, busy.headers["Retry-After"]) == (409, "1")
    assert (site.deposit(-1).status_code, site.deposit(1, "nobody").status_code) == (422, 401)
    assert site.read_balance() == 0


def test_unreachable_store_gets_503(sqlite_url: str, start, unreachable: str) -> None:
    site = start(sqlite_url, ("WAIT_SECONDS = 50", "WAIT_SECONDS = 0"), store=unreachable)
    response = site.deposit(1)
    assert (response.status_code, response.headers["Retry-After"]) == (503, "5")


def test_view_that_raises_rolls_back_and_releases(sqlite_url: str, start, observer) -> None:
    change = "user.balance += amount"
    site = start(sqlite_url, (change, f"{change}; session.flush(); raise HTTPException(400)"))
    assert site.deposit(1).status_code == 400
    assert (site.read_balance(), observer.is_locked(KEY)) == (0, False)


def test_only_errors_that_changed_nothing_invite_a_repeat(sqlite_url: str, start) -> None:
    site = start(sqlite_url, ("user.balance += amount", "raise planted"))
    answers = {}
    for name, error in ERRORS.items():
        site.page.planted = error
        answers[name] = summarize(site.deposit(1))
    assert answers == ANSWERS


@pytest.mark.slow
@pytest.mark.parametrize("edits", [(), (COMMIT_IN_BLOCK,)], ids=["unchanged", "commit_in_block"])
def test_lost_lock_commits_nothing_and_invites_no_retry(
    sqlite_url: str, start, observer, edits
) -> None:
    lost = threading.Event()
    report_loss = ("transaction=session", "transaction=session, ttl=1, on_lost=on_lost")
    site = start(sqlite_url, report_loss, *edits)
    site.page.on_lost = lambda _grant: lost.set()

    @event.listens_for(site.page.User, "refresh")
    def lose_lock(*_: object) -> None:
        (holder,) = observer.read_lock(KEY).holders
        observer.force_release(KEY, token=holder.token, reason="test", operator="test")
        assert lost.wait(WITHIN_SECONDS)

    response = site.deposit(1)
    assert (response.status_code, response.headers.get("Retry-After")) == (500, None)
    assert "outcome is unknown" in response.json()["detail"]
    assert site.read_balance() == 0


@pytest.mark.release
@pytest.mark.parametrize(
    "edits", [(), (STORE_IN_DATABASE,)], ids=["unchanged", "store_in_database"]
)
def test_tests_of_the_page_pass_on_a_server(sqlalchemy_url: str, tmp_path: Path, edits) -> None:
    output = run_tests_of_page(PAGE, tmp_path, PATIENT, *edits, TEST_DATABASE_URL=sqlalchemy_url)
    assert "3 passed" in output
    assert count_users(sqlalchemy_url) == 2  # those of the tests without the rollback fixture


@pytest.mark.slow
def test_tests_of_the_page_pass_on_sqlite(tmp_path: Path) -> None:
    assert "3 passed" in run_tests_of_page(PAGE, tmp_path, PATIENT)
    assert count_users(f"sqlite:///{tmp_path}/test.db") == 2
