"""What a session does when it is refused for something that may pass."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

from holdfast.connection.transport import Response
from holdfast.sessions.lease_keeper import RETRY_FRACTION, fail_over_and_back_off


async def test_it_pauses_for_a_part_of_the_lease(clock: Any) -> None:
    """Clients that asked again at once would be a storm."""
    failed: list[str] = []
    requester = SimpleNamespace(
        clock=clock, endpoints=SimpleNamespace(fail_over_from=failed.append)
    )
    answer = Response({}, 0.0, "n1", "limit_reached")
    trying = asyncio.create_task(fail_over_and_back_off(cast("Any", requester), answer, 10.0))
    await asyncio.sleep(0)
    assert failed == ["n1"]
    clock.advance(10.0 * RETRY_FRACTION - 0.1)
    await asyncio.sleep(0)
    assert not trying.done()
    clock.advance(0.2)
    await trying
