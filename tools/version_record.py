"""Ensure that the version number rises whenever the format level or the public surface changes.

    python tools/version_record.py check     # the fast tier runs this too
    python tools/version_record.py update    # record a change of the unreleased version
    python tools/version_record.py release   # record the version and mark it as released

Each version has a record, tests/fixtures/surface/VERSION.json, and a heading in CHANGELOG.md. Only the newest heading may say
"(unreleased)". Every other one is followed by the digest of its record.

Invariant: the record of a released version never changes, so any later change of the surface needs a higher version.
"""

from __future__ import annotations

import argparse
import hashlib
import importlib.metadata
import json
import re
import sys
import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from public_surface import Surface, differences, surface, written

import holdfast

ROOT: Final = Path(__file__).parents[1]
COMMAND: Final = "python tools/version_record.py"
UNRELEASED: Final = " (unreleased)"
SHOWN_DIFFERENCES_MAX: Final = 30
HEADING: Final = re.compile(
    r"^## (?P<title>.*)\n(?:\n<!-- surface sha256: (?P<digest>\w+) -->$)?", re.MULTILINE
)


class VersionError(Exception):
    """The version, its record and the changelog disagree; the message gives the remedy."""


@dataclass(frozen=True)
class Versions:
    """The changelog and the records of the repository at `root`, whose code has the version `current`."""

    root: Path
    current: str

    def check(self, present: Surface) -> None:
        """Raise `VersionError` unless `present` is the recorded surface of the current version."""
        is_released = self._validate_changelog()
        record = self._record(self.current)
        recorded = json.loads(record.read_text()) if record.exists() else {}
        if not (changes := differences(recorded, present)):
            return
        remedy = f"run `{COMMAND} update`, and commit the record"
        if is_released:
            remedy = (
                "it is released, so raise the version in client/holdfast/_version.py, give CHANGELOG.md the heading "
                f"`## VERSION{UNRELEASED}`, {remedy}"
            )
        summary = (
            f"version {self.current} differs from its record in {len(changes)} lines: {remedy}"
        )
        raise VersionError("\n".join([summary, *changes[:SHOWN_DIFFERENCES_MAX]]))

    def update(self, present: Surface) -> None:
        """Record `present` for the current version; raise `VersionError` if that would change a released one."""
        if not self._validate_changelog():
            self._record(self.current).write_text(written(present))
        self.check(present)

    def release(self, present: Surface) -> None:
        """Record `present`, and mark the current version as released in the changelog."""
        self.update(present)
        heading = f"## {self.current}\n\n<!-- surface sha256: {self._digest(self.current)} -->\n"
        text = self._changelog.read_text()
        self._changelog.write_text(text.replace(f"## {self.current}{UNRELEASED}\n", heading))

    def _validate_changelog(self) -> bool:
        """Check the headings and the records of released versions, and return whether the current version is released."""
        headings = [each.groups() for each in HEADING.finditer(self._changelog.read_text())]
        is_released = headings[:1] != [(self.current + UNRELEASED, None)]
        if is_released and not (headings and headings[0][0] == self.current):
            raise VersionError(
                f"CHANGELOG.md does not begin with version {self.current}: add the heading "
                f"`## {self.current}{UNRELEASED}`, without a digest"
            )
        released = headings if is_released else headings[1:]
        for title, digest in released:
            if digest is None:
                raise VersionError(
                    f"`## {title}` in CHANGELOG.md has no digest: run `{COMMAND} release` while that version is the current one"
                )
            if not self._record(title).exists() or self._digest(title) != digest:
                raise VersionError(
                    f"the record of the released version {title} has changed: restore {self._record(title)} from git, "
                    "and raise the version instead"
                )
        titles = [self.current, *(title for title, _ in headings[1:])]
        numbers = [tuple(map(int, re.findall(r"\d+", title))) for title in titles]
        if numbers != sorted(set(numbers), reverse=True):
            raise VersionError(
                f"the versions in CHANGELOG.md are {', '.join(titles)}: make each higher than the one below it"
            )
        return is_released

    @property
    def _changelog(self) -> Path:
        return self.root / "CHANGELOG.md"

    def _record(self, version: str) -> Path:
        return self.root / "tests" / "fixtures" / "surface" / f"{version}.json"

    def _digest(self, version: str) -> str:
        return hashlib.sha256(self._record(version).read_text().encode()).hexdigest()


def read_present_surface(root: Path = ROOT) -> Surface:
    """Return the surface of the checkout; raise `VersionError` if its installation lacks commands or has stale ones."""
    group = "holdfast.commands"
    project = tomllib.loads((root / "pyproject.toml").read_text())["project"]
    installed = importlib.metadata.entry_points(group=group).names
    if stale := sorted(installed ^ project["entry-points"][group].keys()):
        raise VersionError(
            f"the installed commands differ from pyproject.toml in {', '.join(stale)}: run `make install`"
        )
    return surface()


def main() -> int:
    actions = {"check": Versions.check, "update": Versions.update, "release": Versions.release}
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("action", choices=actions)
    action = actions[parser.parse_args().action]
    try:
        action(Versions(ROOT, holdfast.__version__), read_present_surface())
    except VersionError as error:
        sys.exit(str(error))
    sys.stdout.write(f"version {holdfast.__version__} matches its record\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
