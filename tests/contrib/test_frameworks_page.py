"""Tests that run the programs of docs/guide/frameworks.md, unchanged, in their frameworks."""

from __future__ import annotations

import io
import re
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest.mock import Mock

import pytest
from celery import Celery, _state
from django.core.management import call_command
from django.test import override_settings
from fastapi.testclient import TestClient
from sqlalchemy import create_engine, text
from sqlalchemy.orm import scoped_session, sessionmaker

import holdfast
from holdfast.contrib.celery import client_of
from kit.payments import PAID, Shop
from kit.providers import PaymentProvider
from kit.waiting import block_until

if TYPE_CHECKING:
    from collections.abc import Iterator

    from conftest import Locks

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs" / "guide" / "frameworks.md"
RECIPES = {"APScheduler", "FastAPI", "Web views"}
"""The headings of the programs that test_recipes.py and test_web_views.py run."""


class AddressRefused(Exception):
    """The shipping carrier refused the address."""


@pytest.fixture
def programs(locks: Locks) -> Iterator[dict[str, dict[str, Any]]]:
    """Run each program of the guide, and yield the names that it defines, keyed by its section heading.

    Celery adds tasks to every app that is created later in the process, so the guide's tasks are unregistered afterwards.
    """
    before = set(_state._on_app_finalizers)
    found: dict[str, dict[str, Any]] = {}
    for section in PAGE.read_text().split("\n## ")[1:]:
        if section.partition(":")[0] in RECIPES:
            continue
        for source in re.findall(
            r"^```python\n(.*?)^```$", section, flags=re.MULTILINE | re.DOTALL
        ):
            namespace: dict[str, Any] = {
                "__name__": "page",
                "ADDRESS": locks.address,
                "AddressRefused": AddressRefused,
                "Session": scoped_session(sessionmaker()),
            }
            exec(compile(source, PAGE.name, "exec"), namespace)  # noqa: S102 - our own page
            if isinstance(app := namespace.get("app"), Celery):
                app.conf.broker_url = "memory://"
            found[section.splitlines()[0].partition(":")[0]] = namespace
    yield found
    _state._on_app_finalizers.intersection_update(before)


def test_documented_once_task_stores_a_refusal_and_recovers_after_a_timeout(
    programs: dict[str, dict[str, Any]],
) -> None:
    page = programs["Celery"]
    carrier = page["carrier"] = Mock()
    carrier.create_label.side_effect = [AddressRefused, TimeoutError]
    carrier.find_label.return_value = {"id": "L1"}
    for _ in range(2):
        with pytest.raises(AddressRefused):
            page["create_label"].apply(("o-0",)).get()
    for _ in range(2):
        assert page["create_label"].apply(("o-1",)).get() == {"id": "L1"}
    assert (carrier.create_label.call_count, carrier.find_label.call_count) == (2, 1)
    client_of(page["app"]).close()


def test_documented_task_retries_a_payment_whose_response_was_lost(
    programs: dict[str, dict[str, Any]], locks: Locks
) -> None:
    page, shop = programs["Celery payments"], Shop()
    shop.fail("response")
    with locks.client() as hf:
        page["collect"] = hf.payment("payments/{payment}", **shop.options)(shop.send)
        assert page["collect_later"].apply(("p-1", 500)).get() == PAID
        with pytest.raises(holdfast.PayloadMismatch):
            page["collect_later"].apply(("p-1", 600)).get()
    assert (len(shop.sent), shop.booked) == (1, [PAID])


def test_documented_celery_task_derives_its_lock_key_from_its_argument(
    programs: dict[str, dict[str, Any]], locks: Locks
) -> None:
    page = programs["Celery locks"]
    assert page["write_report"](tenant="a") == 1
    with locks.client() as client:
        assert client.acquire_lock("reports/a")
        with pytest.raises(holdfast.NotAcquired):
            page["write_report"]("a")
    client_of(page["app"]).close()


def test_documented_web_application_becomes_leader(programs: dict[str, dict[str, Any]]) -> None:
    with TestClient(programs["FastAPI and Starlette"]["app"]) as client:
        block_until(lambda: client.get("/leader").json())
        assert client.get("/leader").json() is True


def test_documented_django_command_locks_per_tenant(
    programs: dict[str, dict[str, Any]], locks: Locks
) -> None:
    command = programs["Django"]["Command"]
    command.requires_system_checks = []
    with override_settings(HOLDFAST_ADDRESS=locks.address), locks.client() as client:
        out = call_command(command(), "a", stdout=io.StringIO())
        assert out == "written with fence 1"
        assert client.acquire_lock("reports/a")
        assert call_command(command(), "a", stderr=io.StringIO()) is None


def test_every_documented_snippet_is_tested_and_links_resolve(
    programs: dict[str, dict[str, Any]],
) -> None:
    assert set(programs) == {
        "A lock until the transaction ends",
        "Celery",
        "Celery locks",
        "Celery payments",
        "FastAPI and Starlette",
        "Transactions",
        "Django",
    }
    for link in re.findall(r"\]\(([^)#]+)", PAGE.read_text()):
        assert (PAGE.parent / link).exists(), link


def test_documented_session_example_books_the_charge_after_a_rollback(
    programs: dict[str, dict[str, Any]],
) -> None:
    page, engine = programs["Transactions"], create_engine("sqlite://")
    provider = page["provider"] = PaymentProvider()
    with page["hf"], page["Session"](bind=engine) as session:
        session.execute(text("CREATE TABLE paid (id text PRIMARY KEY)"))
        session.commit()
        for end, booked in ((session.rollback, []), (session.commit, ["o-1"])):
            assert page["collect"]("o-1", 1999) == holdfast.Paid("psp-1")
            end()
            assert session.scalars(text("SELECT id FROM paid")).all() == booked
    engine.dispose()
    assert len(provider.transfers) == 1
