"""Responses without a known length: an export, piece by piece, and the events of a watch.

Rule: as in `http.py`, nothing is retried here. The outcome of ONE stream is reported: its status, its pieces, and `NoAnswer` if
it breaks or stays silent. Only the connection itself buffers, and aiohttp limits that.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol, runtime_checkable

import aiohttp

from holdfast.connection.attempts import NoAnswer
from holdfast.connection.connect_errors import UNREACHED, not_sent

if TYPE_CHECKING:
    from collections.abc import Mapping

    from holdfast.results.records import Record
    from holdfast.runtime.clock import Clock


class Stream(Protocol):
    """One stream that has begun."""

    status: int
    content_type: str

    async def read(self, seconds: float) -> bytes:
        """The next piece; empty at the end. Raises `NoAnswer`: it broke, or nothing came for `seconds`. A cancelled read loses
        nothing."""
        ...

    def close(self) -> None:
        """End the connection."""
        ...


@runtime_checkable
class Streaming(Protocol):
    """A transport that can do it: that of a cluster. Other stores have no events."""

    async def open_stream(
        self, endpoint: str, path: str, headers: Mapping[str, str], *, seconds: float
    ) -> Stream:
        """GET `path`. Raises `NotSent`, `NoAnswer` if it has not begun within `seconds`."""
        ...


class Feed(Protocol):
    """The events that one node sends to a watch. For one task at a time."""

    revision: int
    """Everything up to it has been read, or did not concern the prefix; at first, where the feed begins."""

    async def read(self, seconds: float) -> list[Record]:
        """What comes next; perhaps nothing but a later `revision`. Raises `NoAnswer`: it is over, or nothing was said for
        `seconds`; `Refused`: it is over, and the node says why. A cancelled read loses nothing."""
        ...

    def close(self) -> None:
        """End it, at the node too."""
        ...


@runtime_checkable
class Feeding(Protocol):
    """A transport that has events on a connection that it has anyway: that of a stream."""

    async def open_feed(
        self, endpoint: str, prefix: str, after: int | None, *, seconds: float
    ) -> Feed | None:
        """What happens to keys under `prefix` after a revision (None: from now on). None: not at this node, or not now. Raises
        `NotSent`, `NoAnswer` if it has not begun within `seconds`, `Refused`."""
        ...


class HttpStream:
    def __init__(self, response: aiohttp.ClientResponse, clock: Clock) -> None:
        self.status: int = response.status
        self.content_type: str = response.content_type
        self._response = response
        self._clock = clock

    async def read(self, seconds: float) -> bytes:
        try:
            async with self._clock.timeout(seconds):
                return await self._response.content.readany()
        except TimeoutError as error:
            raise NoAnswer(f"nothing came for {seconds:.3g} s") from error
        except (aiohttp.ClientError, OSError) as error:
            raise NoAnswer(f"the stream broke: {type(error).__name__}: {error}") from error

    def close(self) -> None:
        self._response.close()


async def open_http_stream(
    session: aiohttp.ClientSession,
    clock: Clock,
    endpoint: str,
    path: str,
    headers: Mapping[str, str],
    *,
    seconds: float,
) -> HttpStream:
    """See `Streaming.open_stream`."""
    try:
        async with clock.timeout(seconds):
            response = await session.get(endpoint + path, headers=headers, allow_redirects=False)
    except UNREACHED as error:
        raise not_sent(endpoint, error) from error
    except TimeoutError as error:
        raise NoAnswer(f"{endpoint} did not answer within {seconds:.3g} s") from error
    except (aiohttp.ClientError, OSError, ValueError) as error:
        raise NoAnswer(f"{endpoint}: {type(error).__name__}: {error}") from error
    return HttpStream(response, clock)
