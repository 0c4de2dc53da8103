"""Parsing of Redis requests and encoding of replies, in RESP2 and RESP3.

Sizes are checked before data is buffered. An oversized request is read and discarded, so the connection stays usable.
Malformed input raises `ProtocolError`, after which the stream cannot be parsed further.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

ARGUMENTS_MAX: Final = 256
"""Maximum arguments per request: 64 keys with their values, with room to spare."""

REQUEST_BYTES_MAX: Final = 64 * 1024
"""Maximum total size of a request's arguments, enough for a script and many keys."""

ONE_READ_BYTES_MAX: Final = 16 * 1024
"""Maximum size of a request that is parsed in one pass, without buffering."""

LINE_BYTES_MAX: Final = 1_024
"""Maximum size of a length header or an inline command."""

DISCARDED_BYTES_MAX: Final = 512 * 1024 * 1024
"""Maximum size of an oversized argument that is skipped without closing the connection; Redis's own limit."""

DISCARDED_ARGUMENTS_MAX: Final = 1024 * 1024
"""Maximum argument count of an oversized request that is skipped without closing the connection."""

_LENGTHS: Final = {length: b"$%d" % length for length in range(256)}
"""Precomputed RESP length headers for short arguments; longer ones use the incremental parser."""

_HTTP: Final = frozenset({b"POST", b"HOST:"})
"""Words that reveal an HTTP request and close the connection, as in Redis.

Otherwise a web page could make a browser send a request whose lines would run as commands.
"""


class ProtocolError(Exception):
    """The input is not valid RESP; reply with an error and close the connection."""


class SpeaksHttp(ProtocolError):
    """An HTTP request arrived on the Redis port."""

    def __init__(self) -> None:
        super().__init__("this port speaks the protocol of Redis, not HTTP")


class TooLarge(Exception):
    """A request exceeded the size limits and was discarded; reply with an error and keep the connection."""


@dataclass(frozen=True, slots=True)
class Status:
    """A RESP simple string reply, such as `OK`."""

    text: str


OK: Final = Status("OK")


@dataclass(frozen=True, slots=True)
class Failure:
    """A RESP error reply, whose text starts with an error code such as `ERR`."""

    text: str


@dataclass(frozen=True, slots=True)
class Push:
    """A RESP3 push message: a subscription confirmation or a published message."""

    items: list[Reply]


@dataclass(frozen=True, slots=True)
class Several:
    """Multiple push messages that respond to one SUBSCRIBE or UNSUBSCRIBE."""

    replies: list[Push]


class NoArray:
    """The RESP null array, returned when BLPOP times out or a watched transaction aborts."""


NO_ARRAY: Final = NoArray()

Reply = (
    int | bytes | Status | Failure | NoArray | list["Reply"] | dict["Reply", "Reply"] | None
)  # a dict is a map in RESP3, and an array of pairs in RESP2


Answer = Reply | Push | Several


