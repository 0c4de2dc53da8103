"""Fixtures of the tests that use frameworks: Django's settings, and a store in memory with helpers that simulate failures."""

from __future__ import annotations

import itertools
import logging
import socket
import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import django
import pytest
from django.conf import settings

import holdfast
from holdfast.stores.memory.store import get_memory_node
from holdfast_coordinator.local_cluster import find_free_ports

if TYPE_CHECKING:
    from collections.abc import Iterator


@pytest.fixture(scope="module", autouse=True)
def logging_as_before() -> Iterator[None]:
    """Restore the root logger after a test, because a Celery worker reconfigures it."""
    root = logging.getLogger()
    before = root.level, list(root.handlers)
    yield
    root.setLevel(before[0])
    root.handlers[:] = before[1]


settings.configure(
    INSTALLED_APPS=[],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    USE_I18N=False,
)
django.setup()

WITHIN_SECONDS = 50.0
"""Only a broken test waits this long."""

_NUMBERS = itertools.count()


@dataclass(frozen=True)
class Locks:
    """Test helpers for the in-memory lock store at `address`."""

    address: str

    def expire_all(self) -> None:
        """Expire every session in the store. Clients learn of the expiry at their next renewal."""
        node = get_memory_node(self.address)
        for session in node.query_table(lambda machine: list(machine.state.sessions)):
            node.expire_session(session)

    def client(self) -> holdfast.Client:
        return holdfast.connect_sync(self.address)

    def complete(self, key: str, result: str) -> None:
        with self.client() as client, client.lock(key) as grant:
            grant.complete(result, retain=3600)

    def decline(self, key: str) -> None:
        """Store a `PermissionError` as the final error of `key`."""

        def refuse() -> None:
            raise PermissionError

        with self.client() as client, pytest.raises(PermissionError):
            client.once(key, final=PermissionError)(refuse)()

    def fail_uncleanly(self, key: str, on_unclean: Any = "refuse", **options: Any) -> int:
        """End a hold on `key` uncleanly, so that the `on_unclean` policy applies, and return the hold's token."""
        with (
            self.client() as client,
            client.lock(key, on_unclean=on_unclean, unclean_on_error=True, **options) as grant,
        ):
            grant.mark_failed()
        return grant.token

    def is_held(self, key: str) -> bool:
        with self.client() as client:
            return bool(client.read_lock(key).holders)

    def decode_last_hold(self, key: str) -> tuple[bool, str | None]:
        """Return whether the last hold failed, and the checkpoint that it left, as the next holder sees them."""
        with self.client() as client, client.lock(key) as grant:
            assert grant.previous is not None
            checkpoint = grant.previous_checkpoint
            return grant.previous.failed, None if checkpoint is None else checkpoint.value


@pytest.fixture
def locks() -> Locks:
    return Locks(f"memory://contrib-{next(_NUMBERS)}")


@pytest.fixture(scope="module")
def module_locks() -> Locks:
    return Locks(f"memory://contrib-{next(_NUMBERS)}")


@pytest.fixture
def unreachable() -> Iterator[str]:
    """Return the address of a port that this test owns and that refuses connections."""
    (port,) = find_free_ports(1)
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", port))
        yield f"http://127.0.0.1:{port}"


class Signals:
    """Named events that one thread announces with `say` and another waits for with `wait_for`."""

    def __init__(self) -> None:
        self._said: list[str] = []
        self._changed = threading.Condition()

    def say(self, name: str) -> None:
        with self._changed:
            self._said.append(name)
            self._changed.notify_all()

    def wait_for(self, name: str, times: int = 1) -> None:
        with self._changed:
            heard = self._changed.wait_for(lambda: self._said.count(name) >= times, WITHIN_SECONDS)
            assert heard, f"{name} was said {self._said.count(name)} times: {self._said}"

    @property
    def said(self) -> list[str]:
        with self._changed:
            return list(self._said)


@pytest.fixture
def signals() -> Signals:
    return Signals()
