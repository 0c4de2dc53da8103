"""Verification of the journal, the vote and the metadata files at shutdown, the last chance to rewrite them from memory."""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING, Final

from crc32c import crc32c

from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_coordinator.raft.storage.disk import Directory, OsDirectory, RewritableFile, read_file

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from holdfast_coordinator.raft.storage.journal import Journal
    from holdfast_coordinator.raft.storage.journal_files import WrittenSegment

log = logging.getLogger("holdfast_coordinator.raft.scrub")

CHECK_SECONDS_MAX: Final = 15.0
"""The time limit for verifying files at shutdown: half of the deployments' stop timeout. A kill during a rewrite is safe."""


def rewrite_damaged_files(
    files: Directory,
    journal: Journal,
    small_files: Iterable[RewritableFile],
    clock: Callable[[], float],
) -> None:
    """Verify the metadata files `small_files` and then the journal at shutdown, and rewrite any damaged file from memory.

    This blocks. Failures are logged and not raised, so that the shutdown continues.
    """
    if isinstance(files, OsDirectory) and not files.is_still_at_path():
        return  # what is there now is not this node's
    deadline = clock() + CHECK_SECONDS_MAX
    for file in small_files:
        _check_and_rewrite(files, file)
    for path, segment in reversed(journal.describe_segments().items()):
        if clock() >= deadline:
            log.warning("scrub_failed", extra={"reason": f"the stop has no time to verify {path}"})
            return
        file = RewritableFile(path.name, partial(_is_segment_intact, segment), journal.rewrite)
        if not _check_and_rewrite(files, file):
            return  # a rewrite replaces all segments


def _check_and_rewrite(files: Directory, file: RewritableFile) -> bool:
    """Rewrite a file if it is damaged, and return whether the file was intact."""
    path, reason = files.path / file.name, "differs from what the node has written"
    try:
        if file.is_intact(read_file(files, file.name, bypasses_cache=True)):
            return True
    except OSError as error:
        reason = f"cannot be read: {error.strerror}"
    log.error("file_damaged", extra={"reason": f"{path} {reason}"})
    try:
        file.rewrite()
    except (OSError, EngineFailure) as error:
        log.warning("scrub_failed", extra={"reason": f"{path} cannot be rewritten: {error}"})
    else:
        log.info("file_rewritten", extra={"file": str(path)})
    return False


def _is_segment_intact(segment: WrittenSegment, data: bytes) -> bool:
    return (
        len(data) == segment.size
        and crc32c(memoryview(data)[: segment.end]) == segment.checksum
        and data.count(0, segment.end) == segment.size - segment.end
    )
