"""The event log of the cluster as a stream of bytes, from any one of its nodes.

Rule: a file comes from one node. Before the first byte the client may switch to another node. After it a broken connection is an
error, because halves from two nodes need not fit together. `verifying.py` checks whether a file is complete.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast.connection.attempts import NoAnswer, NotSent
from holdfast.connection.requester import ATTEMPT_SECONDS
from holdfast.connection.retry import Failure
from holdfast.errors import HoldfastError, Refused, Unreachable

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from holdfast.connection.attempts import Stream
    from holdfast.watch import Source

PIECE_SECONDS: Final = 15.0
"""A node that sends a file and is silent for so long is frozen."""


async def export(source: Source, after: int) -> AsyncIterator[bytes]:
    """See `AsyncClient.export_history`."""
    stream = await _begin(source, after)
    try:
        while piece := await stream.read(PIECE_SECONDS):
            yield piece
    except NoAnswer as error:
        raise Unreachable(f"the export broke off: {error}") from error
    finally:
        stream.close()


async def _begin(source: Source, after: int) -> Stream:
    give_up_at = source.clock.now() + source.patience
    attempts = 0
    while True:
        endpoint = source.endpoints.current
        try:
            return await source.transport.open_export(endpoint, after, seconds=ATTEMPT_SECONDS)
        except (NotSent, NoAnswer) as error:
            failure: HoldfastError = source.failed(error)
        except Refused as error:
            if error.status < 429:  # every node would refuse
                raise
            failure = error
        source.endpoints.failed(endpoint)
        attempts += 1
        if not await source.pause(Failure.UNKNOWN, attempts, give_up_at):
            raise failure
