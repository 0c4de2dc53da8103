"""Release the current version, or open the next one.

    python tools/version_record.py release        # mark the version as released, and record the interface that its manual shows
    python tools/version_record.py open VERSION   # raise every copy of the version, and make the released one the previous release

Neither command needs a manual step afterwards, and neither changes a file if it fails.

Both need the packages that `make test` installs.

* `release` removes "(unreleased)" from the changelog, adds the version to the table of releases, and rewrites the record of the
  interface, unless this tree breaks the present record. Run it again after a late change.
* `open` belongs on the release's last commit, which it writes into that table. If the current version is unreleased, `open` only
  renames it. Add any new phrase that contains the version to `COPIES`.

Give every build that other people install its own version, because pip skips a wheel whose version is already installed.
"""

from __future__ import annotations

import argparse
import importlib.metadata
import re
import subprocess
import sys
import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from manual_names import read_manual
from previous_release import PAGE, read_previous_release
from public_surface import RECORD, Surface, find_breaks, format_record, read_documented_surface

import holdfast
from holdfast.table.formats.levels import HIGHEST_LEVEL

ROOT: Final = Path(__file__).parents[1]
VERSION_FILE: Final = "client/holdfast/_version.py"
CHANGELOG: Final = "CHANGELOG.md"
UNRELEASED: Final = " (unreleased)"
NO_COMMIT_YET: Final = "this release"
"""Stands in the table of releases until `open`, because a commit cannot contain its own hash."""
VERSION: Final = re.compile(r"(0|[1-9][0-9]*)(\.(0|[1-9][0-9]*)){2}")
"""Three numbers without a suffix, because pip, npm and Helm do not agree on the spelling of suffixes."""

COPIES: Final = {
    VERSION_FILE: ('__version__ = "{}"',),
    "jepsen_like/pyproject.toml": ('\nversion = "{}"', '"holdfast-locks[server,ledger]=={}"'),
    "client/typescript/package.json": ('"holdfast-locks",\n  "version": "{}"',),
    "client/typescript/package-lock.json": (
        '"holdfast-locks",\n  "version": "{}"',
        '"holdfast-locks",\n      "version": "{}"',
    ),
    "deploy/helm/holdfast/Chart.yaml": ("\nversion: {}\n", '\nappVersion: "{}"'),
    "README.md": ("[version {}]",),
    "docs/guide/installing.md": ("[version {}]", "holdfast_locks-{}-"),
    "docs/guide/typescript.md": ("holdfast-locks-{}.tgz",),
    PAGE: ("holdfast_locks-{}-", "all nodes run {}.", "the tag `{}`"),
}
"""For each file, the phrases in which `{}` is the current version. Any other mention is history, or another package's version."""


class VersionError(Exception):
    """The command cannot proceed; the message gives the remedy."""


