"""One HTTP exchange with one endpoint, and the choice of the next endpoint.

Rule: this module never retries. It reports the outcome of ONE attempt: an `Answer` (the node has responded), `NotSent` (no
connection, so the request took no effect), or `NoAnswer` (it may have taken effect). `requester.py` decides what follows from it.
This module knows aiohttp and the encodings. It does not know locks and sessions.
"""

from __future__ import annotations

import json
import ssl
from enum import Enum
from typing import TYPE_CHECKING, Any, Final, Literal, Protocol, runtime_checkable

import aiohttp
import msgpack

from holdfast import wire
from holdfast.connection.attempts import NoAnswer as NoAnswer
from holdfast.connection.attempts import NotSent as NotSent
from holdfast.connection.connect_errors import UNREACHED, not_sent, not_taken
from holdfast.connection.resolver import Resolver
from holdfast.connection.streams import Feeding, Streaming, open_http_stream
from holdfast.errors import ClientClosed
from holdfast.runtime.values import value

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from holdfast.connection.streams import Feed, Stream
    from holdfast.runtime.clock import Clock

Encoding = Literal["json", "msgpack"]

CONNECT_SECONDS_MAX: Final = 2.0
"""A machine that is switched off never answers a connection attempt; the next endpoint may be available."""
ANSWER_BYTES_MAX: Final = 16 * 1024 * 1024
"""Above the size of a page of a thousand locks with long keys, owners and queues."""
KEEPALIVE_SECONDS: Final = 30.0
"""Below the time after which common servers and proxies close an idle connection themselves."""


class Lane(Enum):
    """A separate pool of connections, so that a thousand waiting acquires never delay a renewal."""

    ACQUIRE = "acquire"
    CONTROL = "control"
    RENEW = "renew"
    STREAM = "stream"


CONNECTIONS_MAX: Final = {Lane.ACQUIRE: 1000, Lane.CONTROL: 64, Lane.RENEW: 8, Lane.STREAM: 64}
"""Per client. A waiting acquire occupies its connection; further acquires wait inside the client."""


@value
class Answer:
    """The response of a node. `sent_at`: the instant before the request was sent, on the client's clock."""

    status: int
    body: Mapping[str, Any]
    sent_at: float
    endpoint: str


@value
class Request:
    """What is asked. `body` None: a GET."""

    method: Literal["GET", "POST"]
    path: str
    body: Mapping[str, Any] | None = None
    lane: Lane = Lane.CONTROL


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


LEARNT_MAX: Final = 16
"""More than a cluster has nodes."""


class Endpoints:
    """The addresses of the cluster and the one in use. A client stays with an endpoint until that fails it, or a better one is
    known."""

    def __init__(self, addresses: Sequence[str], draw: Callable[[], float]) -> None:
        """`draw`: uniform in [0, 1); where each client begins, so that a fleet spreads."""
        self._given: Final = tuple(addresses)
        self.all: tuple[str, ...] = self._given
        """Those that were given, and those of nodes that joined or moved since then."""
        self.draw: Final = draw
        self.current: str = self.all[int(draw() * len(self.all)) % len(self.all)]
        """The endpoint to ask."""
        self.on_overloaded: Callable[[], None] = lambda: None
        """Called after leaving an endpoint that will accept requests again in a moment."""

    def __len__(self) -> int:
        return len(self.all)

    def after(self, endpoint: str) -> str:
        """Switch to the next endpoint, without marking this one as failed."""
        if endpoint not in self.all:
            return self.all[0]  # its node was removed
        return self.all[(self.all.index(endpoint) + 1) % len(self.all)]

    def failed(self, endpoint: str) -> None:
        """Switch to the next endpoint, unless another call already has."""
        if endpoint == self.current:
            self.current = self.after(endpoint)

    def overloaded(self, endpoint: str) -> None:
        """Switch for now: this endpoint is alive, but overloaded."""
        self.failed(endpoint)
        self.on_overloaded()

    def learn(self, told_by: str, addresses: Sequence[str]) -> None:
        """The node at `told_by` reports the present addresses of all nodes.

        That node has the client's credential already. Its report is ignored if the client reaches it at another address than the
        cluster has for it, through a proxy for example: the other addresses would not work either. An encrypted connection never
        leads to a plain one.
        """
        scheme = told_by.partition("://")[0]
        if told_by in addresses and told_by in self.all:
            new = [each for each in addresses if each.partition("://")[0] == scheme]
            self.all = tuple(dict.fromkeys([*self._given, *new[:LEARNT_MAX]]))

    def prefer(self, endpoint: str) -> None:
        """Ask this one, until it fails."""
        self.current = endpoint


