"""Tests that the application of docs/guide/flask.md loses no update, and that it loses one without each of its remedies."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

import pytest
from sqlalchemy import text
from werkzeug.security import generate_password_hash

import holdfast
from kit.mysql import to_sqlalchemy_url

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


# Flask-Login 0.6.3 calls it.
pytestmark = [
    pytest.mark.filterwarnings("ignore:datetime.datetime.utcnow:DeprecationWarning"),
    pytest.mark.sampled("sqlalchemy_url"),
]

PAGE = "flask.md"
KEY = "users/1"
(PROGRAM,) = read_blocks(PAGE)
LOGIN = {"name": "ann", "password": "secret"}

PATIENT = ("LOCK_WAIT_SECONDS=5", "LOCK_WAIT_SECONDS=50")
IMPATIENT = ("LOCK_WAIT_SECONDS=50", "LOCK_WAIT_SECONDS=0")
DEFAULT_ISOLATION = ('{"isolation_level": isolation}', "{}")
COMMIT_IN_BLOCK = ("balance = current_user.balance", "db.session.commit()")
COMMIT_IN_HOOK = (
    ("db.session.commit()  # also", "# also"),
    (
        "db.init_app(app)",
        "db.init_app(app); app.teardown_request(lambda _: db.session.commit())",
    ),
)
ROLL_BACK = ("def answer_unknown(error):", "def answer_unknown(error):\n    db.session.rollback()")
LOSE_LOCK = (
    ("import holdfast\n", "import holdfast\nfrom kit.waiting import block_until\n"),
    (
        "wait=wait):",
        "wait=wait, ttl=1) as grant:",
    ),
    ("+= amount", "+= amount; FORCE; block_until(lambda: grant.is_lost)"),
    ("FORCE", 'hf.force_release(grant.key, token=grant.token, reason="test", operator="test")'),
)


class Site:
    """The page's application, with one user who has signed in through its view."""

    def __init__(self, page: Any) -> None:
        self.app = page.create_app()
        with self.app.app_context():
            self.engine = page.db.engine
            cheap_hash = generate_password_hash(LOGIN["password"], "pbkdf2:sha256:1")
            page.db.session.add(page.User(id=1, name=LOGIN["name"], password_hash=cheap_hash))
            page.db.session.commit()
        browser = self.app.test_client()
        assert browser.post("/login", data=LOGIN).status_code == 204
        self._cookie = browser.get_cookie("session").value

    def post(self, path: str, **fields: object) -> Any:
        browser = self.app.test_client()
        browser.set_cookie("session", self._cookie)
        return browser.post(path, json=fields)

    def deposit(self, amount: object) -> Any:
        return self.post("/deposits", amount=amount)

    def read_balance(self) -> int:
        with self.engine.connect() as connection:
            return connection.scalar(text("SELECT balance FROM users"))

    def race(self, observer: holdfast.Client) -> int:
        """Run two deposits that both succeed, and return the balance."""
        race = DepositRace(observer, KEY)
        race.watch(self.engine)
        assert [each.status_code for each in race.run(self.deposit)] == [200, 200]
        return self.read_balance()


@pytest.fixture
def start(locks, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Site]]:
    def start_site(url: str, *edits: Edit, store: str = "") -> Site:
        monkeypatch.setenv("SECRET_KEY", "test")
        monkeypatch.setenv("DATABASE_URL", url)
        monkeypatch.setenv("HOLDFAST_ENDPOINTS", store or locks.address)
        page = import_program(apply_edits(PROGRAM, PATIENT, *edits), monkeypatch)
        site = Site(page)
        stack.enter_context(site.app.extensions["holdfast"])
        stack.callback(site.engine.dispose)
        return site

    with ExitStack() as stack:
        yield start_site


@pytest.fixture
def sqlite_url(tmp_path: Path) -> str:
    return f"sqlite:///{tmp_path}/bank.db"


@pytest.mark.parametrize("edits", [(), COMMIT_IN_HOOK], ids=["unchanged", "hook_commits"])
def test_racing_deposits_both_count(sqlalchemy_url: str, start, observer, edits) -> None:
    assert start(sqlalchemy_url, *edits).race(observer) == TOTAL
    assert not observer.is_locked(KEY)


def test_control_with_the_option_false_loses_a_deposit(
    sqlalchemy_url: str, start, observer
) -> None:
    edit = ("wait=wait", "wait=wait, transaction=False")
    assert start(sqlalchemy_url, edit).race(observer) in AMOUNTS


def test_deposit_at_repeatable_read_is_refused(mariadb_url: str, start, caplog) -> None:
    site = start(to_sqlalchemy_url(mariadb_url), DEFAULT_ISOLATION)
    assert (site.deposit(1).status_code, site.read_balance()) == (500, 0)
    assert "READ COMMITTED" in caplog.text


