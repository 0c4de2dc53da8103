"""The client's form of a successful acquire, built from a typed grant or parsed from an HTTP body.

Malformed input raises `KeyError`, `TypeError` or `ValueError`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from holdfast.results.closed import Checkpoint, parse_checkpoints_by_key, parse_fences
from holdfast.results.locks import MS_PER_SECOND, Previous, parse_previous_by_key

if TYPE_CHECKING:
    from collections.abc import Iterator

    from holdfast.protocol.stream_entries import GrantEntry, PreviousItem
    from holdfast.table import outcomes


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
    generation: int | None = None
    doubt_age_ms: int | None = None
    doubt_later_attempts: int = 0
    doubt_check_after_ms: int | None = None
    verification: int | None = None
    doubt_first_age_ms: int | None = None
    doubt_note: str | None = None


_new_tuple: Final = tuple.__new__  # skips the Python-level constructor


def build_grant_response(
    sent_at: float,
    grant: GrantEntry | outcomes.Granted,
    keys: tuple[str, ...],
    mode: str,
    limit: int | None,
) -> GrantResponse:
    """Convert a grant from the stream or a store. It lists previous holds and checkpoints in the order of `keys`."""
    fence = grant.fence
    checkpoints: dict[str, Checkpoint | None]
    if len(keys) == 1 and type(fence) is int and not grant.checkpoints:  # nearly every grant
        (key,) = keys
        (hold,) = grant.previous
        fences = {key: fence}
        previous = {key: None if hold is None else _convert_previous(hold)}
        checkpoints = {key: None}
    else:
        fences = (
            dict(zip(keys, fence, strict=True))
            if type(fence) is tuple
            else parse_fences(keys, fence)
        )
        previous = dict(zip(keys, map(_convert_previous, grant.previous), strict=True))
        checkpoints = {
            key: None if each is None else Checkpoint(each.token, each.value)
            for key, each in zip(keys, grant.checkpoints or (None,) * len(keys), strict=True)
        }
    parts = (
        sent_at, grant.remaining_ms / MS_PER_SECOND, grant.token, fences, keys, mode,
        previous, grant.previous_horizon, checkpoints, limit, grant.recovering, grant.generation,
        grant.doubt_age_ms, grant.doubt_later_attempts, grant.doubt_check_after_ms,
        grant.verification, grant.doubt_first_age_ms, grant.doubt_note,
    )  # fmt: skip
    return _new_tuple(GrantResponse, parts)


def _convert_previous(hold: PreviousItem | outcomes.Previous | None) -> Previous | None:
    if hold is None:
        return None
    return Previous(hold.token, hold.ended, hold.floor, hold.resolved, hold.failed)


@dataclass(eq=False)
class GrantBody(Mapping[str, Any]):
    """The body of a grant from the stream or a store. The client uses its attributes; as a mapping it is the HTTP body."""

    grant: GrantEntry | outcomes.Granted
    names: tuple[str, ...]
    mode: str
    limit: int | None
    session: str
    is_attempt: bool = False

    @cached_property
    def _http_body(self) -> dict[str, Any]:
        from holdfast.protocol.grants import grant_view  # both load the lock table
        from holdfast.table import Granted

        # An entry and its items have the attributes of the table's outcome, except for those of the request.
        request = {
            "keys": self.names,
            "mode": self.mode,
            "limit": self.limit,
            "session": self.session,
        }
        fields = msgspec.structs.asdict(self.grant) | request
        fields.pop("call", None)
        fields.pop("idempotency_key", None)
        return dict(msgspec.to_builtins(grant_view(Granted(**fields), is_attempt=self.is_attempt)))

    def __getitem__(self, name: str) -> Any:
        return self._http_body[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._http_body)

    def __len__(self) -> int:
        return len(self._http_body)


def parse_grant_body(sent_at: float, body: Mapping[str, Any]) -> GrantResponse:
    """Parse the body of a successful acquire whose request was sent at `sent_at`."""
    if type(body) is GrantBody:
        return build_grant_response(sent_at, body.grant, body.names, body.mode, body.limit)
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
        body.get("generation"),
        body.get("doubt_age_ms"),
        body.get("doubt_later_attempts") or 0,
        body.get("doubt_check_after_ms"),
        body.get("verification"),
        body.get("doubt_first_age_ms"),
        body.get("doubt_note"),
    )
