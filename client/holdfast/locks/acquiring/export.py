"""Download of the cluster's event log from one node.

The client fails over only before the first byte, because parts from two nodes may not fit together. `verifying.py` checks
that a file is complete.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast.errors import HoldfastError, Refused, Unreachable
from holdfast.stores.connection.failures import BUSY_CODES
from holdfast.stores.connection.requester import TRY_SECONDS
from holdfast.stores.connection.transport import NoResponse, NotSent

if TYPE_CHECKING:
    from holdfast.locks.watch import EventSource
    from holdfast.stores.connection.transport import ByteStream

CHUNK_TIMEOUT_SECONDS: Final = 15.0
"""The maximum wait for the next chunk of an export before the node counts as frozen."""


class ExportReader:
    """A reader of the event log after a revision, in chunks. Once its download has broken off, every read raises `Unreachable`."""

    def __init__(self, source: EventSource, after: int) -> None:
        self._source = source
        self._after = after
        self._stream: ByteStream | None = None
        self._failure: str | None = None

    async def read(self) -> list[bytes] | None:
        """Return the next chunk, or None at the end of the export."""
        if self._failure is not None:
            raise _build_broken_off_error(self._failure)
        if self._stream is None:
            self._stream = await _open_with_failover(self._source, self._after)
        try:
            chunk = await self._stream.read(CHUNK_TIMEOUT_SECONDS)
        except NoResponse as error:
            self._break_off(str(error))
            raise _build_broken_off_error(str(error)) from error
        except Exception as error:
            self._break_off(repr(error))
            raise
        return [chunk] if chunk else None

    def disconnect(self) -> None:
        """End the download, which cannot be resumed."""
        self._break_off("its connection was closed")

    def _break_off(self, reason: str) -> None:
        stream, self._stream = self._stream, None
        if stream is not None:
            self._failure = reason
            stream.close()


def _build_broken_off_error(reason: str) -> Unreachable:
    return Unreachable(f"the history export broke off; run it again: {reason}")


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