def test_more_requests_than_connections_all_count(sqlalchemy_url: str, start) -> None:
    site, requests = start(sqlalchemy_url, store=sqlalchemy_url), 30
    with ThreadPoolExecutor(requests) as pool:
        balances = [each.json["balance"] for each in pool.map(site.deposit, [1] * requests)]
    assert (sorted(balances), site.read_balance()) == (list(range(1, requests + 1)), requests)


def test_concurrent_requests_get_one_bonus(sqlalchemy_url: str, start) -> None:
    site = start(sqlalchemy_url, store=sqlalchemy_url)
    with ThreadPoolExecutor(4) as pool:
        balances = [each.json["balance"] for each in pool.map(site.post, ["/bonus"] * 4)]
    assert (balances, site.read_balance()) == ([10] * 4, 10)


def test_bonus_is_not_granted_again_after_the_record_of_its_key_is_gone(
    sqlite_url: str, start, observer
) -> None:
    site = start(sqlite_url)
    assert site.post("/bonus").json == {"balance": 10}
    (closed,) = observer.all_closures("users/")
    assert observer.resolve(closed.key, token=closed.token, reason="as if expired", operator="ops")
    assert (site.post("/bonus").json, site.read_balance()) == ({"balance": 10}, 10)


def test_refused_requests_change_nothing(sqlite_url: str, start, observer) -> None:
    site = start(sqlite_url, IMPATIENT)
    with observer.lock(KEY):
        busy = site.deposit(1)
    assert (busy.status_code, busy.headers["Retry-After"]) == (409, "1")
    assert [site.deposit(amount).status_code for amount in (-1, "1", None)] == [400] * 3
    stranger = site.app.test_client()
    assert stranger.post("/login", data=LOGIN | {"password": "wrong"}).status_code == 401
    assert stranger.post("/deposits", json={"amount": 1}).status_code == 401
    assert site.read_balance() == 0


def test_unreachable_store_gets_503(sqlite_url: str, start, unreachable: str) -> None:
    response = start(sqlite_url, IMPATIENT, store=unreachable).deposit(1)
    assert (response.status_code, response.headers["Retry-After"]) == (503, "5")


def test_view_that_raises_rolls_back_and_releases(sqlite_url: str, start, observer) -> None:
    change = "current_user.balance += amount"
    site = start(sqlite_url, (change, f"{change}; db.session.flush(); abort(400)"))
    assert site.deposit(1).status_code == 400
    assert (site.read_balance(), observer.is_locked(KEY)) == (0, False)


@pytest.mark.slow
@pytest.mark.parametrize(
    "edits",
    [(), (COMMIT_IN_BLOCK,), (*COMMIT_IN_HOOK, ROLL_BACK)],
    ids=["unchanged", "commit_in_block", "hook_commits_after_rollback"],
)
def test_lost_lock_commits_nothing_and_invites_no_retry(sqlite_url: str, start, edits) -> None:
    site = start(sqlite_url, *LOSE_LOCK, *edits)
    response = site.deposit(1)
    assert (response.status_code, response.headers.get("Retry-After")) == (500, None)
    assert "outcome is unknown" in response.json["error"]
    assert site.read_balance() == 0


@pytest.mark.slow
def test_commit_of_a_teardown_hook_is_refused_after_the_loss(sqlite_url: str, start) -> None:
    site = start(sqlite_url, *LOSE_LOCK, *COMMIT_IN_HOOK)
    with pytest.raises(holdfast.LockLost):
        site.deposit(1)
    assert site.read_balance() == 0


def test_only_errors_that_changed_nothing_invite_a_repeat(sqlite_url: str, start) -> None:
    site = start(sqlite_url, ('amount = request.json.get("amount")', "raise current_app.error"))
    answers = {}
    for name, error in ERRORS.items():
        site.app.error = error
        answers[name] = summarize(site.deposit(1))
    assert answers == ANSWERS


def test_bonus_in_doubt_is_logged_and_not_called_busy(sqlite_url: str, start, caplog) -> None:
    site = start(sqlite_url, ("db.session.commit()  # stores", "abort(400)  # stores"))
    assert [site.post("/bonus").status_code for _ in range(2)] == [400, 500]
    assert "is in doubt" in caplog.text


@pytest.mark.release
def test_tests_of_the_page_pass_on_a_server(sqlalchemy_url: str, tmp_path: Path) -> None:
    output = run_tests_of_page(PAGE, tmp_path, PATIENT, TEST_DATABASE_URL=sqlalchemy_url)
    assert "3 passed" in output
    assert count_users(sqlalchemy_url) == 1  # that of the concurrent test


@pytest.mark.slow
def test_tests_of_the_page_pass_on_sqlite(tmp_path: Path) -> None:
    assert "3 passed" in run_tests_of_page(PAGE, tmp_path, PATIENT)
    assert count_users(f"sqlite:///{tmp_path}/instance/test.db") == 1
