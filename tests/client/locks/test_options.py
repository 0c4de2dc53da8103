"""Tests that type hints, `help()` and both clients agree on the lock options, and of the errors for wrong options."""

from __future__ import annotations

import inspect
from collections import UserString
from dataclasses import fields
from typing import Any

import pytest

import holdfast
from holdfast.locks.options import LockKeywords, LockOptions

CLIENTS = (holdfast.AsyncClient, holdfast.Client)


def test_lock_keywords_match_lock_options_fields() -> None:
    """The options of a lock are declared twice, and both declarations must list the same names.

    Type checkers read `LockKeywords`, while the client validates and sends `LockOptions`.
    """
    assert {each.name for each in fields(LockOptions)} == set(LockKeywords.__annotations__)


@pytest.mark.parametrize("client", CLIENTS)
def test_help_shows_every_option(client: Any) -> None:
    shown = inspect.signature(client.lock).parameters
    for each in fields(LockOptions):
        assert shown[each.name].default == each.default
        assert f"`{each.name}" in inspect.getdoc(client.lock)


def test_unknown_option_error_lists_valid_options() -> None:
    with holdfast.connect_sync("memory://") as client:
        for call in (client.lock, client.shared, client.election("k").campaign, client.locked):
            arguments = () if call.__name__ == "campaign" else ("k",)
            with pytest.raises(TypeError, match="no option 'timeout'; its options are wait, ttl"):
                call(*arguments, timeout=3)


@pytest.mark.parametrize(
    ("option", "instead"),
    [("timeout", "max_hold"), ("blocking", "wait=0"), ("blocking_timeout", "wait")],
)
def test_redis_py_option_error_names_equivalent_option(option: str, instead: str) -> None:
    with (
        holdfast.connect_sync("memory://") as client,
        pytest.raises(TypeError, match=rf"no option '{option}'.*\. Write {instead}"),
    ):
        client.lock("k", **{option: 3})  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"mode": "shared", "limit": "2"}, r"limit must be .* not '2': write int\(limit\)"),
        ({"context": 17}, r"context must be text, not int: write str\(context\)"),
        ({"context": b"x"}, r"context must be text, not bytes: write context.decode\(\)"),
        ({"on_unclean": "delay", "delay": "2"}, r"delay must be .* write float\(delay\)"),
    ],
)
def test_option_of_a_wrong_type_raises_type_error_with_the_remedy(
    options: Any, message: str
) -> None:
    with holdfast.connect_sync("memory://") as client:
        for call in (client.lock, client.locked):
            with pytest.raises(TypeError, match=message):
                call("k", **options)


def test_context_that_acts_like_text_is_accepted() -> None:
    options: Any = {"limit": 2, "context": UserString("nightly")}
    with holdfast.connect_sync("memory://") as client, client.semaphore("k", **options):
        assert client.is_locked("k")


def test_none_as_address_and_plain_with_on_async_client_each_raise_type_error() -> None:
    for connect in (holdfast.connect, holdfast.connect_sync):
        with pytest.raises(TypeError, match="None: is the variable set"):
            connect(None)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="write `async with`"), holdfast.connect("memory://"):
        pass
