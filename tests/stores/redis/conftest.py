"""Fixtures for all tests of the Redis store."""

from __future__ import annotations

import pytest


@pytest.fixture(autouse=True)
def _forget_sessions_of_other_tests(monkeypatch):
    """Tests here share fixed session ids. A renewal would miss the holds of an earlier test's client that is not collected yet."""
    monkeypatch.setattr("holdfast.stores.granted_holds._all_sessions", {})