def parse_endpoints(endpoints: str | Sequence[str]) -> tuple[str, ...]:
    """`"http://a:7601, b:7602"` or a sequence of such addresses -> base URLs without a trailing slash.

    The address of a node's console (`http://a:7601/ui/`) is that of the node. Raises `ValueError` for nothing at all, for an
    address with a scheme other than http or https, and for several that are not separated by commas.
    """
    parts = endpoints.split(",") if isinstance(endpoints, str) else list(endpoints)
    found: list[str] = []
    for part in (each.strip().rstrip("/") for each in parts):
        if not part:
            continue
        address = part if "://" in part else f"http://{part}"
        scheme, _, rest = address.partition("://")
        if scheme not in ("http", "https") or not rest:
            raise ValueError(f"an endpoint is http://host:port or https://host:port, not {part!r}")
        if ";" in part or len(part.split()) > 1:
            raise ValueError(f"endpoints are separated by commas; this is not one: {part!r}")
        host, _, path = rest.partition("/")
        if path.partition("#")[0].strip("/") == "ui":
            address = f"{scheme}://{host}"
        if address not in found:
            found.append(address)
    if not found:
        raise ValueError("no endpoint was given; for example http://127.0.0.1:7601")
    return tuple(found)


class HttpTransport:
    """The real transport. Make it, use it and close it on one event loop."""

    def __init__(
        self,
        *,
        clock: Clock,
        encoding: Encoding = "json",
        token: str | None = None,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self._clock = clock
        self._encoding = encoding
        self._tls = tls
        self._sessions: dict[Lane, aiohttp.ClientSession] = {}
        self._is_closed = False
        self._resolver = Resolver()
        self._greeted: set[str] = set()
        media = wire.MEDIA_JSON if encoding == "json" else wire.MEDIA_MSGPACK
        self.headers: dict[str, str] = {"Accept": media}
        """Of every request, the credential included."""
        self._content_type = {"Content-Type": media}
        if token is not None:
            self.headers["Authorization"] = f"Bearer {token}"

    async def attempt(self, endpoint: str, request: Request, *, seconds: float) -> Answer:
        session = self._session(request.lane)
        if endpoint not in self._greeted:
            await self._greet(session, endpoint, seconds)
        headers = self.headers
        data: bytes | None = None
        if request.body is not None:
            data = encode(self._encoding, request.body)
            headers = headers | self._content_type
        sent_at = self._clock.now()
        try:
            async with (
                self._clock.timeout(seconds),
                session.request(
                    request.method,
                    endpoint + request.path,
                    data=data,
                    headers=headers,
                    allow_redirects=False,
                ) as response,
            ):
                raw = await _read(response)
                body = decode(response.content_type, raw)
                return Answer(response.status, body, sent_at, endpoint)
        except UNREACHED as error:
            raise not_sent(endpoint, error) from error
        except TimeoutError as error:
            raise NoAnswer(f"{endpoint} did not answer within {seconds:.3g} s") from error
        except (aiohttp.ClientError, OSError, ValueError) as error:
            self._greeted.discard(endpoint)  # its next connection may be refused
            raise NoAnswer(f"{endpoint}: {type(error).__name__}: {error}") from error

    async def _greet(self, session: aiohttp.ClientSession, endpoint: str, seconds: float) -> None:
        """Make sure that a node accepts this client before sending anything that could have an effect. Raises `NotSent`.

        With TLS 1.3 a client has sent its request by the time the node has looked at the client's certificate. A node that does
        not accept it ends the connection without a response, which would look like a request with an unknown outcome.
        """
        if endpoint.startswith("https:"):
            try:
                async with (
                    self._clock.timeout(seconds),
                    session.get(endpoint + wire.HEALTH_PATH, allow_redirects=False) as response,
                ):
                    await _read(response)
            except UNREACHED as error:
                raise not_sent(endpoint, error) from error
            except TimeoutError as error:
                raise NotSent(f"{endpoint} did not answer within {seconds:.3g} s") from error
            except (aiohttp.ClientError, OSError, ValueError) as error:
                raise not_taken(endpoint, error, self._tls) from error
        self._greeted.add(endpoint)

    async def open_stream(
        self, endpoint: str, path: str, headers: Mapping[str, str], *, seconds: float
    ) -> Stream:
        """See `streams.Streaming`."""
        session, headers = self._session(Lane.STREAM), {**self.headers, **headers}
        return await open_http_stream(
            session, self._clock, endpoint, path, headers, seconds=seconds
        )

    def stream_session(self) -> aiohttp.ClientSession:
        """The pool from which long-lived connections are made."""
        return self._session(Lane.STREAM)

    async def aclose(self) -> None:
        self._is_closed = True
        for session in self._sessions.values():
            await session.close()
        self._sessions.clear()

    def _session(self, lane: Lane) -> aiohttp.ClientSession:
        if self._is_closed:
            raise ClientClosed("the client was closed")
        session = self._sessions.get(lane)
        if session is None:
            connector = aiohttp.TCPConnector(
                limit=CONNECTIONS_MAX[lane],
                keepalive_timeout=KEEPALIVE_SECONDS,
                ssl=self._tls if self._tls is not None else True,
                resolver=self._resolver,
            )
            session = self._sessions[lane] = aiohttp.ClientSession(
                connector=connector,
                timeout=aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_SECONDS_MAX),
                cookie_jar=aiohttp.DummyCookieJar(),
                auto_decompress=True,
            )
        return session


