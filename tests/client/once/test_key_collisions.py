"""Tests of what `once` does when different work uses the same key."""

import functools
import json
import re
import tomllib
import uuid

import pytest
from celery import Celery

from holdfast.contrib.celery import OnceTask, client_of
from holdfast.locks.keys.key_templates import KeyTemplates
from holdfast.once import collisions


def authorize(payment: str) -> str:
    return "authorized"


def capture(charge: str) -> str:
    return "captured"


def collect(shop: str, number: str) -> str:
    return shop


@pytest.fixture
def hf(holdfast_cluster):
    return holdfast_cluster.connect_sync()


def test_second_function_with_one_template_is_refused_each_time(hf):
    message = re.escape("authorize and capture have the same key template 'payments/{...}'")
    for _ in range(2):
        hf.once("payments/{payment}")(authorize)
        with pytest.raises(ValueError, match=message):
            hf.once("payments/{charge}")(capture)


async def test_two_async_functions_with_one_template_are_refused(holdfast_cluster):
    async def first(payment: str) -> None: ...
    async def second(payment: str) -> None: ...

    decorate = holdfast_cluster.connect().once("payments/{payment}")
    decorate(first)
    with pytest.raises(ValueError, match="same key template"):
        decorate(second)


def test_same_function_other_template_or_other_client_is_accepted(hf, holdfast_cluster, caplog):
    hf.once("payments/{payment}")(authorize)
    hf.once("payments/{payment}")(functools.partial(authorize))
    hf.once("payments/{charge}/capture")(capture)
    holdfast_cluster.connect_sync().once("payments/{charge}")(capture)
    for blank_lines in ("", "\n\n"):
        module = {}
        cell = f"<cell {len(blank_lines)}>"
        exec(compile(f"{blank_lines}def pay(n): ...", cell, "exec"), module)  # noqa: S102 - an edited cell of a notebook
        hf.once("reloaded/{n}")(module["pay"])
    assert not caplog.messages


def test_functions_of_one_name_from_two_modules_are_refused(hf):
    hf.once("documents/1", payload=())(json.loads)
    with pytest.raises(ValueError, match="loads and loads have the same key template"):
        hf.once("documents/1", payload=())(tomllib.loads)


def test_celery_tasks_share_templates_with_each_other_and_their_client():
    with Celery("collisions", set_as_current=False) as app:
        app.conf.holdfast_address = "memory://collisions"
        task = functools.partial(app.task, base=OnceTask, shared=False, lazy=False)
        task(authorize, once="payments/{payment}")
        with pytest.raises(ValueError, match="authorize and capture have"):
            task(capture, once="payments/{charge}")
        with client_of(app) as hf, pytest.raises(ValueError, match="authorize and collect have"):
            hf.once("payments/{shop}")(collect)


@pytest.mark.parametrize(
    ("template", "first", "second"),
    [
        ("invoices/{shop}-{number}", ("north", "2026-7"), ("north-2026", "7")),
        ("invoices/{shop}/{number}/pay", ("a/b", "c"), ("a", "b/c")),
        ("{shop}{number}", ("1", "23"), ("12", "3")),
        ("{shop}::{number}", ("a:", "b"), ("a", ":b")),
    ],
)
def test_different_values_with_one_key_warn_once(hf, caplog, template, first, second):
    once = hf.once(template, payload=())(collect)
    assert [once(*each) for each in (first, second, first, second)] == [first[0]] * 4
    (message,) = caplog.messages
    assert f"from {first} and from {second}" in message


def test_values_with_separators_do_not_warn_without_a_collision(hf, caplog):
    once = hf.once("invoices/{shop}-{number}", payload=())(collect)
    ids = [uuid.UUID(int=each) for each in (1, 2)]
    for values in (ids, ids[::-1], map(str, ids), ("a/b", "c"), ("a-b", 7), ("a-b", "7")):
        once(*values)
    assert not caplog.messages


def test_oldest_ambiguous_key_is_forgotten_at_the_limit(monkeypatch, caplog):
    monkeypatch.setattr(collisions, "KEYS_MAX", 2)
    keys = collisions.AmbiguousKeys("collect", KeyTemplates(collect, "{shop}{number}"))
    for shop, number in (("1", "23"), ("4", "5"), ("6", "7"), ("12", "3")):
        keys.warn_of_collision(shop + number, {"shop": shop, "number": number})
    assert not caplog.messages
