"""The HTTP response to a successful acquire: its types, its conversion from the lock table's outcome, and its decoding."""

from __future__ import annotations

from types import NoneType
from typing import TYPE_CHECKING, Annotated, Any, Final, Union, get_args

import msgspec
from msgspec.structs import asdict, fields, replace

from holdfast import wire
from holdfast.protocol.idempotency import derive_attempt_key
from holdfast.protocol.views import (
    CheckpointView,
    PreviousHoldView,
    build_previous_hold_view,
    checkpoint_view,
)
from holdfast.wire import NO_ATTEMPT_DETAILS, AttemptDetails, document

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from holdfast.table import outcomes


class LockGrantView(msgspec.Struct, frozen=True):
    """The response to a successful acquire."""

    token: wire.Token
    fence: wire.Token | dict[str, wire.Token] | None
    """The number to send with every write to the protected resource. For an exclusive hold it is the token.

    For a shared hold it is the token that opened the key's current shared phase, or a map by key if there are several keys. Null
    for a semaphore (`limit`).
    """
    keys: Annotated[list[wire.Key], document(minItems=1)]
    mode: wire.Mode
    session: wire.SessionId
    remaining_ms: wire.Milliseconds
    previous: PreviousHoldView | dict[str, PreviousHoldView | None] | None
    """How the key's last hold ended, or a map by key if there are several keys.

    Null if the key had no hold with a token above `previous_horizon`.
    """
    previous_horizon: wire.Count
    """Holds with a token up to this one may have been forgotten."""
    checkpoint: CheckpointView | dict[str, CheckpointView | None] | None
    """The key's latest checkpoint or null, or a map by key if there are several keys."""
    limit: wire.Permits | msgspec.UnsetType = msgspec.UNSET
    """The number of permits, only if the request had a `limit`."""


def _replace_none_by_unset(annotation: Any) -> Any:
    members = [each for each in get_args(annotation | None) if each is not NoneType]
    return Union[*members, msgspec.UnsetType]


GrantView: Final[Any] = msgspec.defstruct(
    "GrantView",
    [
        (each.name, _replace_none_by_unset(each.type), msgspec.UNSET)
        for each in fields(AttemptDetails)
    ],
    bases=(LockGrantView,),
    module=__name__,
)
"""The whole response to a successful acquire: a `LockGrantView`, followed by the fields of `AttemptDetails` that are set."""


class SingleKeyGrantView(LockGrantView, frozen=True, kw_only=True):
    """The client's type for a single-key acquire response. It is separate because msgspec cannot decode a struct-or-dict union."""

    previous: PreviousHoldView | None = None
    checkpoint: CheckpointView | None = None


class MultiKeyGrantView(LockGrantView, frozen=True, kw_only=True):
    """The client's type for a multi-key acquire response, in which `previous` and `checkpoint` are maps by key."""

    previous: dict[str, PreviousHoldView | None] | None = None
    checkpoint: dict[str, CheckpointView | None] | None = None


def decode_grant(
    body: Mapping[str, Any],
) -> tuple[SingleKeyGrantView | MultiKeyGrantView, AttemptDetails]:
    """Decode the HTTP body of a successful acquire into two values: the lock's fields, and the fields that `once` uses."""
    kind: Any = SingleKeyGrantView if len(body["keys"]) == 1 else MultiKeyGrantView
    return msgspec.convert(body, kind), msgspec.convert(body, AttemptDetails)


def add_idempotency_key(granted: outcomes.Granted) -> AttemptDetails:
    """Return a copy of `granted.attempt` with `idempotency_key` set to the key that the client must send to its provider."""
    key = derive_attempt_key(granted.keys[0], granted.attempt.generation)
    return replace(granted.attempt, idempotency_key=key)


def grant_view(granted: outcomes.Granted, *, is_attempt: bool = False) -> LockGrantView:
    """Build the HTTP response to a successful acquire. With `is_attempt`, include the idempotency key for the provider."""
    keys = granted.keys
    fence = granted.fence
    # The table omits the checkpoints if no key has one.
    checkpoints = granted.checkpoints or (None,) * len(keys)
    view: LockGrantView = GrantView(
        granted.token,
        dict(zip(keys, fence, strict=True)) if isinstance(fence, tuple) else fence,
        list(keys),
        granted.mode,
        granted.session,
        granted.remaining_ms,
        _one_value_or_by_key(keys, [build_previous_hold_view(each) for each in granted.previous]),
        granted.previous_horizon,
        _one_value_or_by_key(keys, [checkpoint_view(each) for each in checkpoints]),
        msgspec.UNSET if granted.limit is None else granted.limit,
    )
    attempt = add_idempotency_key(granted) if is_attempt else granted.attempt
    if attempt != NO_ATTEMPT_DETAILS:
        present = {name: value for name, value in asdict(attempt).items() if value is not None}
        if attempt.doubt_age_ms is None:
            del present["doubt_later_attempts"]
        view = replace(view, **present)
    return view


def _one_value_or_by_key[T](keys: tuple[str, ...], values: Sequence[T]) -> T | dict[str, T]:
    return values[0] if len(keys) == 1 else dict(zip(keys, values, strict=True))


wire.prepare_structs(SingleKeyGrantView, MultiKeyGrantView)