class LateTransport:
    """A transport that is opened when it is first used."""

    def __init__(self, make: Callable[[], Transport]) -> None:
        self._make = make
        self._made: Transport | None = None
        self._endpoints: Endpoints | None = None

    async def attempt(self, endpoint: str, request: Request, *, seconds: float) -> Answer:
        return await self._transport().attempt(endpoint, request, seconds=seconds)

    async def open_stream(
        self, endpoint: str, path: str, headers: Mapping[str, str], *, seconds: float
    ) -> Stream:
        made: object = self._transport()
        if not isinstance(made, Streaming):
            raise NotSent("this store has no streams")
        return await made.open_stream(endpoint, path, headers, seconds=seconds)

    async def open_feed(
        self, endpoint: str, prefix: str, after: int | None, *, seconds: float
    ) -> Feed | None:
        made: object = self._transport()
        if not isinstance(made, Feeding):
            return None
        return await made.open_feed(endpoint, prefix, after, seconds=seconds)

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


def encode(encoding: Encoding, body: Mapping[str, Any]) -> bytes:
    """A body as it travels."""
    if encoding == "msgpack":
        packed: bytes = msgpack.packb(dict(body))
        return packed
    return json.dumps(body, separators=(",", ":"), ensure_ascii=False).encode()


def decode(content_type: str, raw: bytes) -> Mapping[str, Any]:
    """The body of a response. Raises `ValueError` if it does not come from a node, such as a proxy's page."""
    if content_type in (wire.MEDIA_JSON, wire.MEDIA_PROBLEM):
        body = json.loads(raw)
    elif content_type == wire.MEDIA_MSGPACK or content_type.endswith("+msgpack"):
        body = msgpack.unpackb(raw)
    else:
        raise ValueError(f"an answer of type {content_type!r} is not a coordinator's")
    if not isinstance(body, dict):
        raise ValueError("the answer is not a mapping")  # noqa: TRY004 - one error for one meaning
    return body


async def _read(response: aiohttp.ClientResponse) -> bytes:
    raw = bytearray()
    async for chunk in response.content.iter_any():
        raw += chunk
        if len(raw) > ANSWER_BYTES_MAX:
            raise ValueError(f"the answer is longer than {ANSWER_BYTES_MAX} bytes")
    return bytes(raw)
