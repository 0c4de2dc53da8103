"""Names the release before this tree's version, and unpacks its source from git.

The table of releases on the upgrading page is the source for all tools and tests. `version_record.py` maintains that table, and the
product's copy of the version number, `PREVIOUS_RELEASE`.
"""

from __future__ import annotations

import re
import subprocess
from pathlib import Path
from typing import Final, NamedTuple

ROOT: Final = Path(__file__).parents[1]
PAGE: Final = "docs/operations/upgrading.md"
SOURCE_ROOTS: Final = ("client", "coordinator", "jepsen_like")
ROW_WITH_COMMIT: Final = re.compile(r"^\| ([\d.]+) \| `(\w+)` \| (\d+) \|$", re.MULTILINE)


class MissingRelease(Exception):
    """The git history lacks the commit of a release, as that of a shallow clone does."""


class Release(NamedTuple):
    """A finished release, with the highest format level that it knows."""

    version: str
    commit: str
    level: int

    def unpack(self, folder: Path) -> Path:
        """Write the release's Python packages into the existing `folder`, and return that folder.

        Raises:
            MissingRelease: git cannot export the commit.
        """
        export = ["git", "archive", self.commit, *SOURCE_ROOTS]
        archive = subprocess.run(export, cwd=ROOT, capture_output=True, check=False)  # noqa: S603 - a fixed command
        if archive.returncode:
            raise MissingRelease(
                f"git cannot export {self.commit}, the commit of {self.version} ({archive.stderr.decode().strip()}): "
                "use a clone with the whole history"
            )
        extract = ["tar", "-x", "-C", str(folder)]
        subprocess.run(extract, input=archive.stdout, check=True)  # noqa: S603 - our own source
        return folder


def read_previous_release(root: Path = ROOT) -> Release:
    """Return the newest release that has a commit in the table of the repository at `root`."""
    version, commit, level = ROW_WITH_COMMIT.findall((root / PAGE).read_text())[-1]
    return Release(version, commit, int(level))


PREVIOUS: Final = read_previous_release()
