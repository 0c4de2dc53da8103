"""Garbage collector tuning that keeps collection pauses short.

By default every full collection visits the whole lock table, blocking the event loop for 110 to 300 ms at 100,000
locks. Here, survivors of a full collection are frozen (`gc.freeze`) and revisited only every `COLLECTIONS_PER_SWEEP`
collections. The table has no cycles, so its records are freed immediately even when frozen. The periodic sweep is for
other long-lived objects, such as connections, that may end in a cycle. With 100,000 holds, that rare sweep takes about 0.1 s.
"""

from __future__ import annotations

import gc
from typing import Any, Final

COLLECTIONS_PER_SWEEP: Final = 1_000
"""The number of full garbage collections between scans of frozen objects.

A full collection needs over 100,000 new objects that stay alive, so this long pause is rare.
"""


GC_THRESHOLDS: Final = 5_000, 5, 3
"""The garbage collector's generation thresholds, for `gc.set_threshold`.

An HTTP request has about sixty objects, and hundreds are in progress. With the defaults (700, 10, 10), revisiting them
takes a seventh of a node's CPU time at 400 callers; with these values, a hundredth. Full collections are as frequent as
by default.
"""


class GcTuner:
    """A garbage collector hook that freezes long-lived objects to shorten pauses."""

    def __init__(self, collections_per_sweep: int = COLLECTIONS_PER_SWEEP) -> None:
        self._per_sweep = collections_per_sweep
        self._since_sweep = 0

    def install(self) -> None:
        """Apply the garbage collector tuning; call once per process, after the imports."""
        # Otherwise the first full collection would visit every imported module, and delay the requests of that moment by 50 ms.
        gc.freeze()
        gc.set_threshold(*GC_THRESHOLDS)
        gc.callbacks.append(self._freeze_or_unfreeze_on_full_gc)

    def _freeze_or_unfreeze_on_full_gc(self, phase: str, info: dict[str, Any]) -> None:
        if info["generation"] != 2:
            return
        if phase == "stop":
            gc.freeze()
            self._since_sweep += 1
        elif self._since_sweep >= self._per_sweep:
            self._since_sweep = 0
            gc.unfreeze()
