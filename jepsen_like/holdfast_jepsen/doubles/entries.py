"""Encoding and decoding of whole log entries and single operations, which a node never does in one step."""

from __future__ import annotations

from holdfast.table.formats import codec
from holdfast.table.formats.codec import encode_operation, pack_entry_of_encoded_operations
from holdfast.table.operations import Entry, Operation


def encode_entry(entry: Entry) -> bytes:
    """Encode a log entry and its operations as msgpack."""
    addressed = [
        (node, boot, sequence, encode_operation(operation))
        for (node, boot, sequence), operation in entry.operations
    ]
    return pack_entry_of_encoded_operations(
        entry.level, entry.term, entry.elapsed_ms, addressed, entry.wall_ms
    )


def decode_operation(encoded: codec.EncodedOperation | bytes) -> Operation:
    """Decode one lock table operation as a node does within a log entry. Invalid bytes give `Malformed`."""
    try:
        return codec._decode_operation(encoded)
    except codec._DECODE_ERRORS:
        return codec._decode_operation_or_malformed(encoded)