class Edits:
    """Changes of files that are written together, once every one of them has proved possible."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._texts: dict[str, str] = {}

    def replace(self, name: str, old: str, new: str) -> None:
        """Replace every `old` in the file `name`; raise `VersionError` if there is none."""
        text = self._texts.get(name) or (self._root / name).read_text()
        if old not in text:
            raise VersionError(
                f"{name} lacks {old!r}: correct that file, or tools/version_record.py"
            )
        self._texts[name] = text.replace(old, new)

    def write(self) -> None:
        for name, text in self._texts.items():
            (self._root / name).write_text(text)


@dataclass(frozen=True)
class Versions:
    """The repository at `root`, whose code has the version `current` and knows the format levels up to `level`."""

    root: Path
    current: str
    level: int

    def release(self, documented: Surface) -> str:
        """Mark the current version as released, make `documented` the record, and return a report for the user.

        A second run updates the record and the format level, for changes that the release checklist has led to.

        Raises:
            VersionError: This tree breaks the present record, or a file is not as expected.
        """
        if breaks := find_breaks(self.root / RECORD):
            summary = f"cannot release {self.current}: restore these, or remove them from {RECORD} and write an upgrade step"
            raise VersionError("\n".join([summary, *breaks]))
        edits = Edits(self.root)
        row = _format_row(self.current, NO_COMMIT_YET, self.level)
        if self._is_released():
            edits.replace(PAGE, self._read_own_row(), row)
        else:
            edits.replace(CHANGELOG, f"## {self.current}{UNRELEASED}\n", f"## {self.current}\n")
            previous = read_previous_release(self.root)
            last_row = _format_row(previous.version, f"`{previous.commit}`", previous.level)
            edits.replace(PAGE, last_row, last_row + row)
        edits.write()
        (self.root / RECORD).write_text(format_record(documented))
        return f"released {self.current}"

    def open(self, version: str) -> str:
        """Make `version` the current one, and return a report for the user.

        A released version becomes the previous release, with the commit that is checked out. An unreleased one is renamed.

        Raises:
            VersionError: The version is malformed or not higher, the release is not committed, or a file is not as expected.
        """
        if not VERSION.fullmatch(version):
            raise VersionError(f"{version!r} is not a version: give three numbers, such as 1.2.0")
        if _parse_version(version) <= _parse_version(self.current):
            raise VersionError(f"cannot open {version}: give a version higher than {self.current}")
        edits = Edits(self.root)
        for name, phrases in COPIES.items():
            for phrase in phrases:
                edits.replace(name, phrase.format(self.current), phrase.format(version))

        heading = f"## {version}{UNRELEASED}\n"
        if self._is_released():
            commit = self._find_release_commit()
            edits.replace(CHANGELOG, f"## {self.current}\n", f"{heading}\n## {self.current}\n")
            self._list_as_previous_release(edits, commit)
            report = f"opened {version}; the previous release is {self.current}, at {commit}"
        else:
            edits.replace(CHANGELOG, f"## {self.current}{UNRELEASED}\n", heading)
            report = f"renamed the unreleased version {self.current} to {version}"
        edits.write()
        return report

    def _list_as_previous_release(self, edits: Edits, commit: str) -> None:
        """Give the current version its commit in the table of releases, and update what follows from that row."""
        edits.replace(
            PAGE,
            _format_row(self.current, NO_COMMIT_YET, self.level),
            _format_row(self.current, f"`{commit}`", self.level),
        )
        previous = read_previous_release(self.root)
        constant = 'PREVIOUS_RELEASE = "{}"'
        edits.replace(
            VERSION_FILE, constant.format(previous.version), constant.format(self.current)
        )
        pin = "\nformat_level_max: {} "
        edits.replace(PAGE, pin.format(previous.level), pin.format(self.level))

    def _is_released(self) -> bool:
        return f"## {self.current}\n" in (self.root / CHANGELOG).read_text()

    def _read_own_row(self) -> str:
        start = f"| {self.current} | {NO_COMMIT_YET} |"
        for line in (self.root / PAGE).read_text().splitlines(keepends=True):
            if line.startswith(start):
                return line
        raise VersionError(f"{PAGE} lacks {start!r}: restore that row of the table of releases")

    def _find_release_commit(self) -> str:
        if f"## {self.current}\n" not in self._run_git("show", f"HEAD:{CHANGELOG}"):
            raise VersionError(f"the release of {self.current} is not committed: commit it first")
        return self._run_git("rev-parse", "--short=8", "HEAD").strip()

    def _run_git(self, *arguments: str) -> str:
        command = ["git", *arguments]
        return subprocess.check_output(command, cwd=self.root, text=True)  # noqa: S603 - fixed commands


def _format_row(version: str, commit: str, level: int) -> str:
    return f"| {version} | {commit} | {level} |\n"


def _parse_version(text: str) -> tuple[int, ...]:
    return tuple(map(int, text.split(".")))


def read_present_surface(root: Path) -> Surface:
    """Return what the manual of the checkout shows; raise `VersionError` if its installation lacks commands or has stale ones."""
    group = "holdfast.commands"
    project = tomllib.loads((root / "pyproject.toml").read_text())["project"]
    installed = importlib.metadata.entry_points(group=group).names
    if stale := sorted(installed ^ project["entry-points"][group].keys()):
        raise VersionError(
            f"the installed commands differ from pyproject.toml in {', '.join(stale)}: run `make install`"
        )
    return read_documented_surface(read_manual(root))


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    commands = parser.add_subparsers(dest="action", required=True)
    commands.add_parser("release")
    commands.add_parser("open").add_argument("version", help="the new version, such as 1.2.0")
    arguments = parser.parse_args()
    versions = Versions(ROOT, holdfast.__version__, HIGHEST_LEVEL)
    try:
        if arguments.action == "open":
            print(versions.open(arguments.version))
        else:
            print(versions.release(read_present_surface(ROOT)))
    except VersionError as error:
        sys.exit(str(error))
    return 0


if __name__ == "__main__":
    sys.exit(main())
