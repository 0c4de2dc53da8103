"""Keeps Python's garbage collector from blocking a node for long.

The rule: objects that have survived a full collection are set aside (`gc.freeze`), and are not visited again until the
COLLECTIONS_PER_SWEEP-th collection after it. By default each full collection visits every object of the lock table and blocks the
loop meanwhile: 110 to 300 ms at 100,000 locks, again and again under load. The table has no cycles; a removed record is freed at
once, frozen or not. The later sweeps are for the few long-lived objects elsewhere (connections) that may end in a cycle.
"""

from __future__ import annotations

import gc
from typing import Any, Final

COLLECTIONS_PER_SWEEP: Final = 1_000
"""Under a load that collects every second, one long pause in a quarter of an hour instead of one every few seconds."""


THRESHOLDS: Final = 5_000, 5, 3
"""Of `gc.set_threshold`. A request over HTTP has some sixty objects, and a few hundred are in progress. By default (700, 10, 10)
the collector visits them again and again, which is a seventh of a node's CPU time at 400 callers; with some thousands it is a
hundredth. A full collection comes as often as by default."""


class Collector:
    """`install` once in a process; `remove` is for tests."""

    def __init__(self, collections_per_sweep: int = COLLECTIONS_PER_SWEEP) -> None:
        self._per_sweep = collections_per_sweep
        self._since_sweep = 0
        self._thresholds = gc.get_threshold()

    def install(self) -> None:
        gc.set_threshold(*THRESHOLDS)
        gc.callbacks.append(self._on_collection)

    def remove(self) -> None:
        gc.callbacks.remove(self._on_collection)
        gc.set_threshold(*self._thresholds)
        gc.unfreeze()

    def _on_collection(self, phase: str, info: dict[str, Any]) -> None:
        if info["generation"] != 2:
            return
        if phase == "stop":
            gc.freeze()
            self._since_sweep += 1
        elif self._since_sweep >= self._per_sweep:
            self._since_sweep = 0
            gc.unfreeze()
