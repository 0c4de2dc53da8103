"""A collector that copies a node's output from a pipe to its log file, and that can stop reading."""

from __future__ import annotations

import asyncio
import contextlib
import os
import select
from typing import TYPE_CHECKING, BinaryIO, Final

if TYPE_CHECKING:
    from pathlib import Path

FILLER: Final = b"\0"
"""The byte that fills a pipe in place of earlier lines."""
READ_BYTES: Final = 1 << 20


def fill_pipe(descriptor: int) -> None:
    """Fill a pipe through a descriptor of its own, so that the blocking mode of `descriptor` stays as it is."""
    own = os.open(f"/proc/self/fd/{descriptor}", os.O_WRONLY | os.O_NONBLOCK)
    for size in (select.PIPE_BUF, 1):
        with contextlib.suppress(BlockingIOError):
            while True:
                os.write(own, FILLER * size)
    os.close(own)


class LogCollector:
    """A pipe that the running event loop copies to `file`, across restarts of its writer."""

    def __init__(self, file: Path) -> None:
        self._file = file.open("ab", buffering=0)
        self._reader, self._writer = os.pipe()
        os.set_blocking(self._reader, False)
        self._is_reading = False
        self.resume_reading()

    def open_pipe(self) -> BinaryIO:
        """Open the end of the pipe to which a process writes."""
        return os.fdopen(os.dup(self._writer), "wb")

    def stop_reading(self) -> None:
        """Stop reading and fill the pipe, so that the next write to it blocks."""
        self.copy_output()
        self._is_reading = False
        asyncio.get_running_loop().remove_reader(self._reader)
        fill_pipe(self._writer)

    def resume_reading(self) -> None:
        """Copy the output whenever there is some."""
        self._is_reading = True
        asyncio.get_running_loop().add_reader(self._reader, self.copy_output)

    def copy_output(self) -> None:
        """Append what is in the pipe to the file, unless the collector has stopped reading."""
        if self._is_reading:
            with contextlib.suppress(BlockingIOError):
                self._file.write(os.read(self._reader, READ_BYTES).replace(FILLER, b""))

    def close(self) -> None:
        """Copy the last output, and close the pipe and the file."""
        self.copy_output()
        self._is_reading = False
        asyncio.get_running_loop().remove_reader(self._reader)
        os.close(self._reader)
        os.close(self._writer)
        self._file.close()
