"""Converts a successful acquire response, from HTTP, the WebSocket stream or a store, to the client's `GrantResponse`.

Malformed input raises `KeyError`, `TypeError`, `ValueError` or `msgspec.ValidationError`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any

import msgspec

from holdfast.protocol.grants import SingleKeyGrantView, decode_grant, grant_view
from holdfast.results.closed import Checkpoint
from holdfast.results.locks import MS_PER_SECOND, Previous
from holdfast.wire import NO_ATTEMPT_DETAILS, AttemptDetails

if TYPE_CHECKING:
    from collections.abc import Iterator

    from holdfast.protocol.stream_entries import CheckpointItem, GrantEntry, PreviousItem
    from holdfast.protocol.views import CheckpointView, PreviousHoldView
    from holdfast.table import outcomes


class GrantResponse(msgspec.Struct, frozen=True, gc=False):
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
    attempt: AttemptDetails = NO_ATTEMPT_DETAILS


def build_grant_response(
    sent_at: float,
    grant: GrantEntry | outcomes.Granted,
    keys: tuple[str, ...],
    mode: str,
    limit: int | None,
) -> GrantResponse:
    """Convert `grant`, from the WebSocket stream or a store, to a `GrantResponse`. Its per-key lists are in the order of `keys`."""
    fence = grant.fence
    checkpoints: dict[str, Checkpoint | None]
    if len(keys) == 1 and type(fence) is int and not grant.checkpoints:  # nearly every grant
        (key,) = keys
        (hold,) = grant.previous
        fences = {key: fence}
        previous = {key: None if hold is None else convert_previous(hold)}
        checkpoints = {key: None}
    else:
        fences = _map_fences(keys, fence)
        previous = dict(zip(keys, map(convert_previous, grant.previous), strict=True))
        stored = grant.checkpoints or (None,) * len(keys)
        checkpoints = dict(zip(keys, map(convert_checkpoint, stored), strict=True))
    return GrantResponse(
        sent_at, grant.remaining_ms / MS_PER_SECOND, grant.token, fences, keys, mode,
        previous, grant.previous_horizon, checkpoints, limit, grant.attempt,
    )  # fmt: skip


def _map_fences(
    keys: tuple[str, ...], fence: int | tuple[int, ...] | dict[str, int] | None
) -> dict[str, int]:
    if isinstance(fence, int):
        return dict.fromkeys(keys, fence)
    if isinstance(fence, tuple):
        return dict(zip(keys, fence, strict=True))
    return {} if fence is None else {key: fence[key] for key in keys}


def convert_checkpoint(
    stored: CheckpointItem | CheckpointView | outcomes.StoredCheckpoint | None,
) -> Checkpoint | None:
    """Convert the checkpoint in a response to the public type, passing None through."""
    return None if stored is None else Checkpoint(stored.token, stored.value)


def convert_previous(
    hold: PreviousItem | PreviousHoldView | outcomes.Previous | None,
) -> Previous | None:
    """Convert a response's details of the previous lock holder to the public `Previous` type, passing None through."""
    if hold is None:
        return None
    return Previous(hold.token, hold.ended, hold.floor, hold.resolved, hold.failed)


@dataclass(eq=False)
class GrantBody(Mapping[str, Any]):
    """An adapter that makes an acquire response from the WebSocket stream or a store readable like an HTTP JSON body."""

    grant: GrantEntry | outcomes.Granted
    names: tuple[str, ...]
    mode: str
    limit: int | None
    session: str
    is_attempt: bool = False

    @cached_property
    def _http_body(self) -> dict[str, Any]:
        from holdfast.table.outcomes import Granted  # most clients never need it

        grant: Any = self.grant  # the items of an entry have the attributes of the table's records
        granted = Granted(
            grant.token, grant.fence, self.names, self.mode, self.session, grant.remaining_ms,
            grant.previous, grant.previous_horizon, grant.checkpoints, self.limit, grant.attempt,
        )  # fmt: skip
        return dict(msgspec.to_builtins(grant_view(granted, is_attempt=self.is_attempt)))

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
    view, attempt = decode_grant(body)
    keys = tuple(view.keys)
    if isinstance(view, SingleKeyGrantView):
        previous = {keys[0]: convert_previous(view.previous)}
        checkpoints = {keys[0]: convert_checkpoint(view.checkpoint)}
    else:
        previous = {key: convert_previous((view.previous or {}).get(key)) for key in keys}
        checkpoints = {key: convert_checkpoint((view.checkpoint or {}).get(key)) for key in keys}
    limit = None if view.limit is msgspec.UNSET else view.limit
    return GrantResponse(
        sent_at, view.remaining_ms / MS_PER_SECOND, view.token, _map_fences(keys, view.fence), keys,
        view.mode, previous, view.previous_horizon, checkpoints, limit, attempt,
    )  # fmt: skip
