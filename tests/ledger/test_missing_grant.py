"""Tests that each write of the ledger refuses what only looks like a grant, and names the cause."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import pytest

from holdfast.fencing import Stale
from holdfast_ledger import AsyncLedger, Ledger

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from holdfast.testing import Cluster

ORDER = {"payment": "p", "customer": "c", "amount": 100, "currency": "EUR"}
ARGUMENTS_BY_WRITE: dict[str, dict[str, Any]] = {
    "raise_floor": {},
    "capture": ORDER,
    "refund": ORDER,
    "reverse_capture": {"payment": "p"},
    "reverse_refund": {"payment": "p"},
}
HTTP_GRANT = {"token": 1, "fence": 1, "keys": ["k"], "mode": "exclusive", "session": "s"}


class AttributeDict(dict[str, Any]):
    """A dict that shows the field `fence` as an attribute, as some JSON libraries do."""

    fence = 1


@pytest.fixture(params=["blocking", "asyncio"])
def style(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(params=ARGUMENTS_BY_WRITE)
def write(request: pytest.FixtureRequest, style: str) -> Iterator[Callable[..., object]]:
    """Yield each writing method of a ledger in which the key `k` has the floor 2."""
    name = request.param
    with Ledger("sqlite://") as ledger:
        ledger.raise_floor("k", 2)

        def call(key: object, **fence: object) -> object:
            return getattr(ledger, name)(key, **ARGUMENTS_BY_WRITE[name], **fence)

        async def call_async(key: object, **fence: object) -> object:
            method = getattr(AsyncLedger(ledger), name)
            return await method(key, **ARGUMENTS_BY_WRITE[name], **fence)

        if style == "blocking":
            yield call
        else:
            yield lambda key, **fence: asyncio.run(call_async(key, **fence))
        assert (ledger.bookings(), ledger.floor("fence")) == ((), None)


def test_write_with_the_none_of_a_lost_lock_names_the_loss_and_the_remedy(
    write: Callable[..., object], holdfast_cluster: Cluster
) -> None:
    hf = holdfast_cluster.connect_sync()
    assert hf.acquire_lock("k", max_hold=2)
    holdfast_cluster.advance_sync(3)
    grant = hf.grant_of("k")
    assert grant is None
    for key, fence in ((grant, None), (grant, 3), ("k", None)):
        with pytest.raises(TypeError, match=r"lost.*deliver the message again.*once") as caught:
            write(key, fence=fence)
        assert "several holders" not in str(caught.value)


def test_write_with_the_grant_of_a_semaphore_blames_its_several_holders(
    write: Callable[..., object], holdfast_cluster: Cluster
) -> None:
    with (
        holdfast_cluster.connect_sync().semaphore("s", 2) as permit,
        pytest.raises(TypeError, match="several holders") as caught,
    ):
        write(permit)
    assert "lost" not in str(caught.value)


def test_write_with_an_http_grant_is_refused_and_its_remedy_finds_the_stale_fence(
    write: Callable[..., object],
) -> None:
    for grant in (HTTP_GRANT, AttributeDict(HTTP_GRANT), HTTP_GRANT.keys()):
        for fence in (HTTP_GRANT["fence"], None):
            with pytest.raises(TypeError, match=r'pass grant\["keys"\] with grant\["fence"\]'):
                write(grant, fence=fence)
    with pytest.raises(Stale):
        write(HTTP_GRANT["keys"], fence=HTTP_GRANT["fence"])
