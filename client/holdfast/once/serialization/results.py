"""Conversion of the results of `once` to JSON text and back.

Invariant: `decode(encode(value))` equals `value` and has the same types throughout; otherwise `encode` raises. The text is plain
JSON wherever the return annotation restores the value from it, so that operators and other languages can read and write it. Other
values are stored in the tagged form.
"""

from __future__ import annotations

import typing
from types import UnionType
from typing import Any, Final

import msgspec

from holdfast import wire
from holdfast.once.serialization.annotations import collect_result_classes
from holdfast.once.serialization.tagged import LITERALS, from_tagged, to_tagged

_TAG: Final = "$holdfast"
_TAGGED_PREFIX: Final = f'{{"{_TAG}":'

CONVERSION_ERRORS: Final = (
    TypeError,
    ValueError,
    LookupError,
    ArithmeticError,
    AttributeError,
    AssertionError,
    RecursionError,
    msgspec.MsgspecError,
)
"""The exceptions raised when a result cannot be encoded or decoded."""


class ResultCodec:
    """The JSON encoder and decoder for the return values of one `once` function."""

    def __init__(self, annotation: Any, scope: dict[str, Any]) -> None:
        """Create a codec for a return annotation, raising `TypeError` or `NameError` if its values cannot be restored."""
        self._classes = collect_result_classes(annotation, scope)
        is_union = typing.get_origin(annotation) in (typing.Union, UnionType)
        options = typing.get_args(annotation) if is_union else (annotation,)
        self._decoders = [decoder for each in options if (decoder := _plain_json_decoder_for(each))]
        self._accepts_text = any(each in (str, Any, object) for each in options)

    def encode(self, value: object) -> str:
        """Encode a return value as JSON text that decodes to an equal value."""
        text = self.encode_json_if_lossless(value)
        if text is None:
            text = _encode({_TAG: to_tagged(value, self._classes)}).decode()
            if not self._equal_in_type_and_value(self.decode(text), value):
                raise ValueError("the result changes when it is stored and read back")
        if (size := len(text.encode())) > wire.RESULT_BYTES_MAX:
            raise ValueError(
                f"the result takes {size} bytes, and the limit is {wire.RESULT_BYTES_MAX}"
            )
        return text

    def decode(self, text: str) -> Any:
        """Decode a stored result. If the function returns text, input that is not JSON is returned unchanged."""
        if text.startswith(_TAGGED_PREFIX):
            return from_tagged(msgspec.json.decode(text)[_TAG], self._classes)
        reasons, values = [], []
        for decoder in self._decoders:
            try:
                values.append(decoder.decode(text))
            except msgspec.DecodeError as error:
                reasons.append(str(error))
        if len(values) > 1:  # of a union, keep the members that drop no field
            values = [each for each in values if _encode(each).decode() == text] or values
            if len(values) > 1:
                raise ValueError("the result fits several members of the union")
        if values:
            return values[0]
        if self._accepts_text:
            return text
        raise ValueError("; ".join(reasons) or "the return type cannot be read from plain JSON")

    def encode_json_if_lossless(self, value: object) -> str | None:
        """Return `value` as plain JSON, or None if that would not restore it."""
        try:
            text = _encode(value).decode()
            return text if self._equal_in_type_and_value(self.decode(text), value) else None
        except CONVERSION_ERRORS:
            return None

    def _equal_in_type_and_value(self, copy: Any, value: Any) -> bool:
        kind = type(value)
        if kind is not type(copy):
            return False
        if kind in LITERALS:
            return bool(copy == value)
        if kind is dict:
            types = [*map(type, value), *map(type, value.values())]
            if LITERALS.issuperset(types):
                return repr(copy) == repr(value)
        try:
            expected = _encode(to_tagged(value, self._classes))
        except TypeError:  # a pydantic model may have field types that only it can encode
            return hasattr(kind, "model_dump") and vars(copy) == vars(value)
        return _encode(to_tagged(copy, self._classes)) == expected


def _plain_json_decoder_for(annotation: Any) -> msgspec.json.Decoder[Any] | None:
    """Return a decoder of plain JSON, or None for a type that needs the tagged form."""
    try:
        return msgspec.json.Decoder(
            Any if annotation is object else annotation, dec_hook=_load_model
        )
    except (TypeError, NameError):
        return None


def _load_model(kind: Any, data: Any) -> Any:
    return kind.model_validate(data) if hasattr(kind, "model_validate") else data


def _dump_model(value: Any) -> Any:
    return value.model_dump(mode="json", by_alias=True)


_encode: Final = msgspec.json.Encoder(enc_hook=_dump_model).encode
