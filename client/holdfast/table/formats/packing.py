"""The msgpack encoding of primitives that the whole lock table shares.

Everything that the table stores round-trips. Lone surrogates pass through unchanged, and validation rejects them later.
"""

from __future__ import annotations

import io
from typing import Any, Final

import msgpack
import msgspec

_encode: Final = msgspec.msgpack.Encoder().encode


class MalformedData(ValueError):
    """The data is not valid msgpack or does not have the expected structure."""


def pack(value: object) -> bytes:
    """Encode a value as msgpack.

    msgspec is five times as fast as the msgpack library and writes the same bytes, but rejects lone surrogates.
    """
    try:
        return _encode(value)
    except UnicodeEncodeError:
        packed: bytes = msgpack.packb(value, unicode_errors="surrogatepass")
        return packed


def unpack(data: bytes) -> Any:
    """Decode exactly one msgpack value, or raise `MalformedData`."""
    try:
        return msgpack.unpackb(
            data, unicode_errors="surrogatepass", ext_hook=_reject_extension_type
        )
    except (msgpack.UnpackException, ValueError, TypeError, OverflowError, RecursionError) as error:
        raise MalformedData(f"invalid msgpack data: {error}") from error


def open_unpacker(data: bytes) -> msgpack.Unpacker:
    """Return an incremental msgpack decoder for `data`. Invalid input raises the msgpack library's own exceptions."""
    return msgpack.Unpacker(
        io.BytesIO(data),  # `feed` would copy all of it
        max_buffer_size=max(len(data), 1),
        unicode_errors="surrogatepass",
        ext_hook=_reject_extension_type,
    )


def _reject_extension_type(code: int, _data: bytes) -> object:
    raise MalformedData(f"unsupported msgpack extension type {code}")
