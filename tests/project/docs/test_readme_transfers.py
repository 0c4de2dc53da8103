"""Tests that the README's transfers lose no update when eight workers move money in both directions."""

from __future__ import annotations

import json
import re
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest
from fastapi.testclient import TestClient
from sqlalchemy import Column, Integer, create_engine, select
from sqlalchemy.orm import Session, declarative_base

from kit.django_projects import append_to_files, build_database_settings, run_python

if TYPE_CHECKING:
    from collections.abc import Iterator

README = (Path(__file__).parents[3] / "README.md").read_text()
_, IN_DJANGO, IN_FASTAPI = re.findall(r"^```python\n(.*?)^```$", README, re.MULTILINE | re.DOTALL)
TRANSFERS = [(1, 2, 3), (2, 1, 1)] * 16
BALANCES = [68, 132]
"""The balances after `TRANSFERS`, when each account began with 100."""
PATIENT = ("wait=10", "wait=50")

DJANGO_PROJECT = {
    "settings.py": 'INSTALLED_APPS = ["bank"]\n',
    "bank/__init__.py": "",
    "bank/models.py": """
from django.db import models

class Account(models.Model):
    id = models.IntegerField(primary_key=True)
    balance = models.IntegerField(default=100)
""",
    "bank/transfers.py": IN_DJANGO.replace(*PATIENT),
    "run.py": f"""
from concurrent.futures import ThreadPoolExecutor
import django
from django.db import connection, transaction

django.setup()
from bank.transfers import Account, transfer

def serve(arguments):
    with transaction.atomic():  # as ATOMIC_REQUESTS does
        transfer(*arguments)
    connection.close()

with connection.schema_editor() as editor:
    editor.create_model(Account)
Account.objects.bulk_create([Account(1), Account(2)])
with ThreadPoolExecutor(8) as pool:
    list(pool.map(serve, {TRANSFERS}))
print([each.balance for each in Account.objects.order_by("pk")])
connection.close()
""",
}

Base = declarative_base()


class Account(Base):
    __tablename__ = "accounts"
    id = Column(Integer, primary_key=True)
    balance = Column(Integer, default=100)


@pytest.mark.slow
def test_transfer_in_django_loses_no_update(postgres_url: str, tmp_path: Path) -> None:
    append_to_files(tmp_path, DJANGO_PROJECT)
    append_to_files(tmp_path, {"settings.py": build_database_settings(postgres_url)})
    assert json.loads(run_python(tmp_path, "run.py", settings="settings")) == BALANCES


@pytest.mark.slow
def test_transfer_in_fastapi_loses_no_update_after_a_dependency_has_loaded_the_accounts(
    postgres_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = create_engine(postgres_url)
    Base.metadata.create_all(engine)
    with Session(engine) as session, session.begin():
        session.add_all([Account(id=1), Account(id=2)])

    def get_session() -> Iterator[Session]:
        with Session(engine) as session:
            session.info["loaded"] = session.scalars(select(Account)).all()
            yield session

    monkeypatch.setitem(
        sys.modules, "bank", SimpleNamespace(Account=Account, get_session=get_session)
    )
    program = IN_FASTAPI.replace(*PATIENT).replace("postgresql://app@localhost/app", postgres_url)
    names: dict[str, Any] = {}
    exec(compile(program, "README.md", "exec", dont_inherit=True), names)  # noqa: S102 - our own page

    with names["hf"], TestClient(names["app"]) as client, ThreadPoolExecutor(8) as pool:
        paths = ["/transfers?payer={}&payee={}&amount={}".format(*each) for each in TRANSFERS]
        statuses = {each.status_code for each in pool.map(client.post, paths)}
    with Session(engine) as session:
        balances = session.scalars(select(Account.balance).order_by(Account.id)).all()
    engine.dispose()
    assert (statuses, balances) == ({200}, BALANCES)
