"""A heap that removes stale items incrementally, so that no single update is slow.

A deleted item stays in the heap until it is popped, and rebuilding a heap of a million items would take a third of a second.
Instead, the old heap is set aside, and each later update moves a few current items from its tail to a new heap. Meanwhile, the
minimum is the smaller of the two heads.

Items must be totally ordered, so that the pop order does not depend on how they are stored.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from heapq import heappop, heappush
from typing import Any, Final

STALE_ITEMS_SLACK: Final = 64
"""How far stale heap items may outnumber current ones before a sweep starts."""

SWEEP_BATCH_SIZE: Final = 64
"""The minimum number of heap items swept together, to amortize call overhead."""


class LazyDeletionHeap[Item: tuple[Any, ...]]:
    """A min-heap with lazy deletion and incremental removal of stale items.

    Hot paths may `heappush` directly onto `items`, and can skip `sweep` while `needs_no_sweep`. `aside` is the heap being swept.
    """

    __slots__ = ("aside", "due", "items")

    def __init__(self) -> None:
        self.items: list[Item] = []
        self.aside: list[Item] = []
        self.due = 0  # items to examine in the next batch

    def __len__(self) -> int:
        return len(self.items) + len(self.aside)

    def __iter__(self) -> Iterator[Item]:
        """Iterate over all heap items in arbitrary order."""
        yield from self.items
        yield from self.aside

    def push(self, item: Item) -> None:
        """Add an item to the heap."""
        heappush(self.items, item)

    def first(self) -> Item | None:
        """Return the smallest item, which may be stale, or None if the heap is empty."""
        items, aside = self.items, self.aside
        if not aside:
            return items[0] if items else None
        return aside[0] if not items or aside[0] < items[0] else items[0]

    def pop(self) -> Item:
        """Remove and return the smallest item. The heap must not be empty."""
        items, aside = self.items, self.aside
        return heappop(aside if aside and (not items or aside[0] < items[0]) else items)

    def needs_no_sweep(self, living: int) -> bool:
        """Return whether the heap needs no sweeping, given at most `living` current items."""
        return not self.aside and len(self.items) <= 2 * living + STALE_ITEMS_SLACK

    def sweep(self, living: Callable[[list[Item]], list[Item]], count: int) -> None:
        """Examine `count` more items, in batches, and keep only those that the filter `living` returns.

        Call after each change until `needs_no_sweep`. `count` must be at least three times the items pushed since the last call.
        """
        if not self.aside:
            self.items, self.aside = [], self.items
        aside = self.aside
        self.due += count
        if self.due < SWEEP_BATCH_SIZE:
            return
        batch, self.due = aside[-self.due :], 0
        del aside[-len(batch) :]
        for item in living(batch):
            heappush(self.items, item)
