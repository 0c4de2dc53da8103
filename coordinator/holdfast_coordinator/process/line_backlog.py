"""The bounded queue of lines that a process has not written yet, without I/O.

Lines leave in the order of their arrival. A full backlog drops its oldest routine line, and its oldest important line only if
no routine line is left.
"""

from __future__ import annotations

import itertools
from collections import Counter, deque
from enum import StrEnum
from typing import NamedTuple


class LineKind(StrEnum):
    """The class of a line, which decides how early it is dropped."""

    ROUTINE = "routine"
    IMPORTANT = "important"


class _Line(NamedTuple):
    number: int
    data: bytes


class LineBacklog:
    """A queue of at most `bytes_max` bytes of lines, which counts the lines that it drops."""

    def __init__(self, bytes_max: int) -> None:
        self.dropped = Counter(dict.fromkeys(LineKind, 0))
        self._bytes_max = bytes_max
        self._bytes = 0
        self._numbers = itertools.count()
        self._queues = {kind: deque[_Line]() for kind in LineKind}

    def add_line(self, data: bytes, kind: LineKind) -> None:
        """Queue a line, and drop what exceeds the bound."""
        if len(data) > self._bytes_max:
            self.dropped[kind] += 1
            return
        self._queues[kind].append(_Line(next(self._numbers), data))
        self._bytes += len(data)
        while self._bytes > self._bytes_max:
            if self._queues[LineKind.ROUTINE]:
                self._drop_oldest(LineKind.ROUTINE)
            else:
                self._drop_oldest(LineKind.IMPORTANT)

    def take_lines(self, bytes_max: int) -> bytes:
        """Remove and return the oldest lines that fit into `bytes_max`, or one longer line."""
        batch = b""
        while any(self._queues.values()):
            oldest = min(filter(None, self._queues.values()), key=lambda queue: queue[0].number)
            if batch and len(batch) + len(oldest[0].data) > bytes_max:
                break
            data = oldest.popleft().data
            self._bytes -= len(data)
            batch += data
        return batch

    def expedite_important_lines(self) -> None:
        """Drop the routine lines that are ahead of an important line."""
        routine = self._queues[LineKind.ROUTINE]
        important = self._queues[LineKind.IMPORTANT]
        while routine and important and routine[0].number < important[-1].number:
            self._drop_oldest(LineKind.ROUTINE)

    def _drop_oldest(self, kind: LineKind) -> None:
        line = self._queues[kind].popleft()
        self._bytes -= len(line.data)
        self.dropped[kind] += 1
