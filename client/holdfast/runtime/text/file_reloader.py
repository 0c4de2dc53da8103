"""Reloading of a client's or a node's credentials when their files change. It takes no lock, so a fork cannot strand one."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

from holdfast.runtime.logs import NonRaisingLogger

log: Final = NonRaisingLogger(__name__)


class FileReloader[T]:
    """The last good value of some files. `load` builds it, given the former one. Only its first failure is raised."""

    def __init__(self, paths: Iterable[Path], load: Callable[[T | None], T], owner: str) -> None:
        self.paths: tuple[Path, ...] = tuple(paths)
        self.owner: str = owner
        self._load = load
        # Versions are taken before loading, so that a change in between causes another load.
        self._versions = self._read_versions()
        self.value: T = load(None)
        self.failed_versions: object = None
        self._failure_type: type[Exception] | None = None
        if not all(path.is_file() for path in self.paths):
            self.paths = ()  # a pipe cannot be read again

    def read(self) -> T:
        """Return the value, reloaded if a file has changed. A failure is logged once and keeps the former value."""
        versions = self._read_versions()
        is_reported = versions == self.failed_versions
        is_changed = self.paths and versions != self._versions
        if is_changed and (not is_reported or self._claim_retry()):
            try:
                self.value, self._versions = self._load(self.value), versions
            except Exception as error:  # noqa: BLE001 - a file that is being replaced must not end the locks
                self.failed_versions = versions
                self._failure_type = type(error)
                if not is_reported:
                    log.error("%s; %s keeps its former credentials", error, self.owner)  # noqa: TRY400
        if versions == self._versions:
            self.failed_versions = None
        return self.value

    def _claim_retry(self) -> bool:
        """Return whether to load files again that have not changed since they failed to load."""
        return True

    def _read_versions(self) -> list[tuple[int, ...]]:
        try:
            found = [path.stat() for path in self.paths]
        except OSError:
            return []
        return [(each.st_mtime_ns, each.st_ctime_ns, each.st_size, each.st_ino) for each in found]
