"""The user's fake provider and books, as the fault scenarios of one `check_handler` call see them."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence


@dataclass
class Shop:
    """The callbacks that the user has passed to `check_handler`, and the observations that all scenarios share."""

    reset: Callable[[], object]
    charges: Callable[[], Any]
    bookings: Callable[[], Any]
    later: Sequence[Callable[[], object]]
    roll_back: Callable[[], object]
    pays: bool
    returns_declines: bool | None = None
    """Whether a `once` handler returns a decline instead of raising it. This is inferred from its first result."""
    is_deciding: bool | None = None
    """Whether the payment is still processing after a first call without faults."""
    stays_processing: bool | None = None
    """Whether the payment is still processing at the end of the story without faults."""
    endings: set[object] = field(default_factory=set)
    """The settled states from which a story has been played to its end. Others that reach one stop there."""
    has_watched_lookup: bool = False
    has_unwatched_lookup: bool = False
    answer_kinds: set[type] = field(default_factory=set)
    """The types of all that the lookup has returned."""

    def read(self, name: str) -> list[object]:
        """Call the user's `charges` or `bookings` callback, as selected by `name`, and return the result as a list."""
        if not isinstance(entries := getattr(self, name)(), list | tuple):
            raise TypeError(
                f"{name} returned {entries!r}; return a list with one entry, such as the amount, for each payment"
            )
        return list(entries)
