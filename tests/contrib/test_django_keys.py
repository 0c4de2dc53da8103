"""Tests of Django models and lazy objects as values in key templates."""

from __future__ import annotations

import uuid
from dataclasses import dataclass

import pytest
from django.db import models
from django.utils.functional import SimpleLazyObject, lazystr
from pydantic import SecretStr

from holdfast.locks.keys.key_templates import KeyTemplates


class Pay(models.Model):
    reference = models.TextField(default="r-1")

    class Meta:
        app_label = "keys"


class Labelled(models.Model):
    id = models.UUIDField(primary_key=True, default=uuid.uuid4)

    class Meta:
        app_label = "keys"

    def __str__(self) -> str:
        return "a payment"


class Coded(models.Model):
    code = models.TextField(primary_key=True)

    class Meta:
        app_label = "keys"


@dataclass
class Request:
    pay: object

    def __str__(self) -> str:
        return f"for {self.pay}"


def render(value: object, template: str = "{value}") -> str:
    return KeyTemplates(lambda value: None, template)((value,), {})[0]


@pytest.mark.parametrize("kind", [Pay, Labelled, Coded])
@pytest.mark.parametrize(
    "wrap",
    [
        lambda it: it,
        lambda it: SimpleLazyObject(lambda: it),
        lambda it: SimpleLazyObject(lambda: SimpleLazyObject(lambda: [it])),
        lambda it: {"a": (1, it)},
        Request,
        lambda it: Request(SimpleLazyObject(lambda: it)),
    ],
)
def test_unsaved_model_in_a_lock_key_raises_value_error(kind, wrap):
    with pytest.raises(ValueError, match="unsaved model"):
        render(wrap(kind()))


@pytest.mark.parametrize(
    "content", [None, b"1", SecretStr("s"), {"a", "b"}, float("nan"), object()]
)
def test_lazy_object_wrapping_an_invalid_key_value_raises_value_error(content):
    with pytest.raises(ValueError, match="value is"):
        render(SimpleLazyObject(lambda: content))


def test_model_with_a_primary_key_appears_in_the_lock_key_as_its_str_value():
    loaded = Labelled.from_db("default", ["id"], [uuid.UUID(int=1)])
    assert render(loaded) == render(SimpleLazyObject(lambda: loaded)) == "a payment"
    assert render(Pay(pk=5)) == "Pay object (5)"
    assert render(Pay(), "{value.reference}") == "r-1"
    assert render(lazystr("text")) == "text"
