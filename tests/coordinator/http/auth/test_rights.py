"""Tests that the stream skips authorization only for routes on which authorization cannot fail."""

from __future__ import annotations

import pytest

from holdfast.protocol.problems import Problem
from holdfast_coordinator.access import Identity, Right
from holdfast_coordinator.http.auth.rights import authorize, is_always_authorized
from holdfast_coordinator.http.stream.frames import ENTRY_ROUTES

ACQUIRE = "POST /v1/locks/acquire"
PAYMENTS = Identity("payments", {Right.ACQUIRE: ("customers/", "payments/"), Right.READ: ("",)})


@pytest.mark.parametrize(
    ("identity", "checked"),
    [
        (Identity("all", {Right.ACQUIRE: ("",)}), set()),
        (PAYMENTS, {ACQUIRE}),
        (Identity("reader", {Right.READ: ("",)}), set(ENTRY_ROUTES.values())),
    ],
)
def test_authorization_is_skipped_only_for_routes_the_identity_may_always_use(
    identity: Identity, checked: set[str]
) -> None:
    routes = ENTRY_ROUTES.values()
    assert {route for route in routes if not is_always_authorized(identity, route)} == checked


@pytest.mark.parametrize("keys", [["refunds/1"], ["payments/1", "refunds/1"], ["payments"], [""]])
def test_acquire_is_forbidden_if_one_key_is_outside_the_permitted_prefixes(keys: list[str]) -> None:
    authorize(PAYMENTS, ACQUIRE, ["payments/1", "customers/1"])
    with pytest.raises(Problem, match="permission denied"):
        authorize(PAYMENTS, ACQUIRE, keys)
