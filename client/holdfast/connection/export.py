"""Download of the cluster's event log from one node.

The client fails over only before the first byte, because parts from two nodes may not fit together. `verifying.py` checks
that a file is complete.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast.connection.failures import BUSY_CODES
from holdfast.connection.requester import TRY_SECONDS
from holdfast.connection.transport import NoResponse, NotSent
from holdfast.errors import HoldfastError, Refused, Unreachable

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from holdfast.connection.transport import ByteStream
    from holdfast.watch import EventSource

CHUNK_TIMEOUT_SECONDS: Final = 15.0
"""The maximum wait for the next chunk of an export before the node counts as frozen."""


async def download_event_log(source: EventSource, after: int) -> AsyncIterator[bytes]:
    """Yield the event log after a revision in chunks; raise `Unreachable` if the download breaks off."""
    stream = await _open_with_failover(source, after)
    try:
        while chunk := await stream.read(CHUNK_TIMEOUT_SECONDS):
            yield chunk
    except NoResponse as error:
        raise Unreachable(f"the history export broke off; run it again: {error}") from error
    finally:
        stream.close()


async def _open_with_failover(source: EventSource, after: int) -> ByteStream:
    give_up_at = source.clock.now() + source.request_timeout
    tries = 0
    while True:
        endpoint = source.endpoints.current
        try:
            return await source.transport.open_export(endpoint, after, seconds=TRY_SECONDS)
        except (NotSent, NoResponse) as error:
            failure: HoldfastError = source.record_failure(error)
        except Refused as error:
            if error.status < 429:  # every node would refuse
                raise
            failure = Unreachable(f"{endpoint}: {error}") if error.code in BUSY_CODES else error
        source.endpoints.fail_over_from(endpoint)
        tries += 1
        if not await source.back_off(tries, give_up_at):
            raise failure
