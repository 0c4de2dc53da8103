"""Tests of the errors of a history export that no node serves."""

from __future__ import annotations

from typing import Any

import pytest

import holdfast

EXPORT = "history/export"


@pytest.mark.parametrize("code", ["no_leader", "overloaded"])
async def test_export_from_nodes_that_cannot_serve_raises_unreachable(
    kit: Any, cluster: Any, step: Any, code: str
) -> None:
    cluster.script(EXPORT, *[step(refuse=code) for _ in cluster.urls])
    with pytest.raises(holdfast.Unreachable, match=code):
        await anext(kit.client(timeout=0.001).export_history())


async def test_export_beyond_a_limit_raises_limit_reached(
    kit: Any, cluster: Any, step: Any
) -> None:
    cluster.script(EXPORT, *[step(refuse="limit_reached") for _ in cluster.urls])
    with pytest.raises(holdfast.LimitReached):
        await anext(kit.client(timeout=0.001).export_history())
