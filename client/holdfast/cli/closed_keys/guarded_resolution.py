"""Sends an operator's `resolve` so that it discards no outcome that the operator has not seen."""

from __future__ import annotations

from typing import Any

import holdfast
from holdfast import wire


async def resolve_as_seen(
    client: holdfast.AsyncClient, seen: holdfast.Closure, **options: Any
) -> bool:
    """Resolve the key of `seen`, unless its token or its recorded outcome has changed. Return whether it is resolved.

    Below format level 11 a cluster cannot compare the outcome. The key is then read again, which leaves a short race.
    """
    try:
        return await client.resolve(seen.key, token=seen.token, recorded=seen.recorded, **options)
    except holdfast.Refused as refusal:
        is_old_node = isinstance(refusal, holdfast.BadRequest) and refusal.field == "recorded"
        is_old_level = refusal.code == wire.Code.CONFLICT and "format level" in refusal.detail
        if not (is_old_node or is_old_level):
            raise
    now = (await client.read_lock(seen.key)).closed
    if now is None or now.recorded != seen.recorded:
        return False
    return await client.resolve(seen.key, token=seen.token, **options)
