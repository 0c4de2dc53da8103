"""Runs the product's scrub, the periodic verification of a node's files, on the in-memory disk and in virtual time.

Only the scrub's file reads and their threads are replaced. A simulated node without a record store runs no scrub, because its
file paths do not refer to its in-memory disk.
"""

from __future__ import annotations

import asyncio
import contextlib
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final
from unittest import mock

from holdfast_coordinator.raft.snapshot import scrub
from holdfast_jepsen.doubles import memory_paths

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

READ_SECONDS: Final = 0.005
"""The duration of one read at pace 1. A later snapshot can therefore replace the files during a pass."""


@contextlib.contextmanager
def simulated_scrub(pace: int) -> Iterator[None]:
    """Redirect the scrub's reads to in-memory disks, for the duration of the context."""

    async def read_later(read: Callable[..., Any], *arguments: Any) -> Any:
        await asyncio.sleep(READ_SECONDS * pace)
        return read(*arguments)

    with mock.patch.multiple(
        scrub,
        asyncio=SimpleNamespace(**{**vars(asyncio), "to_thread": read_later}),
        os=SimpleNamespace(pread=memory_paths.pread),
    ):
        yield
