"""The logs of the nodes of `holdfast up`: each node has a file beside its data, or all write to standard error.

Rule: the terminal shows what happens to the cluster, and the files have the details. A large file is emptied when the node starts,
so that a node that dies repeatedly does not fill the disk.
"""

from __future__ import annotations

import contextlib
import json
import sys
from typing import IO, TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping
    from pathlib import Path


FILE_BYTES_MAX: Final = 1 << 20
"""Some thousand starts, or years of elections."""
EXCERPT_BYTES_MAX: Final = 2000
"""Enough for the sentence with which a node refuses to start, or for the end of a traceback."""
MESSAGE_PREFIX: Final = "holdfast: "
"""Begins what the command says to people, among the events of the log."""


class NodeLogs:
    """`files`: by node; without them everything goes to standard error, and `read_reason_or_tail` has nothing."""

    def __init__(self, files: Mapping[str, Path] | None = None) -> None:
        self._files = files
        self._start_offsets: dict[str, int] = {}

    @contextlib.contextmanager
    def open_log(self, node: str) -> Iterator[IO[Any]]:
        """What a process of `node` that starts now writes to. Raises OSError."""
        if self._files is None:
            yield sys.stderr
            return
        path = self._files[node]
        path.parent.mkdir(parents=True, exist_ok=True)
        large = path.exists() and path.stat().st_size > FILE_BYTES_MAX
        with path.open("wb" if large else "ab") as file:
            self._start_offsets[node] = file.tell()
            yield file

    def read_exit_reason(self, node: str) -> str:
        """Why the last process of `node` ended, in its own words; empty if it did not say."""
        lines = self._read_lines(node)
        messages = [line for line in lines if line.startswith(MESSAGE_PREFIX)]
        return "\n".join(messages or _extract_error_reasons(lines)[-1:])[-EXCERPT_BYTES_MAX:]

    def read_reason_or_tail(self, node: str) -> str:
        """The reason, else the end of what it wrote."""
        return self.read_exit_reason(node) or "\n".join(self._read_lines(node))[-EXCERPT_BYTES_MAX:]

    def _read_lines(self, node: str) -> list[str]:
        if self._files is None or node not in self._start_offsets:
            return []
        with self._files[node].open("rb") as file:
            file.seek(self._start_offsets[node])
            return file.read().decode(errors="replace").splitlines()


def _extract_error_reasons(lines: Iterable[str]) -> list[str]:
    """The reasons of the errors among the events of a log in JSON."""
    found = []
    for line in lines:
        with contextlib.suppress(ValueError):
            event = json.loads(line)
            if isinstance(event, dict) and event.get("level") == "error" and "reason" in event:
                found.append(str(event["reason"]))
    return found
