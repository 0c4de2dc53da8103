"""The release that the nodes' bundles install: the wheels of `--wheel`, or else those of the newest earlier bundle."""

from __future__ import annotations

import io
import re
import zipfile
import zlib
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from holdfast import __version__
from holdfast_coordinator.bundles import BundleError, read_packaged_file

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

WHEEL_NAME: Final = re.compile(r"holdfast_locks-(?P<version>[\w.+!]+)[\w.+!-]*\.whl")
_VERSION: Final = re.compile(
    r"(?P<numbers>[0-9]+(?:\.[0-9]+)*)(?:\.?(?P<stage>dev|a|b|rc|post)(?P<serial>[0-9]+))?"
)
_STAGES: Final = ("dev", "a", "b", "rc", None, "post")
_CONSTRAINTS_IN_WHEEL: Final = "holdfast_coordinator/bundles/files/constraints.txt"


def _rank_version(version: str) -> tuple[list[int], int, int]:
    """Return a key that sorts versions in the order of their release, as `is_older` of install.sh does."""
    match = _VERSION.match(version)
    if match is None:
        return [], 0, 0
    numbers = [int(each) for each in match["numbers"].split(".")]
    return numbers, _STAGES.index(match["stage"]), int(match["serial"] or 0)


@dataclass(frozen=True, slots=True)
class Release:
    """The wheels for the nodes' bundles."""

    wheels: Mapping[str, bytes]
    """The content of each wheel by its file name: none, Holdfast's alone, or those of its dependencies too."""
    is_given: bool
    """Whether the wheels come from `--wheel`. Inherited wheels upgrade no working node."""
    earlier_wheel_names: Sequence[str] = ()
    """The file names of Holdfast's wheels in all earlier bundles of the cluster."""

    def _find_own_wheel(self) -> re.Match[str] | None:
        return next(filter(None, map(WHEEL_NAME.fullmatch, self.wheels)), None)

    @property
    def version(self) -> str | None:
        """The version of Holdfast's wheel, or None without one."""
        name = self._find_own_wheel()
        return None if name is None else name["version"]

    @property
    def goes_back(self) -> bool:
        """Whether `--wheel` named an older release than an earlier bundle has."""
        names = filter(None, map(WHEEL_NAME.fullmatch, self.earlier_wheel_names))
        return self.is_given and any(self.is_older_than(name["version"]) for name in names)

    def is_older_than(self, version: str) -> bool:
        """Return whether there is a wheel, and its release came before `version`."""
        return self.version is not None and _rank_version(self.version) < _rank_version(version)

    def read_constraints(self) -> bytes:
        """Return the pinned dependencies of the wheel's release, or those of this release if the wheel has none.

        Raises:
            BundleError: The wheel is damaged.
        """
        name = self._find_own_wheel()
        if name is not None:
            try:
                with zipfile.ZipFile(io.BytesIO(self.wheels[name.string])) as wheel:
                    if _CONSTRAINTS_IN_WHEEL in wheel.namelist():
                        return wheel.read(_CONSTRAINTS_IN_WHEEL)
            except (zipfile.BadZipFile, zlib.error) as error:
                raise BundleError(
                    f"{name.string} is damaged ({error}); build it again, and pass it with --wheel"
                ) from None
        return read_packaged_file("constraints.txt").encode()

    def list_warnings(self) -> list[str]:
        """Return a warning if an inherited wheel may be outdated, as it is after an upgrade by hand."""
        if self.is_given or self.version in (None, __version__):
            return []
        return [
            f"the bundles keep Holdfast {self.version}, while this command is {__version__}. If the nodes run a newer release "
            "than the bundles, pass its wheel with --wheel: otherwise the bundles cannot restore the cluster or replace a machine"
        ]
