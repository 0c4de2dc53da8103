"""Parsing of Redis requests and encoding of replies, in RESP2 and RESP3.

Sizes are checked before data is buffered. An oversized request is read and discarded, so the connection stays usable.
Malformed input raises `ProtocolError`, after which the stream cannot be parsed further.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from holdfast.table.redis.redis_keys import VALUE_BYTES_MAX

ARGUMENTS_MAX: Final = 2_048
"""Maximum arguments per request: a thousand keys with their values."""

ANONYMOUS_REQUEST_BYTES_MAX: Final = 64 * 1024
"""Maximum total size of a request's arguments before authentication, which bounds what a stranger can make a node buffer."""

REQUEST_BYTES_MAX: Final = 2 * VALUE_BYTES_MAX + 64 * 1024
"""Maximum total size of a request's arguments, enough for an expected value, a new one, a script and many keys."""

ONE_READ_BYTES_MAX: Final = 16 * 1024
"""Maximum size of a request that is parsed in one pass, without buffering."""

LINE_BYTES_MAX: Final = 1_024
"""Maximum size of a length header or an inline command."""

DISCARDED_BYTES_MAX: Final = 512 * 1024 * 1024
"""Maximum size of an oversized argument that is skipped without closing the connection; Redis's own limit."""

DISCARDED_ARGUMENTS_MAX: Final = 1024 * 1024
"""Maximum argument count of an oversized request that is skipped without closing the connection."""

_LENGTH_HEADERS: Final = {length: b"$%d" % length for length in range(256)}
"""Precomputed RESP length headers for short arguments; longer ones use the incremental parser."""

_HTTP_MARKERS: Final = frozenset({b"POST", b"HOST:"})
"""Words that reveal an HTTP request and close the connection, as in Redis.

Otherwise a web page could make a browser send a request whose lines would run as commands.
"""


class ProtocolError(Exception):
    """The input is not valid RESP; reply with an error and close the connection."""


class UnexpectedHttpRequest(ProtocolError):
    """An HTTP request arrived on the Redis port."""

    def __init__(self) -> None:
        super().__init__("this port speaks the protocol of Redis, not HTTP")


class RequestTooLarge(Exception):
    """A request exceeded the size limits and was discarded; reply with an error and keep the connection."""


@dataclass(frozen=True, slots=True)
class StatusReply:
    """A RESP simple string reply, such as `OK`."""

    text: str


OK: Final = StatusReply("OK")


@dataclass(frozen=True, slots=True)
class ErrorReply:
    """A RESP error reply, whose text starts with an error code such as `ERR`."""

    text: str


@dataclass(frozen=True, slots=True)
class PushMessage:
    """A RESP3 push message: a subscription confirmation or a published message."""

    items: list[Reply]


@dataclass(frozen=True, slots=True)
class PushSequence:
    """Multiple push messages that respond to one SUBSCRIBE or UNSUBSCRIBE."""

    replies: list[PushMessage]


class NullArray:
    """The RESP null array, returned when BLPOP times out or a watched transaction aborts."""


NULL_ARRAY: Final = NullArray()

Reply = (
    int
    | bytes
    | StatusReply
    | ErrorReply
    | NullArray
    | list["Reply"]
    | dict["Reply", "Reply"]
    | None
)  # a dict is a map in RESP3, and an array of pairs in RESP2


Response = Reply | PushMessage | PushSequence


