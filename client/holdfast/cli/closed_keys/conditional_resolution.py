"""Sends an operator's `resolve` so that it discards no outcome that the operator has not seen."""

from __future__ import annotations

from typing import Any

import holdfast
from holdfast import wire
from holdfast.connection.error_responses import is_unsupported_field


async def resolve_as_seen(
    client: holdfast.AsyncClient, seen: holdfast.Closure, **options: Any
) -> bool:
    """Resolve the key of `seen`, unless its token, outcome or pending state has changed. Return whether it is resolved.

    Below format level 11 a cluster cannot compare the outcome. The key is then read again, which leaves a short race.
    """
    try:
        return await client.resolve(seen.key, token=seen.token, recorded=seen.recorded, **options)
    except holdfast.Refused as refusal:
        if not is_unsupported_field(refusal, "recorded"):
            raise
    now = (await client.read_lock(seen.key)).closed
    if now is None or _read_outcome(now) != _read_outcome(seen):
        return False
    return await client.resolve(seen.key, token=seen.token, **options)


def _read_outcome(closed: holdfast.Closure) -> str:
    return "" if closed.recorded in wire.PENDING_BY_RECORDED else closed.recorded
