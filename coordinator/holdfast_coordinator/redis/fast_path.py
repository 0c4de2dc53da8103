"""The fast path from raw bytes to lock operations, for `SET NX` with a TTL and for the standard release script.

It must produce the same operation as the general path does for a client that may acquire every key;
`tests/redis_port/test_fast_path.py` compares the two. Only the exact byte layout of these two requests matches, so any
further option takes the general path. So do a held key, a TTL out of range, a value that is not plain text, and data that
is not exactly one request.
"""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Final

from holdfast import wire
from holdfast.table.operations import Acquire, CloseSession
from holdfast.table.records import Hold
from holdfast_coordinator.redis.redisson import LATCH_PREFIX
from holdfast_coordinator.redis.signals import SIGNAL_PREFIX
from holdfast_coordinator.redis.view import BASE64_PREFIX, SESSION_PREFIX

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from holdfast.table.operations import Operation
    from holdfast.table.state import State
    from holdfast_coordinator.redis.view import Caller

_ACQUIRE_PREFIXES: Final = (b"*6\r\n$3\r\nSET\r\n", b"*6\r\n$3\r\nset\r\n")
_RELEASE_PREFIXES: Final = (b"*5\r\n$7\r\nEVALSHA\r\n$40\r\n", b"*5\r\n$7\r\nevalsha\r\n$40\r\n")
FAST_PATH_PREFIXES: Final = _ACQUIRE_PREFIXES + _RELEASE_PREFIXES
"""The byte prefixes of the requests that may qualify for the fast path."""

FAST_PATH_BYTES_MAX: Final = 512
"""Maximum size of a fast-path request: a key, a value and the options."""

KEY_CACHE_SIZE: Final = 4_096
"""Capacity of the cache of validated key names (about 0.5 MB); each name recurs at least for its release."""

_LENGTH_HEADERS: Final = {length: b"$%d" % length for length in range(wire.CONTEXT_BYTES_MAX + 1)}
"""Precomputed RESP length headers; a longer argument takes the general path."""

_NX_OPTION: Final = frozenset({b"NX", b"nx"})
_UNITS_MS: Final = {b"PX": 1, b"px": 1, b"EX": 1000, b"ex": 1000}
_TIME_DIGITS_MAX: Final = 15
_OPTIONS_BYTES_MAX: Final = 64


def translate_requests(
    requests: Iterable[tuple[Caller, bytes]],
    state: State,
    is_release: Callable[[bytes], bool],
    new_session: Callable[[], str],
) -> list[Operation | None]:
    """Translate each raw request into a lock operation, or into None if it needs the general path.

    The reply to a successful acquire is OK, and to a release 1. `is_release` recognizes the SHA-1 of a standard release
    script.
    """
    occupants, queues, limits = state.occupants, state.queues, state.limits
    found: list[Operation | None] = []
    for caller, data in requests:
        operation: Operation | None = None
        if data.startswith(_ACQUIRE_PREFIXES):
            # *6 $3 SET $4 name $4 text, then the options, which rarely vary
            parts = data.split(b"\r\n", 7)
            if len(parts) == 8:
                _, _, _, name_length, name, text_length, text, options = parts
                if (
                    _LENGTH_HEADERS.get(len(name)) == name_length
                    and _LENGTH_HEADERS.get(len(text)) == text_length
                    and len(options) <= _OPTIONS_BYTES_MAX
                    and (key := _decode_plain_key(name)) is not None
                    and key not in occupants
                    and key not in queues
                    and limits.ttl_ms_min <= _parse_ttl_ms(options) < limits.ttl_ms_max
                    and text.isascii()
                    and (context := text.decode()).isprintable()
                    and not context.startswith(BASE64_PREFIX)
                ):
                    session = SESSION_PREFIX + new_session()
                    operation = Acquire(
                        (key,), session, _parse_ttl_ms(options), owner=caller.owner, context=context
                    )
        elif data.startswith(_RELEASE_PREFIXES):
            # *5 $7 EVALSHA $40 digest $1 1 $4 name $4 text
            parts = data.split(b"\r\n")
            if len(parts) == 12:
                _, _, _, _, digest, one, count, name_length, name, text_length, text, rest = parts
                if (
                    _LENGTH_HEADERS.get(len(name)) == name_length
                    and _LENGTH_HEADERS.get(len(text)) == text_length
                    and count == b"1"
                    and one == b"$1"
                    and not rest
                    and is_release(digest)
                    and (key := _decode_plain_key(name)) is not None
                    and type(hold := occupants.get(key)) is Hold
                    and len(hold.keys) == 1
                    and hold.session.startswith(SESSION_PREFIX)
                    and (stored := hold.context) is not None
                    and not stored.startswith(BASE64_PREFIX)
                    and stored.encode() == text
                ):
                    operation = CloseSession(hold.session)
        found.append(operation)
    return found


@lru_cache(KEY_CACHE_SIZE)
def _decode_plain_key(name: bytes) -> str | None:
    """Decode a printable ASCII lock name; return None if the name needs full validation or is an auxiliary key."""
    if not name.isascii() or name.startswith((SIGNAL_PREFIX, LATCH_PREFIX)):
        return None
    key = name.decode()
    return key if key.isprintable() and key.strip() == key != "" else None


@lru_cache
def _parse_ttl_ms(options: bytes) -> int:
    """Parse the TTL in milliseconds from the raw options `PX ms NX` or `EX s NX` in either order; return 0 for others."""
    parts = options.split(b"\r\n")
    arguments = parts[1::2]
    if len(parts) != 7 or parts[::2] != [*(b"$%d" % len(each) for each in arguments), b""]:
        return 0
    first, second, third = arguments
    unit, time = (first, second) if third in _NX_OPTION else (second, third)
    has_nx = third in _NX_OPTION or first in _NX_OPTION
    if not has_nx or unit not in _UNITS_MS or not time.isdigit() or len(time) > _TIME_DIGITS_MAX:
        return 0
    return int(time) * _UNITS_MS[unit]
