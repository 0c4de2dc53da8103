"""Tests of pickling: clients are pickled as their settings, errors keep their data, and held locks are refused."""

from __future__ import annotations

import copy
import importlib
import inspect
import pickle
import pkgutil
import ssl
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any

import pytest
import trustme

import holdfast
import holdfast_ledger
from holdfast.results.closed import Closure
from holdfast.verifying import Verified

if TYPE_CHECKING:
    from pathlib import Path


TOKEN = "a-token-of-a-test"  # noqa: S105


def told(grant: holdfast.Grant) -> None:
    """Do nothing; this callback is defined at module level so that it can be pickled."""


def there_and_back(value: Any) -> Any:
    return pickle.loads(pickle.dumps(value))  # noqa: S301 - our own


@pytest.mark.parametrize("of", [holdfast.connect, holdfast.connect_sync])
class TestClients:
    """Tests of pickling the async and the blocking client."""

    def test_client_is_pickled_as_its_settings(self, of: Any, tmp_path: Path) -> None:
        trustme.CA().cert_pem.write_to_path(tmp_path / "ca.pem")
        tls = holdfast.tls_context(ca_file=tmp_path / "ca.pem")
        hf = of(
            "https://n1:7601,https://n2:7601",
            ttl=7.0,
            owner="o",
            token=TOKEN,
            tls=tls,
            on_lost=told,
        )
        other = there_and_back(hf)
        assert type(other) is type(hf)
        assert other is not hf
        for name in ("endpoints", "ttl", "owner", "token", "hooks"):
            assert getattr(other._settings, name) == getattr(hf._settings, name)
        assert other._settings.tls.get_ca_certs() == tls.get_ca_certs()
        assert there_and_back(hf.lock("k", wait=3.0))._options == hf.lock("k", wait=3.0)._options

    def test_pickling_client_with_memory_store_or_custom_ssl_context_raises(self, of: Any) -> None:
        with pytest.raises(TypeError, match=r"stays in its process.*sqlite:///"):
            pickle.dumps(of("memory://"))
        by_hand = ssl.create_default_context()
        with pytest.raises(TypeError, match=r"holdfast\.tls_context"):
            pickle.dumps(of("https://n1:7601", tls=by_hand))


def test_lock_and_fence_can_be_pickled_but_grant_cannot(threaded_cluster: Any) -> None:
    with holdfast.connect_sync(threaded_cluster.urls) as hf:
        lock = hf.lock("k")
        with lock as grant:
            for each in (lock, grant):
                with pytest.raises(TypeError, match=r"pass `grant\.fence`"):
                    pickle.dumps(each)
            assert there_and_back(grant.fence) == grant.fence
        assert there_and_back(lock)._keys == ("k",)
    with pytest.raises(holdfast.ClientClosed):
        pickle.dumps(hf)


def test_copied_client_is_independent(threaded_cluster: Any) -> None:
    with holdfast.connect_sync(threaded_cluster.urls) as hf, copy.copy(hf) as other:
        assert hf.acquire_lock("k")
        assert other.acquire_lock("k") is False


ANY_NUMBER = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
CLOSURE = Closure("k", "done", 1, "completed", 5.0, "result")
SAMPLE_ARGUMENTS = {
    "message": "m",
    "closed": CLOSURE,
    "found": Verified("c", 1, 9, 5, 1, 0, "", "", gaps=((3, 6),)),
}


def errors() -> list[Exception]:
    """Return one instance of every exception class of the library and the ledger."""
    for package in (holdfast, holdfast_ledger):
        for module in pkgutil.iter_modules(package.__path__):
            if module.name not in ("__main__", "pytest_plugin"):
                importlib.import_module(f"{package.__name__}.{module.name}")
    kinds, found = [holdfast.HoldfastError], []
    while kinds:
        kind = kinds.pop()
        kinds += kind.__subclasses__()
        if kind is holdfast_ledger.Duplicate:
            continue  # it is made of a payment
        needed = [
            name
            for name, each in inspect.signature(kind.__init__).parameters.items()
            if name != "self" and each.default is each.empty and each.kind not in ANY_NUMBER
        ]
        values = {name: SAMPLE_ARGUMENTS.get(name, 1) for name in needed}
        found.append(kind(**values) if needed else kind("a message"))
    return found


def test_exceptions_survive_pickling() -> None:
    """Every Holdfast exception must survive pickling, so that a worker in a process pool can raise it.

    A pool can hang forever if it cannot unpickle a worker's exception.
    """
    found = errors()
    assert len(found) > 20
    for error in found:
        arrived = there_and_back(error)
        assert type(arrived) is type(error)
        assert (str(arrived), arrived.__dict__) == (str(error), error.__dict__)
    done: Any = there_and_back(holdfast.AlreadyDone("done", keys=("k",), closed=CLOSURE))
    assert (done.result, done.keys, done.code) == ("result", ("k",), "already_done")


def test_unpickled_blocking_client_runs_callbacks_on_a_thread(threaded_cluster: Any) -> None:
    hf = there_and_back(holdfast.connect_sync(threaded_cluster.urls, on_lost=told))
    with ThreadPoolExecutor(1) as pool, hf:
        assert pool.submit(hf.acquire_lock, "k").result(10)
    assert hf._settings.hooks.on_lost[0].callback is told
