"""Tests of the warnings that `once` gives when different work uses the same key."""

import functools
import json
import tomllib
import uuid

import pytest
from celery import Celery

from holdfast.contrib.celery import OnceTask, client_of
from holdfast.keys.key_templates import KeyTemplates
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


def test_two_functions_with_one_template_warn_once(hf, caplog):
    for _ in range(2):
        hf.once("payments/{payment}")(authorize)
        hf.once("payments/{charge}")(capture)
    (message,) = caplog.messages
    assert message.startswith("authorize and capture have the same key template 'payments/{...}'")


async def test_two_async_functions_with_one_template_warn(holdfast_cluster, caplog):
    async def first(payment: str) -> None: ...
    async def second(payment: str) -> None: ...

    decorate = holdfast_cluster.connect().once("payments/{payment}")
    decorate(first)
    decorate(second)
    assert "same key template" in caplog.text


def test_same_function_other_template_or_other_client_does_not_warn(hf, holdfast_cluster, caplog):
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


def test_functions_of_one_name_from_two_modules_warn(hf, caplog):
    for module in (json, tomllib):
        hf.once("documents/1", payload=())(module.loads)
    assert caplog.messages[0].startswith("loads and loads have the same key template")


def test_celery_tasks_share_templates_with_each_other_and_their_client(caplog):
    with Celery("collisions", set_as_current=False) as app:
        app.conf.holdfast_address = "memory://collisions"
        task = functools.partial(app.task, base=OnceTask, shared=False, lazy=False)
        task(authorize, once="payments/{payment}")
        task(capture, once="payments/{charge}")
        assert len(caplog.messages) == 1
        with client_of(app) as hf:
            hf.once("payments/{shop}")(collect)
    assert caplog.messages[1].startswith("authorize and collect have")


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
