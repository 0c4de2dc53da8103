"""The part of the state on which the rules for a single doubt depend, so that the SQL stores can apply the same rules."""

from __future__ import annotations

from collections.abc import Container
from typing import Protocol


class Moment(Protocol):
    """The format level and clock readings that a `once` rule needs. `State` and the SQL store's `DatabaseMoment` provide them."""

    @property
    def level(self) -> int:
        """The format level."""

    @property
    def cluster_time_ms(self) -> int:
        """The time by which ages and deadlines are measured."""

    @property
    def wall_ms(self) -> int | None:
        """The wall-clock time in Unix milliseconds."""

    @property
    def recoveries(self) -> Container[str]:
        """The keys whose doubt a running attempt has inherited."""
