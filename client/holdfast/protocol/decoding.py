"""Conversion of a received response body to its declared type. Unknown fields from newer nodes are ignored."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Any

import msgspec

from holdfast.protocol.views import ProblemBody, RenewedView
from holdfast.wire import UNSTATED_FORMAT_LEVEL, prepare_structs


class MalformedResponseError(ValueError, TypeError, KeyError):
    """A response lacks a field or has a value of the wrong type. Callers may catch any of the three base classes."""

    def __str__(self) -> str:
        return str(self.args[0])  # `KeyError` would add quotes


class ReceivedProblem(ProblemBody, frozen=True):
    """An error response as a client reads it. Stores and proxies omit fields that a node always sends.

    A store sets `lasting` if a retry will not help, as when its disk is full, and `paused` while it grants nothing after a loss.
    """

    type: str = ""
    title: str = ""
    status: int = 0
    detail: str = ""
    code: str = ""
    lasting: bool = False
    paused: bool = False


class ReceivedLease(RenewedView, frozen=True):
    """The response to opening or renewing a session. Only a renewal lists the tokens of force-released locks in `forced`.

    `lost` has those of the locks that a SQL or Redis store has lost, and that could not be put back. `returns` counts how often
    such a store has had to put the session back.
    """

    forced: list[int] = msgspec.field(default_factory=list)
    format_level: int = UNSTATED_FORMAT_LEVEL
    lost: list[int] = msgspec.field(default_factory=list)
    returns: int = 0


class RawItems(msgspec.Struct, frozen=True):
    """Response fields that are left undecoded, so that `raw` attributes and `--json` output include data added by newer nodes."""

    locks: list[dict[str, Any]] = []
    closed: Any = None
    records: list[dict[str, Any]] = []
    last_end: dict[str, Any] | None = None
    changes: list[dict[str, Any]] = []
    request: dict[str, Any] = {}


def decode_response[T](body: object, declared: type[T]) -> T:
    """Convert a response body to the `declared` type, or raise `MalformedResponseError`."""
    try:
        return msgspec.convert(body, declared, strict=False)
    except msgspec.ValidationError as error:
        raise MalformedResponseError(
            f"the response is not a valid {declared.__name__}: {error}"
        ) from error


def decode_problem(body: Mapping[str, Any]) -> ReceivedProblem:
    """Convert the body of an error response, and skip its invalid fields, because a proxy may have sent any JSON object."""
    with contextlib.suppress(ValueError):
        return decode_response(body, ReceivedProblem)
    valid = {name: str(body[name]) for name in ("code", "title", "detail") if body.get(name)}
    for name in body.keys() & ReceivedProblem.__struct_fields__:
        with contextlib.suppress(ValueError):
            decode_response({name: body[name]}, ReceivedProblem)
            valid[name] = body[name]
    return decode_response(valid, ReceivedProblem)


prepare_structs(*globals().values())
