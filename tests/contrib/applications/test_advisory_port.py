"""Tests of the ports of `pg_advisory_xact_lock` in docs/guide/coming-from.md, and of the ports that the page warns of."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from sqlalchemy import create_engine
from sqlalchemy.orm import Session

from kit.django_projects import build_database_settings, run_python

from .deposit_races import AMOUNTS, TOTAL, DepositRace
from .page_programs import Edit, apply_edits, import_program, read_blocks

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

KEY = "accounts/1"
(SQLALCHEMY_PORT,) = read_blocks("coming-from.md")
DJANGO_PORT = """
@transaction.atomic
def deposit(account_id, amount):
    with get_client().lock(f"accounts/{account_id}", wait=5, transaction=True):
        account = Account.objects.get(pk=account_id)
        account.balance += amount
        account.save()
"""
HELPER = """
def lock_until_commit(session, key):
    with hf.lock(key, wait=5, transaction=session):
        session.connection()
"""
(MODELS,) = read_blocks("locks-and-databases.md")
PATIENT = ("wait=5", "wait=50")


@pytest.fixture
def load(postgres_url: str, locks, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Any]]:
    """Yield a function that returns the SQLAlchemy ports as a module, with a client `hf`, an `engine` and an empty account."""

    def load_ports(*edits: Edit) -> Any:
        ports = apply_edits(SQLALCHEMY_PORT + HELPER, PATIENT, *edits)
        page = import_program(MODELS + ports, monkeypatch)
        vars(page).update(hf=hf, engine=engine)
        page.Base.metadata.create_all(engine)
        with Session(engine) as session, session.begin():
            session.add(page.Account(id=1))
        return page

    engine = create_engine(postgres_url)
    with locks.client() as hf:
        yield load_ports
    engine.dispose()


@pytest.mark.parametrize(
    ("edits", "balances"),
    [
        ((), [TOTAL]),
        (((", transaction=session", ", transaction=False"),), AMOUNTS),
        (((", transaction=session", ""),), [TOTAL]),
    ],
    ids=["unchanged", "option_false", "no_remedy"],
)
def test_sqlalchemy_port_loses_a_deposit_only_with_the_option_false(
    load, observer, edits, balances
) -> None:
    page = load(*edits)

    def deposit(amount: int) -> None:
        with Session(page.engine) as session, session.begin():
            loaded_early = session.get_one(page.Account, 1)
            page.deposit(session, loaded_early.id, amount)

    race = DepositRace(observer, KEY)
    race.watch(page.engine)
    race.run(deposit)
    with Session(page.engine) as session:
        assert session.get_one(page.Account, 1).balance in balances


@pytest.mark.parametrize(
    ("edits", "balances"),
    [((), [TOTAL]), (((", transaction=True", ", transaction=False"),), AMOUNTS)],
    ids=["unchanged", "option_false"],
)
def test_django_port_loses_a_deposit_only_with_the_option_false(
    postgres_url: str, tmp_path: Path, edits, balances
) -> None:
    (tmp_path / "settings.py").write_text(build_database_settings(postgres_url))
    (tmp_path / "port.txt").write_text(apply_edits(DJANGO_PORT, PATIENT, *edits))
    output = run_python(
        tmp_path, Path(__file__).with_name("advisory_port_in_django.py"), "port.txt"
    )
    assert int(output) in balances


def test_sqlalchemy_port_counts_two_deposits_of_one_transaction(load) -> None:
    page = load()
    with Session(page.engine, autoflush=False) as session:
        page.deposit(session, 1, 1)
        page.deposit(session, 1, 10)
        session.commit()
        assert session.get_one(page.Account, 1).balance == TOTAL


def take_by_helper(page: Any, session: Session) -> None:
    page.lock_until_commit(session, KEY)


def take_by_block(page: Any, session: Session) -> None:
    page.deposit(session, 1, 1)


def take_by_acquire(page: Any, session: Session) -> None:
    page.hf.lock(KEY, transaction=session).acquire()


def take_by_empty_block(page: Any, session: Session) -> None:
    with page.hf.lock(KEY, transaction=session):
        pass


@pytest.mark.parametrize("end", [Session.commit, Session.rollback])
@pytest.mark.parametrize(
    ("take", "is_held_before_end", "is_held_after_end"),
    [
        (take_by_block, True, False),
        (take_by_helper, True, False),
        (take_by_acquire, True, True),
        (take_by_empty_block, False, False),
    ],
)
def test_only_the_ports_of_the_page_hold_the_key_exactly_until_a_new_transaction_ends(
    load, observer, take, end, is_held_before_end: bool, is_held_after_end: bool
) -> None:
    page = load()
    with Session(page.engine) as session:
        take(page, session)
        session.get_one(page.Account, 1)
        assert observer.is_locked(KEY) == is_held_before_end
        end(session)
    assert observer.is_locked(KEY) == is_held_after_end
