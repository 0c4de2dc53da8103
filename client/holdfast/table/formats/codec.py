"""Versioned msgpack encoding of log entries and operations.

Decoding never raises. An invalid operation becomes `Malformed`, which the machine refuses. An invalid entry becomes an empty
one, on all replicas alike. The structs in `operations.py` check types and integer ranges; `validation.py` checks the rest.
Encoding passes lone surrogates through, for the machine to refuse.

An entry is `[level, term, elapsed_ms, [[node, boot, sequence, operation], ...], wall_ms]`, and an operation is `[tag, field,
...]`. A version cannot read entries of a format level that it does not support. Append a new field with a default, and list it in
`FIELD_LEVELS`: it is then encoded only when it is set. A change of meaning needs a new tag and a new level.

The receiving node encodes an operation once, the leader validates and copies its bytes, and each replica decodes it once. A
valid entry is decoded in a single call; otherwise its operations are decoded one by one.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Annotated, Any, Final

import msgspec
from msgspec.structs import astuple

from holdfast.table.formats.layouts import OPERATION_LEVELS, derive_layout
from holdfast.table.formats.levels import HIGHEST_LEVEL, LEVEL_MAX, LOWEST_LEVEL
from holdfast.table.formats.packing import MalformedData, pack, unpack
from holdfast.table.operations import (
    DEFAULT_TERMS,
    REASON_CHARS_MAX,
    Acquire,
    Entry,
    Integer,
    Malformed,
    Operation,
    Origin,
    Terms,
)

EMPTY_ENTRY: Final = Entry(term=0, elapsed_ms=0, operations=())

EncodedOperation = msgspec.Raw
"""A msgpack-encoded operation."""


EncodedWithOrigin = tuple[str, int, int, EncodedOperation]
"""An encoded operation with its origin: node name, boot number, sequence number, bytes."""


class _LogEntrySchema[T](msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    level: Annotated[int, msgspec.Meta(ge=LOWEST_LEVEL, le=HIGHEST_LEVEL)]
    term: Integer
    elapsed_ms: Integer
    operations: list[tuple[str, Integer, Integer, T]]
    wall_ms: Integer = 0


_encode: Final = msgspec.msgpack.Encoder().encode
_decode_valid_entry: Final = msgspec.msgpack.Decoder(_LogEntrySchema[Operation]).decode
_decode_operation: Final[Callable[[EncodedOperation | bytes], Operation]] = msgspec.msgpack.Decoder(
    Operation
).decode


_make_origin: Final[Callable[[tuple[str, int, int]], Origin]] = partial(tuple.__new__, Origin)
"""An `Origin` constructor that avoids a Python-level call, since every node builds one per operation."""

_DECODE_ERRORS: Final = (ValueError, RecursionError)
"""The exceptions that msgspec raises for invalid input, including invalid UTF-8."""


# --- operations -------------------------------------------------------------------------------------------------------


def encode_operation(operation: Operation) -> EncodedOperation:
    """Encode an operation as msgpack, without the trailing defaults that earlier format levels cannot decode."""
    fields: Operation | tuple[Any, ...] = operation
    if type(operation) is Acquire and (values := astuple(operation))[-1] is DEFAULT_TERMS:
        fields = (_ACQUIRE_TAG, *values[:-1])
    elif type(operation) not in OPERATION_LEVELS:
        fields = _omit_later_defaults(operation)
    try:
        return EncodedOperation(_encode(fields))
    except UnicodeEncodeError:
        return EncodedOperation(pack(msgspec.to_builtins(fields)))


_ACQUIRE_TAG: Final = Acquire.__struct_config__.tag


def _omit_later_defaults(value: Any) -> Any:
    """Return a struct, or each struct of a tuple, as a list without the later groups of fields that it does not use."""
    if type(value) is tuple:
        return [_omit_later_defaults(each) for each in value]
    kind: type = type(value)
    if value is None or not (layout := derive_layout(kind)).is_array:
        return value  # a struct that is encoded as a map omits its defaults by itself
    fields = [*layout.select_fields(value)[0]]
    for index in layout.nested:
        if index < len(fields):
            fields[index] = _omit_later_defaults(fields[index])
    return fields if layout.tag is None else [layout.tag, *fields]


def replace_undecodable_operation(encoded: EncodedOperation) -> EncodedOperation:
    """Return an encoded operation that every replica can decode, replacing invalid bytes with `Malformed`."""
    try:
        _decode_operation(encoded)
    except _DECODE_ERRORS:
        return encode_operation(_decode_operation_or_malformed(encoded))
    return encoded


def _decode_operation_or_malformed(encoded: EncodedOperation | bytes) -> Operation:
    try:
        return _operation_from_primitives(unpack(bytes(encoded)))
    except MalformedData as error:
        return Malformed(str(error)[:REASON_CHARS_MAX])


def _operation_from_primitives(raw: Any) -> Operation:
    try:
        operation: Operation = msgspec.convert(raw, Operation)
    except _DECODE_ERRORS as error:
        return Malformed(str(error)[:REASON_CHARS_MAX])
    return operation


def encode_lock_options(terms: Terms) -> list[Any]:
    """Return the fields of `terms`, omitting trailing defaults that earlier format levels cannot decode."""
    fields: list[Any] = _omit_later_defaults(terms)
    return fields


def decode_lock_options(raw: object) -> Terms:
    """Convert decoded msgpack primitives to `Terms`, or raise `MalformedData`."""
    try:
        terms = DEFAULT_TERMS if raw is None else msgspec.convert(raw, Terms)
    except _DECODE_ERRORS as error:
        raise MalformedData(f"terms: {error}") from error
    return DEFAULT_TERMS if terms == DEFAULT_TERMS else terms


# --- entries ----------------------------------------------------------------------------------------------------------


def pack_entry_of_encoded_operations(
    level: int, term: int, elapsed_ms: int, addressed: list[EncodedWithOrigin], wall_ms: int
) -> bytes:
    """Encode a log entry from operations that are already encoded."""
    whole = (level, term, elapsed_ms, addressed, wall_ms)
    try:
        return _encode(whole)
    except UnicodeEncodeError:
        return pack(
            [*whole[:3], [[*origin, unpack(bytes(raw))] for *origin, raw in addressed], wall_ms]
        )


def decode_entry(data: bytes) -> Entry:
    """Decode a log entry, returning an empty entry for invalid bytes."""
    try:
        whole = _decode_valid_entry(data)
    except _DECODE_ERRORS:
        return _decode_operations_separately(data)
    operations = tuple(
        [
            (_make_origin((node, boot, sequence)), operation)
            for node, boot, sequence, operation in whole.operations
        ]
    )
    return Entry(whole.term, whole.elapsed_ms, operations, whole.wall_ms, whole.level)


def _decode_operations_separately(data: bytes) -> Entry:
    """Decode the operations of an entry separately, so that one malformed operation does not discard the rest.

    An invalid origin discards the whole entry: its outcome could not be delivered, and the sequence would have a gap.
    """
    try:
        pieces = msgspec.convert(unpack(data), _LogEntrySchema[Any])
    except _DECODE_ERRORS:
        return EMPTY_ENTRY
    operations = tuple(
        [
            (Origin(node, boot, sequence), _operation_from_primitives(raw))
            for node, boot, sequence, raw in pieces.operations
        ]
    )
    return Entry(pieces.term, pieces.elapsed_ms, operations, pieces.wall_ms, pieces.level)


def peek_format_level(data: bytes) -> int | None:
    """Return the format level of an encoded entry, even an unsupported one, or None if `data` is not an entry."""
    # Match a msgpack array of 4 to 15 elements followed by a small integer. Startup checks every entry, so skip decoding.
    is_entry = len(data) > 1 and 0x94 <= data[0] <= 0x9F and 1 <= data[1] <= LEVEL_MAX
    return data[1] if is_entry else None
