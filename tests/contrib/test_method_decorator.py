"""Tests of `locked` under Django's `method_decorator`, which decorates a dummy at import and the bound method at each call."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any

import pytest
from django.db import transaction
from django.test import RequestFactory
from django.utils.decorators import method_decorator
from django.views import View

import holdfast

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from kit.frameworks import Locks


@pytest.fixture
def hf(locks: Locks) -> Iterator[holdfast.Client]:
    with locks.client() as client:
        yield client


def post(view: Any, *args: object, **kwargs: object) -> Any:
    return view.as_view()(RequestFactory().post("/"), *args, **kwargs)


def pass_through(function: Callable[..., object]) -> Callable[..., object]:
    @functools.wraps(function)
    def run(*args: object, **kwargs: object) -> object:
        return function(*args, **kwargs)

    return run


class Generic(View):
    def post(self, request: Any, *args: Any, **kwargs: Any) -> str:
        return holdfast.current_grant().key


class Named(View):
    def post(self, request: Any, pk: int) -> str:
        return holdfast.current_grant().key


@pytest.mark.parametrize("base", [Generic, Named])
@pytest.mark.parametrize("name", ["post", "dispatch"])
@pytest.mark.parametrize("position", ["alone", "outer", "inner"])
def test_inherited_method_runs_under_the_key_of_each_call(
    hf: Any, base: type, name: str, position: str
) -> None:
    locked = hf.locked("{request.method}/{pk}")
    decorators = {"alone": locked, "outer": [locked, pass_through], "inner": [pass_through, locked]}
    view = method_decorator(decorators[position], name=name)(type("Deposit", (base,), {}))
    assert [post(view, pk=1), post(view, pk=2)] == ["POST/1", "POST/2"]


def test_named_parameter_is_found_by_position_below_a_second_method_decorator(hf: Any) -> None:
    class Deposit(View):
        @method_decorator(hf.locked("accounts/{pk}"))
        @method_decorator(pass_through)
        def post(self, request: Any, pk: int) -> str:
            return holdfast.current_grant().key

    assert post(Deposit, 7) == "accounts/7"


def test_url_without_the_named_group_raises_type_error_with_the_names_that_it_has(hf: Any) -> None:
    view = method_decorator(hf.locked("accounts/{pk}"), "post")(type("Deposit", (Generic,), {}))
    with pytest.raises(TypeError, match=r"Generic.post needs the keyword argument 'pk'.* has slug"):
        post(view, slug="a")


def test_lock_with_transaction_lasts_until_the_commit(hf: Any, locks: Locks) -> None:
    locked = hf.locked("accounts/{pk}", transaction=True)
    view = method_decorator(locked, name="dispatch")(type("Deposit", (Generic,), {}))
    for pk in (1, 2):
        with transaction.atomic():
            assert locks.is_held(post(view, pk=pk))
        assert not locks.is_held(f"accounts/{pk}")


async def test_async_method_runs_under_the_lock_of_an_async_client(locks: Locks) -> None:
    async with holdfast.connect(locks.address) as hf:

        class Deposit(View):
            @method_decorator(hf.locked("accounts/{pk}"))
            async def post(self, request: Any, *args: Any, **kwargs: Any) -> str:
                return holdfast.current_grant().key

        assert await post(Deposit, pk=1) == "accounts/1"
        blocking = method_decorator(hf.locked("{pk}"), "post")(type("Blocking", (Generic,), {}))
        with pytest.raises(TypeError, match=r"Generic.post is not an `async def`"):
            post(blocking, pk=1)
