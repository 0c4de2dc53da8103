"""`Line`, the waiters of one client for one key. `admission.py` explains its part in the admission."""

import math
from collections import OrderedDict
from itertools import islice
from typing import Final, NamedTuple

from holdfast.stores.connection.gate import Wakeup
from holdfast.stores.connection.transport import Response


class LastRefusal(NamedTuple):
    """The store's answer that `keys` could not be locked in `mode`, which was still true at the time `true_at`."""

    keys: tuple[str, ...]
    mode: str
    true_at: float
    response: Response


class Line:
    """A client's waiters for one key, in order of arrival. A waiter stays in the line until its acquire ends, also in a seat."""

    def __init__(self, key: str) -> None:
        self.key: Final = key
        self.granted_at: float = -math.inf
        """The time at which a waiter last left the line with its lock."""
        self._waiters: OrderedDict[object, Wakeup | None] = OrderedDict()
        self._last_refusal: LastRefusal | None = None

    def __len__(self) -> int:
        return len(self._waiters)

    def join(self, waiter: object) -> None:
        """Add `waiter` at the end."""
        self._waiters[waiter] = None

    def leave(self, waiter: object) -> None:
        """Remove `waiter`."""
        del self._waiters[waiter]

    def is_among_first(self, waiter: object, count: int) -> bool:
        """Return whether `waiter` is one of the first `count` waiters."""
        return waiter in islice(self._waiters, count)

    def set_wakeup(self, waiter: object, wakeup: Wakeup) -> None:
        """Register the signal with which `wake_first` wakes `waiter`."""
        self._waiters[waiter] = wakeup

    def wake_first(self, count: int) -> None:
        """Wake those of the first `count` waiters that are asleep."""
        for wakeup in islice(self._waiters.values(), count):
            if wakeup is not None:
                wakeup.wake()

    def note_grant(self, now: float) -> None:
        """Record that a waiter has got its lock, so the line is moving."""
        self.granted_at = now

    def note_refusal(self, refusal: LastRefusal) -> None:
        """Keep a waiter's refusal, so that a thousand waits that end together need not each ask the store."""
        self._last_refusal = refusal

    def find_refusal(self, keys: tuple[str, ...], mode: str, *, since: float) -> Response | None:
        """Return the last refusal if it was for the same keys and mode, and was true at `since` or later."""
        last = self._last_refusal
        if last is None or last.true_at < since:
            return None
        is_same_request = last.keys == keys and last.mode == mode
        return last.response if is_same_request else None
