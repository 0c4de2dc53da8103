"""Fixtures of the tests of transactions."""

from __future__ import annotations

import pytest

from kit.frameworks import locks, logging_as_before

__all__ = ["locks", "logging_as_before"]


@pytest.fixture
def shop_url() -> str:
    """Return the URL of the database of `test_transactions.shop`. Some modules override it with several databases."""
    return "sqlite:///:memory:"