class RequestReader:
    """An incremental parser of Redis requests: call `feed` with received bytes, then `next` until it returns None."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._position = 0
        self._arguments: list[bytes] = []
        self._missing = 0
        """The number of arguments of the current request that have not arrived yet."""
        self._length: int | None = None
        """The length of the argument being read, or None before its header."""
        self._size = 0
        self._is_too_large = False

    @property
    def is_between_requests(self) -> bool:
        """Whether the buffer is empty and no request is partly parsed."""
        return not self._missing and self._position == len(self._buffer)

    @property
    def unread_bytes(self) -> int:
        """The number of buffered bytes that have not been parsed."""
        return len(self._buffer) - self._position

    def only(self, data: bytes) -> list[bytes] | None:
        """Parse `data` if it is exactly one request and nothing is buffered; otherwise return None."""
        if self._missing or self._position != len(self._buffer) or len(data) > ONE_READ_BYTES_MAX:
            return None
        parts = data.split(b"\r\n")
        arguments = parts[2::2]
        if not arguments or len(arguments) > ARGUMENTS_MAX or parts[0] != b"*%d" % len(arguments):
            return None
        if parts[1:-1:2] != [*map(_LENGTHS.get, map(len, arguments))] or parts[-1]:
            return None
        return arguments

    def feed(self, data: bytes) -> None:
        """Append received bytes to the parse buffer."""
        del self._buffer[: self._position]
        self._position = 0
        self._buffer += data

    def next(self) -> list[bytes] | None:
        """Return the next complete request, or None if more data is needed.

        Raises:
            RequestTooLarge: The request was discarded. Parsing can continue.
            ProtocolError: The input is malformed.
        """
        while not self._missing:
            line = self._line()
            if line is None:
                return None
            if line[:1] != b"*":
                words = line.split()
                if words and (words[0].upper() in _HTTP or words[-1].startswith(b"HTTP/")):
                    raise SpeaksHttp
                if words:
                    return words
                continue
            self._missing = max(0, _number(line, DISCARDED_ARGUMENTS_MAX, "multibulk"))
            self._is_too_large = self._missing > ARGUMENTS_MAX
        while self._missing:
            if not self._take_argument():
                return None
        arguments, self._arguments, self._size = self._arguments, [], 0
        if self._is_too_large:
            raise TooLarge
        return arguments

    def _take_argument(self) -> bool:
        if self._length is None:
            line = self._line()
            if line is None:
                return False
            if line[:1] != b"$":
                raise ProtocolError(f"Protocol error: expected '$', got {chr(line[0])!a}")
            self._length = _number(line, DISCARDED_BYTES_MAX, "bulk")
            if self._length < 0:
                raise ProtocolError("Protocol error: invalid bulk length")
            self._size += self._length
            if self._size > REQUEST_BYTES_MAX:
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
        self._missing -= 1
        return True

    def _line(self) -> bytes | None:
        end = self._buffer.find(b"\n", self._position, self._position + LINE_BYTES_MAX)
        if end < 0:
            if len(self._buffer) - self._position >= LINE_BYTES_MAX:
                raise ProtocolError("Protocol error: too big inline request")
            return None
        line = bytes(self._buffer[self._position : end]).removesuffix(b"\r")
        self._position = end + 1
        return line or b" "


def _number(line: bytes, maximum: int, what: str) -> int:
    digits = line[1:]
    is_number = digits.removeprefix(b"-").isdigit() and len(digits) <= len(str(maximum)) + 1
    if not is_number or int(digits) > maximum:
        raise ProtocolError(f"Protocol error: invalid {what} length")
    return int(digits)


def encode(reply: Answer, version: int) -> bytes:
    """Encode a reply in RESP `version` 2 or 3."""
    if reply is OK:
        return b"+OK\r\n"
    if isinstance(reply, int):
        return b":%d\r\n" % reply
    out: list[bytes] = []
    _write(reply, version, out)
    return b"".join(out)


def _write(reply: Answer, version: int, out: list[bytes]) -> None:
    if reply is None:
        out.append(b"$-1\r\n" if version == 2 else b"_\r\n")
    elif isinstance(reply, bytes):
        out.append(b"$%d\r\n%b\r\n" % (len(reply), reply))
    elif isinstance(reply, int):
        out.append(b":%d\r\n" % reply)
    elif isinstance(reply, Status):
        out.append(b"+%b\r\n" % _one_line(reply.text))
    elif isinstance(reply, Failure):
        out.append(b"-%b\r\n" % _one_line(reply.text))
    elif isinstance(reply, NoArray):
        out.append(b"*-1\r\n" if version == 2 else b"_\r\n")
    elif isinstance(reply, Push):
        out.append(b"%b%d\r\n" % (b"*" if version == 2 else b">", len(reply.items)))
        for each in reply.items:
            _write(each, version, out)
    elif isinstance(reply, Several):
        for message in reply.replies:
            _write(message, version, out)
    elif isinstance(reply, dict):
        out.append(b"*%d\r\n" % (2 * len(reply)) if version == 2 else b"%%%d\r\n" % len(reply))
        for key, value in reply.items():
            _write(key, version, out)
            _write(value, version, out)
    else:
        out.append(b"*%d\r\n" % len(reply))
        for each in reply:
            _write(each, version, out)


def _one_line(text: str) -> bytes:
    return " ".join(text.splitlines()).encode("utf-8", "replace")
