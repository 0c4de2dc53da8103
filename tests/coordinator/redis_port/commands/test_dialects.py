"""Tests that replay the commands of Java, Go, PHP and .NET lock clients against a real cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from kit.waiting import block_until

from ..dialects import DIALECTS, REFUSED, Connection, Dialect

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from ..conftest import Cluster

pytestmark = pytest.mark.timeout(120)

ANOTHER = "Another"
"""What the values of the second client begin with."""


class Worker:
    """A lock client that sends the commands of one `Dialect`."""

    def __init__(self, dialect: Dialect, port: int, value: str) -> None:
        self._dialect = dialect
        self._ask: Connection = dialect.connect(port)
        self._key = dialect.name
        self._value = value

    def takes(self, ms: int = 60_000) -> bool:
        return self._is_yes(self._dialect.take, ms)

    def extends(self, ms: int = 120_000) -> bool:
        return self._is_yes(self._dialect.extend, ms)

    def releases(self) -> bool:
        return self._is_yes(self._dialect.release, 0)

    def sees_ms(self) -> int:
        remaining: int = self._ask("PTTL", self._key)
        return remaining

    def close(self) -> None:
        self._ask.close()

    def _is_yes(self, change: Callable[..., object], ms: int) -> bool:
        return change(self._ask, self._key, self._value, ms) not in REFUSED


def two_of(dialect: Dialect, ports: list[int]) -> tuple[Worker, Worker]:
    another = ANOTHER + dialect.value[len(ANOTHER) :]
    return Worker(dialect, ports[0], dialect.value), Worker(dialect, ports[1], another)


@pytest.fixture
def pairs(cluster: Cluster) -> Iterator[list[tuple[Worker, Worker]]]:
    """Yield two clients of each dialect, connected to the two followers."""
    made = [two_of(dialect, cluster.following) for dialect in DIALECTS]
    yield made
    for pair in made:
        for worker in pair:
            worker.close()


def test_lock_is_exclusive_and_only_owner_extends_or_releases(
    pairs: list[tuple[Worker, Worker]],
) -> None:
    for mine, yours in pairs:
        assert mine.takes()
        assert not yours.takes()
        assert not yours.extends()
        assert not yours.releases()
        assert 0 < yours.sees_ms() <= 60_000
        assert mine.extends()
        assert 60_000 < yours.sees_ms() <= 120_000
        assert mine.releases()
        assert not mine.releases()
        assert yours.takes()
        assert yours.releases()


def test_lock_expires_after_its_ttl(pairs: list[tuple[Worker, Worker]]) -> None:
    assert all(mine.takes(1_000) for mine, _ in pairs)
    for _, yours in pairs:
        block_until(yours.takes)
    for mine, yours in pairs:
        assert not mine.releases()
        assert yours.releases()


def test_lock_survives_leader_kill(pairs: list[tuple[Worker, Worker]], cluster: Cluster) -> None:
    assert all(mine.takes(60_000) for mine, _ in pairs)
    with cluster.without_leader():
        for mine, yours in pairs:
            assert not yours.takes()
            assert mine.extends(60_000)
            assert mine.releases()
            assert yours.takes()
            assert yours.releases()
