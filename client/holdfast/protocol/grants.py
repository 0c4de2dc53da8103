"""The response to a successful acquire, and its conversion from the lock table's outcome."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

import msgspec

from holdfast.protocol.idempotency import derive_attempt_key
from holdfast.protocol.views import (
    CheckpointView,
    PreviousHoldView,
    build_previous_hold_view,
    checkpoint_view,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast.table import outcomes

T = TypeVar("T")


class GrantView(msgspec.Struct, frozen=True):
    """The response to a successful acquire. For several keys, `previous` and `checkpoint` are mappings by key."""

    token: int
    fence: int | dict[str, int] | None
    keys: list[str]
    mode: str
    session: str
    remaining_ms: int
    previous: PreviousHoldView | dict[str, PreviousHoldView | None] | None
    previous_horizon: int
    checkpoint: CheckpointView | dict[str, CheckpointView | None] | None
    limit: int | msgspec.UnsetType = msgspec.UNSET
    recovering: int | msgspec.UnsetType = msgspec.UNSET
    generation: int | msgspec.UnsetType = msgspec.UNSET
    doubt_age_ms: int | msgspec.UnsetType = msgspec.UNSET
    doubt_later_attempts: int | msgspec.UnsetType = msgspec.UNSET
    doubt_check_after_ms: int | msgspec.UnsetType = msgspec.UNSET
    verification: int | msgspec.UnsetType = msgspec.UNSET
    idempotency_key: str | msgspec.UnsetType = msgspec.UNSET
    doubt_first_age_ms: int | msgspec.UnsetType = msgspec.UNSET
    doubt_note: str | msgspec.UnsetType = msgspec.UNSET


def grant_view(granted: outcomes.Granted, *, is_attempt: bool = False) -> GrantView:
    """Convert a grant to the response of an acquire. The grant of an attempt gets the provider's idempotency key."""
    keys = granted.keys
    fence = granted.fence
    # The table omits the checkpoints if no key has one.
    checkpoints = granted.checkpoints or (None,) * len(keys)
    view = GrantView(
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
    if not (is_attempt or granted.recovering or granted.generation or granted.verification):
        return view
    has_details = granted.doubt_age_ms is not None
    provider_key = derive_attempt_key(keys[0], granted.generation) if is_attempt else None
    return msgspec.structs.replace(
        view,
        recovering=_omit_none(granted.recovering),
        generation=_omit_none(granted.generation),
        doubt_age_ms=_omit_none(granted.doubt_age_ms),
        doubt_later_attempts=granted.doubt_later_attempts if has_details else msgspec.UNSET,
        doubt_check_after_ms=_omit_none(granted.doubt_check_after_ms),
        verification=_omit_none(granted.verification),
        idempotency_key=_omit_none(provider_key),
        doubt_first_age_ms=_omit_none(granted.doubt_first_age_ms),
        doubt_note=_omit_none(granted.doubt_note),
    )


def _one_value_or_by_key(keys: tuple[str, ...], values: Sequence[T]) -> T | dict[str, T]:
    return values[0] if len(keys) == 1 else dict(zip(keys, values, strict=True))


def _omit_none(value: T | None) -> T | msgspec.UnsetType:
    return msgspec.UNSET if value is None else value
