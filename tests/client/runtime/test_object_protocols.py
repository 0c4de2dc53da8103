"""Tests that clients and locks are plain Python objects, which programs can recognize and derive from."""

import functools
import inspect
import pickle
from abc import ABCMeta
from contextlib import AbstractAsyncContextManager, AbstractContextManager, ExitStack
from typing import Protocol
from unittest.mock import create_autospec

import pytest
import typing_extensions
from fastapi import Depends, FastAPI
from fastapi.testclient import TestClient

import holdfast

BLOCKING = {
    "client": lambda hf: hf,
    "lock": lambda hf: hf.lock("k"),
    "shared": lambda hf: hf.shared("k"),
    "semaphore": lambda hf: hf.semaphore("k", 2),
    "campaign": lambda hf: hf.election("k").campaign(),
    "watch": lambda hf: hf.watch(),
}
LOCKS = ("lock", "shared", "semaphore")


@pytest.fixture
def hf(holdfast_cluster):
    return holdfast_cluster.connect_sync()


@pytest.fixture(params=[holdfast.connect, holdfast.connect_sync])
async def either(request):
    client = request.param("memory://")
    yield client
    if request.param is holdfast.connect:
        await client.aclose()
    else:
        client.close()


@pytest.mark.parametrize("kind", BLOCKING)
def test_blocking_object_passes_only_for_a_blocking_context_manager(hf, kind):
    made = BLOCKING[kind](hf)
    assert isinstance(made, AbstractContextManager)
    assert not isinstance(made, AbstractAsyncContextManager)
    assert not hasattr(made, "__aenter__")
    assert not hasattr(made, "__aexit__")
    for subject in (made, type(made)):
        assert [name for name in dir(subject) if not hasattr(subject, name)] == []
    with ExitStack() as stack:
        assert stack.enter_context(made) is not None


@pytest.mark.parametrize("kind", LOCKS)
@pytest.mark.parametrize("decorated", [print, dict, classmethod(print)])
async def test_lock_as_a_decorator_names_locked(either, kind, decorated):
    with pytest.raises(TypeError, match=r"not a decorator: write `@client.locked\(key\)`"):
        BLOCKING[kind](either)(decorated)


def test_lock_as_a_dependency_of_fastapi_never_lets_the_view_run_unlocked(hf):
    app = FastAPI()
    app.get("/", dependencies=[Depends(hf.lock("k"))])(lambda: "unlocked")
    client = TestClient(app, raise_server_exceptions=False)
    assert [client.get(path).status_code for path in ("/", "/?args=1&kwargs=1")] == [422, 500]


def test_program_that_accepts_a_lock_or_its_factory_gets_the_lock(hf):
    given = hf.lock("k")
    with given() if callable(given) else given as grant:
        assert grant.key == "k"


async def test_resolver_that_awaits_whatever_has_await_can_return_a_client(either):
    async def resolve(result):  # as graphql-core treats the result of each resolver
        return await result if hasattr(result, "__await__") else result

    assert await resolve(either) is either


async def test_client_and_its_mock_are_not_taken_for_awaitables(either):
    assert not inspect.isawaitable(either)
    assert not inspect.isawaitable(create_autospec(type(either), instance=True))
    assert pickle.loads(pickle.dumps(type(either))) is type(either)  # noqa: S301 - our own bytes


@pytest.mark.parametrize("client_class", [holdfast.Client, holdfast.AsyncClient])
@pytest.mark.parametrize(
    "protocol", [Protocol, typing_extensions.Protocol], ids=["typing", "typing_extensions"]
)
def test_subclass_of_a_client_may_also_inherit_a_protocol(client_class, protocol):
    class Locking(protocol):
        def acquire_lock(self, key): ...

    class Double(client_class, Locking):
        def __init__(self):
            pass

    assert isinstance(Double(), client_class)
    assert not isinstance(object(), client_class)
    assert not issubclass(int, client_class)
    assert not inspect.isawaitable(Double())


@pytest.mark.parametrize("client_class", [holdfast.Client, holdfast.AsyncClient])
def test_subclass_of_a_client_may_have_its_own_metaclass(client_class):
    class Singleton(ABCMeta):
        @functools.cache  # noqa: B019 - one instance for each class
        def __call__(cls):
            return super().__call__()

    class Locks(client_class, metaclass=Singleton):
        def __init__(self):
            pass

    assert Locks() is Locks()
    assert isinstance(Locks(), client_class)
