"""The `Moment` protocol, which lets the `once` rules read the time and format level from a lock table or a SQL store."""

from __future__ import annotations

from collections.abc import Container
from typing import Protocol


class Moment(Protocol):
    """The format level and clock readings that a `once` rule needs. `State` and the SQL store's `DatabaseMoment` provide them."""

    @property
    def level(self) -> int:
        """The version of the stored format and its rules that is in force."""

    @property
    def cluster_time_ms(self) -> int:
        """The store's current time in milliseconds, used for ages and deadlines."""

    @property
    def wall_ms(self) -> int | None:
        """The wall-clock time in Unix milliseconds."""

    @property
    def recoveries(self) -> Container[str]:
        """The in-doubt keys that a running attempt is recovering."""
