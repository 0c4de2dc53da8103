"""Deduplication of operations: each (node, boot, sequence) is applied once, in order.

Invariant: an operation is live if it continues the present boot of its node (sequence = last + 1) or begins a newer boot
(sequence = 1). All others are skipped without an outcome: they were seen before, come from an older boot, or follow a gap.
After a gap nothing acts, because the missing operation could then never act, although its sender relies on the order.
"""

from __future__ import annotations

from holdfast.table.limits.definitions import NODE_CHARS_MAX, ORIGINS_MAX
from holdfast.table.operations import Origin


class OriginDeduplicator:
    """The last applied boot and sequence number of each node, for deduplicating operations."""

    __slots__ = ("last",)

    def __init__(self) -> None:
        self.last: dict[str, tuple[int, int]] = {}

    def admit(self, origin: Origin) -> bool | None:
        """Record an operation's origin if it is the next in its node's sequence.

        Returns True if it is next, None if it is the first of a newer boot, and False if the operation must be skipped.
        """
        node, boot, sequence = origin
        last = self.last.get(node)
        if last == (boot, sequence - 1):
            self.last[node] = (boot, sequence)
            return True
        if sequence != 1 or (last is not None and boot <= last[0]):
            return False
        if last is None and (len(self.last) >= ORIGINS_MAX or len(node) > NODE_CHARS_MAX):
            return False
        self.last[node] = (boot, sequence)
        return None
