"""Detection of a journal or vote file that was deleted or replaced while open, after which writes still succeed but are lost.

    time 0  somebody removes the journal, or replaces the data directory with a copy of itself
    time 1  the node acknowledges entries, which reach only the files that it has open
    time 2  the node stops, and those files vanish

A node that detects this rewrites the files instead of stopping, because its memory may hold the only copy of the data.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import TYPE_CHECKING

from holdfast_coordinator.raft.storage import datadir
from holdfast_coordinator.raft.storage.disk import OsDirectory, OsFile, read_file

if TYPE_CHECKING:
    from holdfast_coordinator.raft.storage.journal import Journal

log = logging.getLogger("holdfast_coordinator.raft.scrub")


@dataclass(slots=True)
class DetachedFileWatch:
    """A watcher that rewrites the journal and vote files from memory if they are deleted or replaced while open."""

    _directory: datadir.DataDirectory
    _journal: Journal
    _logged_failure: str | None = None

    def check(self) -> None:
        """Rewrite the journal and vote files if they were deleted or replaced while open; called about once a second."""
        if not (is_attached := self._is_attached()):
            self._journal.finish_write(waits=True)  # the write may just be replacing a full segment
        if is_attached or self._is_attached():
            self._logged_failure = None
            return
        path = self._directory.path
        reason = f"the open journal or vote in {path} was removed or replaced"
        if self._logged_failure is None:
            log.error("file_damaged", extra={"reason": reason})
        try:
            if not self._is_locked():
                self._lock_replaced_directory()
            for file in self._journal.list_rewritable_files():
                file.rewrite()
            self._journal.rewrite()
        except OSError as error:
            if self._logged_failure != str(error):
                self._logged_failure = str(error)
                advice = (
                    "put the directory back, and keep the node running until it logs file_rewritten"
                )
                log.warning("scrub_failed", extra={"reason": f"{reason} ({error}); {advice}"})
        else:
            log.info("file_rewritten", extra={"file": str(path)})

    def _is_locked(self) -> bool:
        files = self._directory.files
        return not isinstance(files, OsDirectory) or files.is_still_at_path()

    def _is_attached(self) -> bool:
        path = self._directory.path
        opened = [each for each in self._journal.open_files if isinstance(each, OsFile)]
        return self._is_locked() and all(each.is_at_path(path / each.name) for each in opened)

    def _lock_replaced_directory(self) -> None:
        """Lock the data directory again after a copy has replaced it. Raise `OSError` if the replacement has a different id."""
        files = self._directory.files
        if self._directory.id.encode() not in read_file(files, datadir.IDENTITY_FILE):
            raise OSError("another data directory is there")
        files.close()
        datadir.lock_directory(files)
