"""Log files of the nodes that `holdfast up` runs.

A large file is truncated when its node starts, so that a crash loop cannot fill the disk.
"""

from __future__ import annotations

import contextlib
import json
import sys
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import IO, Any, Final

FILE_BYTES_MAX: Final = 1 << 20
"""Size above which a log file is truncated at node start; enough for thousands of starts."""
EXCERPT_BYTES_MAX: Final = 2000
"""Maximum length of a log excerpt; enough for a start-up error or the end of a traceback."""
MESSAGE_PREFIX: Final = "holdfast: "
"""The prefix that distinguishes command-line error messages from structured log events."""


class NodeLogs:
    """The log destinations of local nodes: one file per node, or standard error if `files` is None."""

    def __init__(self, files: Mapping[str, Path] | None = None) -> None:
        self._files = files
        self._start_offsets: dict[str, int] = {}

    @contextlib.contextmanager
    def open_log(self, node: str) -> Iterator[IO[Any]]:
        """Open the output stream for a node process that is about to start, or raise OSError."""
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
        """Return the error that the node's last process logged, or an empty string."""
        lines = self._read_lines(node)
        messages = [line for line in lines if line.startswith(MESSAGE_PREFIX)]
        return "\n".join(messages or _extract_error_reasons(lines)[-1:])[-EXCERPT_BYTES_MAX:]

    def read_reason_or_tail(self, node: str) -> str:
        """Return the error that the node logged, or else the end of its log."""
        return self.read_exit_reason(node) or "\n".join(self._read_lines(node))[-EXCERPT_BYTES_MAX:]

    def _read_lines(self, node: str) -> list[str]:
        if self._files is None or node not in self._start_offsets:
            return []
        with self._files[node].open("rb") as file:
            file.seek(self._start_offsets[node])
            return file.read().decode(errors="replace").splitlines()


def _extract_error_reasons(lines: Iterable[str]) -> list[str]:
    """Return the `reason` field of every error event in JSON log lines."""
    found = []
    for line in lines:
        with contextlib.suppress(ValueError):
            event = json.loads(line)
            if isinstance(event, dict) and event.get("level") == "error" and "reason" in event:
                found.append(str(event["reason"]))
    return found
