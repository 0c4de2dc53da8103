"""`WarningSummary`, which keeps a fault that hits a whole batch from filling the log."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast.runtime.logs import log

if TYPE_CHECKING:
    from collections.abc import Callable


REPEATS_SHOWN: Final = 3
PERIOD_SECONDS: Final = 60.0
"""The time after which a warning is shown and counted anew."""


class WarningSummary:
    """Logs the first few warnings of each kind in a period, and then the 10th, the 100th and so on, with their count.

    It takes no mutex, so any thread or signal handler may use it. A race only makes a count too low.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._counts: dict[str, tuple[float, int]] = {}

    def warn(self, template: str, *arguments: object) -> None:
        """Log or count a warning. The constant `template` is its kind."""
        now = self._now()
        since, count = self._counts.get(template, (now, 0))
        if now >= since + PERIOD_SECONDS:
            since, count = now, 0
        count += 1
        self._counts[template] = since, count
        if count <= REPEATS_SHOWN:
            log.warning(template, *arguments)
        elif str(count).rstrip("0") == "1":
            summary = f"{template} (%d such warnings in %.0f s, of which most are not shown)"
            log.warning(summary, *arguments, count, now - since)
