"""Parsing of the HTTP response to a successful acquire.

`connection/pending_call.py` parses the stream's form. Malformed input raises `KeyError`, `TypeError` or `ValueError`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from holdfast.results.closed import Checkpoint, parse_checkpoints_by_key, parse_fences
from holdfast.results.locks import MS_PER_SECOND, Previous, parse_previous_by_key

if TYPE_CHECKING:
    from collections.abc import Mapping


class GrantResponse(NamedTuple):
    """The parsed response to a successful acquire, from which a `Grant` is built.

    The lease is valid for `remaining` seconds from `sent_at`, the time at which the request was sent.
    """

    sent_at: float
    remaining: float
    token: int
    fences: Mapping[str, int]
    keys: tuple[str, ...]
    mode: str
    previous_by_key: Mapping[str, Previous | None]
    previous_horizon: int
    checkpoint_by_key: Mapping[str, Checkpoint | None]
    limit: int | None
    recovering: int | None = None


def parse_grant_body(sent_at: float, body: Mapping[str, Any]) -> GrantResponse:
    """Parse the body of a successful acquire whose request was sent at `sent_at`."""
    keys = tuple([str(each) for each in body["keys"]])
    return GrantResponse(
        sent_at,
        int(body["remaining_ms"]) / MS_PER_SECOND,
        int(body["token"]),
        parse_fences(keys, body["fence"]),
        keys,
        str(body.get("mode", "exclusive")),
        parse_previous_by_key(keys, body.get("previous")),
        int(body.get("previous_horizon") or 0),
        parse_checkpoints_by_key(keys, body.get("checkpoint")),
        body.get("limit"),
        body.get("recovering"),
    )
