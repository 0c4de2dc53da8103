"""Tests of `next_fence`, which keeps fencing tokens increasing after a store has lost data."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from holdfast import wire
from holdfast.stores.fence_recovery import FOLLOWS_CLOCK_FROM, fence_from_clock, next_fence

YEAR_2026_MS = 1_767_225_600_000
YEAR_2286_MS = 9_972_000_000_000
GRANTS_PER_SECOND = 10_000
"""More than one Redis or SQLite server can grant."""


@given(
    begun_ms=st.integers(YEAR_2026_MS, YEAR_2286_MS - 1),
    lasted_ms=st.integers(1, 10**11),
    remembered=st.floats(0, 1),
)
def test_next_token_exceeds_all_earlier_tokens_after_the_store_loses_data(
    begun_ms: int, lasted_ms: int, remembered: float
) -> None:
    first = fence_from_clock(begun_ms)
    granted = lasted_ms * GRANTS_PER_SECOND // 1000
    highest = first + granted - 1
    for known in (0, first + int(granted * remembered)):
        assert next_fence(known, begun_ms + lasted_ms) > highest


@given(last=st.integers(1, FOLLOWS_CLOCK_FROM - 1))
def test_token_counter_of_an_older_version_increments_by_one_and_ignores_the_clock(
    last: int,
) -> None:
    """A store with an older version's small fencing tokens must keep counting by one, not derive tokens from the clock.

    Applications may keep tokens in database columns that are too small for a token derived from the clock.
    """
    assert next_fence(last, YEAR_2026_MS) == last + 1


@given(
    last=st.integers(0, wire.INTEGER_MAX - 1),
    floor=st.integers(0, wire.INTEGER_MAX - 1),
    wall_ms=st.integers(0, YEAR_2286_MS),
)
def test_next_token_exceeds_the_last_token_and_the_configured_minimum_at_any_clock_time(
    last: int, floor: int, wall_ms: int
) -> None:
    assert next_fence(last, wall_ms, floor) > max(last, floor)


def test_clock_based_fence_fits_json_integer_precision() -> None:
    """Fencing tokens that are derived from the clock must stay small enough to pass through JSON without rounding.

    That means below 2^53 for most JSON readers, and within 14 digits for the JSON library of older Redis servers.
    """
    assert fence_from_clock(YEAR_2286_MS) < min(10**14, wire.INTEGER_MAX)
