"""Tests that `resign` of an election ends only the use of its own campaign, and only once."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from holdfast.testing import Cluster


async def test_repeated_or_late_resign_leaves_the_outer_lock_held(
    holdfast_cluster: Cluster,
) -> None:
    hf = holdfast_cluster.connect()
    async with hf.lock("boss") as outer:
        async with hf.election("boss").campaign(reentrant=True) as resigned:
            assert [await resigned.resign(), await resigned.resign()] == [True, False]
            assert not resigned.is_leader
        async with hf.election("boss").campaign(reentrant=True) as ended:
            assert ended.is_leader
        assert await ended.resign() is False
        assert holdfast_cluster.held() == {"boss": outer.token}
    assert holdfast_cluster.held() == {}


def test_repeated_or_late_blocking_resign_leaves_the_outer_lock_held(
    holdfast_cluster: Cluster,
) -> None:
    hf = holdfast_cluster.connect_sync()
    with hf.lock("boss") as outer:
        with hf.election("boss").campaign(reentrant=True) as resigned:
            assert [resigned.resign(), resigned.resign()] == [True, False]
            assert not resigned.is_leader
        with hf.election("boss").campaign(reentrant=True) as ended:
            assert ended.is_leader
        assert ended.resign() is False
        assert holdfast_cluster.held() == {"boss": outer.token}
    assert holdfast_cluster.held() == {}


async def test_resign_leaves_a_later_use_of_the_key_held(holdfast_cluster: Cluster) -> None:
    hf = holdfast_cluster.connect()
    later = hf.lock("boss", reentrant=True)
    async with hf.election("boss").campaign() as leadership:
        await later.acquire()
        assert await leadership.resign()
    assert "boss" in holdfast_cluster.held()
    await later.release()
    assert holdfast_cluster.held() == {}
