"""Tests that run the programs of examples/recipes/README.md, unchanged, in their frameworks."""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from fastapi.testclient import TestClient
from sqlalchemy import create_engine, text
from sqlalchemy.orm import scoped_session, sessionmaker

import holdfast
from kit.providers import PaymentProvider
from kit.waiting import block_until

if TYPE_CHECKING:
    from kit.frameworks import Locks

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "examples" / "recipes" / "README.md"
RECIPES = {"APScheduler", "FastAPI", "Streaming", "dogpile.cache"}
"""The headings of the programs that test_recipes.py, test_web_views.py and test_dogpile.py run."""
(SHARED,) = re.findall(
    r"^def read_outcome\(.*?(?=^def book\()",
    (ROOT / "docs" / "guide" / "payments.md").read_text(),
    flags=re.MULTILINE | re.DOTALL,
)
"""`read_outcome` and `find`, which the page takes from the payments page."""
OUTCOME_NAMES = ("Declined", "Outcome", "Paid", "Processing", "Reversed")


@pytest.fixture
def programs(locks: Locks) -> dict[str, dict[str, Any]]:
    """Run each program of the guide, and return the names that it defines, keyed by its section heading."""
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
                "Session": scoped_session(sessionmaker()),
            }
            namespace |= {name: getattr(holdfast, name) for name in OUTCOME_NAMES}
            exec(compile(SHARED + source, PAGE.name, "exec"), namespace)  # noqa: S102 - our own page
            found[section.splitlines()[0].partition(":")[0]] = namespace
    return found


def test_documented_web_application_becomes_leader(programs: dict[str, dict[str, Any]]) -> None:
    with TestClient(programs["FastAPI and Starlette"]["app"]) as client:
        block_until(lambda: client.get("/leader").json())
        assert client.get("/leader").json() is True


def test_every_documented_snippet_is_tested_and_links_resolve(
    programs: dict[str, dict[str, Any]],
) -> None:
    assert set(programs) == {"FastAPI and Starlette", "Transactions"}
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