class RequestReader:
    """An incremental parser of Redis requests: call `feed` with received bytes, then `next` until it returns None."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._position = 0
        self._arguments: list[bytes] = []
        self._arguments_left = 0
        """The number of arguments of the current request that have not arrived yet."""
        self._length: int | None = None
        """The length of the argument being read, or None before its header."""
        self._size = 0
        self._is_too_large = False

    @property
    def is_between_requests(self) -> bool:
        """Whether the buffer is empty and no request is partly parsed."""
        return not self._arguments_left and self._position == len(self._buffer)

    @property
    def unread_bytes(self) -> int:
        """The number of buffered bytes that have not been parsed."""
        return len(self._buffer) - self._position

    def parse_if_exactly_one_request(self, data: bytes) -> list[bytes] | None:
        """Parse `data` if it is exactly one request and nothing is buffered; otherwise return None."""
        if (
            self._arguments_left
            or self._position != len(self._buffer)
            or len(data) > ONE_READ_BYTES_MAX
        ):
            return None
        parts = data.split(b"\r\n")
        arguments = parts[2::2]
        if not arguments or len(arguments) > ARGUMENTS_MAX or parts[0] != b"*%d" % len(arguments):
            return None
        if parts[1:-1:2] != [*map(_LENGTH_HEADERS.get, map(len, arguments))] or parts[-1]:
            return None
        return arguments

    def feed(self, data: bytes) -> None:
        """Append received bytes to the parse buffer."""
        del self._buffer[: self._position]
        self._position = 0
        self._buffer += data

    def next(self, bytes_max: int = REQUEST_BYTES_MAX) -> list[bytes] | None:
        """Return the next complete request, or None if more data is needed.

        Raises:
            RequestTooLarge: The request exceeded `bytes_max` or `ARGUMENTS_MAX` and was discarded. Parsing can continue.
            ProtocolError: The input is malformed.
        """
        while not self._arguments_left:
            line = self._read_line()
            if line is None:
                return None
            if line[:1] != b"*":
                words = line.split()
                if words and (words[0].upper() in _HTTP_MARKERS or words[-1].startswith(b"HTTP/")):
                    raise UnexpectedHttpRequest
                if words:
                    return words
                continue
            self._arguments_left = max(0, _parse_length(line, DISCARDED_ARGUMENTS_MAX, "multibulk"))
            self._is_too_large = self._arguments_left > ARGUMENTS_MAX
        while self._arguments_left:
            if not self._read_argument(bytes_max):
                return None
        arguments, self._arguments, self._size = self._arguments, [], 0
        if self._is_too_large:
            raise RequestTooLarge
        return arguments

    def _read_argument(self, bytes_max: int) -> bool:
        if self._length is None:
            line = self._read_line()
            if line is None:
                return False
            if line[:1] != b"$":
                raise ProtocolError(f"Protocol error: expected '$', got {chr(line[0])!a}")
            self._length = _parse_length(line, DISCARDED_BYTES_MAX, "bulk")
            if self._length < 0:
                raise ProtocolError("Protocol error: invalid bulk length")
            self._size += self._length
            if self._size > bytes_max:
                self._is_too_large = True
            if self._is_too_large:
                self._arguments.clear()
        begin = self._position
        end = begin + self._length
        if self._is_too_large and len(self._buffer) < end:
            self._length = end - len(self._buffer)
            self._position = len(self._buffer)
            return False
        if len(self._buffer) < end + 2:
            return False
        if self._buffer[end : end + 2] != b"\r\n":
            raise ProtocolError("Protocol error: an argument is longer than its length")
        if not self._is_too_large:
            self._arguments.append(bytes(self._buffer[begin:end]))
        self._position = end + 2
        self._length = None
        self._arguments_left -= 1
        return True

    def _read_line(self) -> bytes | None:
        end = self._buffer.find(b"\n", self._position, self._position + LINE_BYTES_MAX)
        if end < 0:
            if len(self._buffer) - self._position >= LINE_BYTES_MAX:
                raise ProtocolError("Protocol error: too big inline request")
            return None
        line = bytes(self._buffer[self._position : end]).removesuffix(b"\r")
        self._position = end + 1
        return line or b" "


def _parse_length(line: bytes, maximum: int, what: str) -> int:
    digits = line[1:]
    is_number = digits.removeprefix(b"-").isdigit() and len(digits) <= len(str(maximum)) + 1
    if not is_number or int(digits) > maximum:
        raise ProtocolError(f"Protocol error: invalid {what} length")
    return int(digits)


def encode_reply(reply: Response, version: int) -> bytes:
    """Encode a reply in RESP `version` 2 or 3."""
    if reply is OK:
        return b"+OK\r\n"
    if isinstance(reply, int):
        return b":%d\r\n" % reply
    out: list[bytes] = []
    _encode_into(reply, version, out)
    return b"".join(out)


def _encode_into(reply: Response, version: int, out: list[bytes]) -> None:
    if reply is None:
        out.append(b"$-1\r\n" if version == 2 else b"_\r\n")
    elif isinstance(reply, bytes):
        out.append(b"$%d\r\n%b\r\n" % (len(reply), reply))
    elif isinstance(reply, int):
        out.append(b":%d\r\n" % reply)
    elif isinstance(reply, StatusReply):
        out.append(b"+%b\r\n" % _encode_single_line(reply.text))
    elif isinstance(reply, ErrorReply):
        out.append(b"-%b\r\n" % _encode_single_line(reply.text))
    elif isinstance(reply, NullArray):
        out.append(b"*-1\r\n" if version == 2 else b"_\r\n")
    elif isinstance(reply, PushMessage):
        out.append(b"%b%d\r\n" % (b"*" if version == 2 else b">", len(reply.items)))
        for each in reply.items:
            _encode_into(each, version, out)
    elif isinstance(reply, PushSequence):
        for message in reply.replies:
            _encode_into(message, version, out)
    elif isinstance(reply, dict):
        out.append(b"*%d\r\n" % (2 * len(reply)) if version == 2 else b"%%%d\r\n" % len(reply))
        for key, value in reply.items():
            _encode_into(key, version, out)
            _encode_into(value, version, out)
    else:
        out.append(b"*%d\r\n" % len(reply))
        for each in reply:
            _encode_into(each, version, out)


def _encode_single_line(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape").replace(b"\r", b" ").replace(b"\n", b" ")
