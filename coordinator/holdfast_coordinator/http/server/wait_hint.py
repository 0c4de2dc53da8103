"""Reading of `wait_ms` from an acquire that an overloaded node rejects without validating it."""

from __future__ import annotations

from typing import Final

import msgspec


class _AcquireWaitTime(msgspec.Struct):
    wait_ms: int | None = None


_decode_json: Final = msgspec.json.Decoder(_AcquireWaitTime).decode
_decode_msgpack: Final = msgspec.msgpack.Decoder(_AcquireWaitTime).decode


def cap_retry_delay(after_ms: int, data: bytes, *, is_msgpack: bool) -> int:
    """Return the retry delay, shortened to the `wait_ms` of the request body if that is a positive integer.

    Any other body leaves the delay unchanged; its error is reported once the node has capacity.
    """
    try:
        wait_ms = (_decode_msgpack if is_msgpack else _decode_json)(data).wait_ms
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return after_ms
    return wait_ms if wait_ms is not None and 0 < wait_ms < after_ms else after_ms
