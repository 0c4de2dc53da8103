"""Many tests of the stores count or interrupt requests, and choose a long TTL to keep renewals out of them."""

import pytest


@pytest.fixture(autouse=True)
def _renew_rarely(rare_renewals):
    pass
