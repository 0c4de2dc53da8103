"""Tests that the documentation's examples for each lock type also run on the in-memory store."""

from __future__ import annotations

from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any

import pytest

import holdfast
from cluster.test_primitive_pages import run_page

if TYPE_CHECKING:
    from collections.abc import AsyncIterator


@asynccontextmanager
async def dead_client(
    endpoints: str, key: str, checkpoint: str, **terms: Any
) -> AsyncIterator[None]:
    """Simulate a crashed holder by cancelling its renewals, because a separate process would have its own lock table."""
    async with holdfast.connect(endpoints, ttl=2.0) as client:
        grant = await client.lock(key, **terms).acquire()
        if checkpoint:
            await grant.checkpoint(checkpoint)
        session = grant._hold.session
        assert session is not None
        session._background.cancel_all()
        yield


@pytest.mark.slow
async def test_examples_of_lock_types_run_on_the_memory_store() -> None:
    await run_page("memory://pages", dead_client)
