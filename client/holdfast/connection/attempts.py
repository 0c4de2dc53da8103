"""Outcomes of one attempt other than a response. `http.py` and `streams.py` share them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol, runtime_checkable

from holdfast.runtime.values import value

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from holdfast.connection.http import Endpoints
    from holdfast.protocol.requests import Request
    from holdfast.results.records import Record


@value
class Answer:
    body: Mapping[str, Any]
    sent_at: float
    endpoint: str
    code: str | None = None


class NotSent(Exception):
    """No connection came about: the request took no effect.

    `is_lasting`: a retry in a moment will not help. `may_come`: no node responds, and a cluster that starts would change that.
    `remedy`: what a person can do.
    """

    def __init__(
        self,
        message: str,
        *,
        is_lasting: bool = False,
        may_come: bool = False,
        remedy: str = "",
    ) -> None:
        super().__init__(message)
        self.is_lasting: bool = is_lasting
        self.may_come: bool = may_come
        self.remedy: str = remedy


class NoAnswer(Exception):
    """The request may have taken effect, and there is no usable response."""


class Silence(NoAnswer):
    """No answer in the time of this attempt. Where the request waits for a lock, that is what waiting looks like."""


@value
class Unanswered:
    """The outcome of an attempt without a response, as a value."""

    endpoint: str
    error: NotSent | NoAnswer


class Transport(Protocol):
    """The port: one attempt at one endpoint."""

    async def attempt(self, endpoint: str, request: Request, *, seconds: float) -> Answer:
        """The node's answer within `seconds`; raises `NotSent` or `NoAnswer`."""
        ...

    async def aclose(self) -> None:
        """Close every connection."""
        ...


@runtime_checkable
class Telling(Protocol):
    """A transport on which the cluster can push messages: that of a stream. Without it a client learns of a loss when it
    renews."""

    def tell(self, session: str, told: Callable[[tuple[int, ...] | None], None]) -> None:
        """Call `told` when `session` ends (None), and when an operator ends some of its holds (their tokens). Calls may be
        repeated, and may be missing. No tokens: another node is asked from now on, and tells nothing of a session before it has
        been asked about it."""
        ...

    def tell_no_more(self, session: str) -> None:
        """The caller does not wait for it."""
        ...


@runtime_checkable
class Steering(Protocol):
    """A transport that learns which endpoint is the best one: that of a stream."""

    def steer(self, endpoints: Endpoints) -> None:
        """From now on it may `prefer` one of these."""
        ...


class Stream(Protocol):
    """One stream that has begun."""

    async def read(self, seconds: float) -> bytes:
        """The next piece; empty at the end. Raises `NoAnswer`: it broke, or nothing came for `seconds`. A cancelled read loses
        nothing."""
        ...

    def close(self) -> None:
        """End the connection."""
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
class EventTransport(Transport, Protocol):
    async def open_feed(
        self, endpoint: str, prefix: str, after: int | None, *, seconds: float
    ) -> Feed: ...
    async def open_export(self, endpoint: str, after: int, *, seconds: float) -> Stream: ...


class LateTransport:
    """A transport that is opened when it is first used."""

    def __init__(self, make: Callable[[], Transport]) -> None:
        self._make = make
        self._made: Transport | None = None
        self._endpoints: Endpoints | None = None

    async def attempt(self, endpoint: str, request: Request, *, seconds: float) -> Answer:
        return await self._transport().attempt(endpoint, request, seconds=seconds)

    async def open_feed(
        self, endpoint: str, prefix: str, after: int | None, *, seconds: float
    ) -> Feed:
        return await self._events().open_feed(endpoint, prefix, after, seconds=seconds)

    async def open_export(self, endpoint: str, after: int, *, seconds: float) -> Stream:
        return await self._events().open_export(endpoint, after, seconds=seconds)

    def _events(self) -> EventTransport:
        made = self._transport()
        if not isinstance(made, EventTransport):
            raise NotSent("this store keeps no events; use a cluster or memory://")
        return made

    def steer(self, endpoints: Endpoints) -> None:
        self._endpoints = endpoints

    def _transport(self) -> Transport:
        if self._made is None:
            self._made = self._make()
            made: object = self._made
            if self._endpoints is not None and isinstance(made, Steering):
                made.steer(self._endpoints)
        return self._made

    def tell(self, session: str, told: Callable[[tuple[int, ...] | None], None]) -> None:
        made: object = self._made
        if isinstance(made, Telling):
            made.tell(session, told)

    def tell_no_more(self, session: str) -> None:
        made: object = self._made
        if isinstance(made, Telling):
            made.tell_no_more(session)

    async def aclose(self) -> None:
        if self._made is not None:
            await self._made.aclose()
