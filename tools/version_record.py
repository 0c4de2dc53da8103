"""Ensure that the version number rises whenever the format level or the public surface changes.

    python tools/version_record.py check          # the fast tier runs this too
    python tools/version_record.py update         # record a change of the unreleased version; `make generate` runs this
    python tools/version_record.py release        # record the version and mark it as released
    python tools/version_record.py open VERSION   # raise every copy of the version, and add its heading and its record
    python tools/version_record.py amend VERSION  # accept a deliberate edit of a released section of the changelog

Each version has a record, tests/fixtures/surface/VERSION.json, and a heading in CHANGELOG.md. Only the newest heading may say
"(unreleased)". Every other one is followed by the digests of its record and of its text.

Invariant: the record of a released version never changes, so any later change of the surface needs a higher version. Its text
changes only with `amend`, so that news cannot land in it by mistake.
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
SECTION: Final = re.compile(
    r"^## (?P<title>.*)\n"
    r"(?:\n<!-- surface sha256: (?P<digest>\w+) -->\n(?:<!-- text sha256: (?P<text_digest>\w+) -->\n)?)?"
    r"(?P<text>(?s:.*?))(?=^## |\Z)",
    re.MULTILINE,
)
VERSION: Final = re.compile(r"(0|[1-9][0-9]*)(\.(0|[1-9][0-9]*)){2}")
"""Three numbers without a suffix, because pip, npm and Helm do not agree on the spelling of suffixes."""

COPIES: Final = {
    "client/holdfast/_version.py": ('__version__ = "{}"',),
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
    "docs/operations/upgrading.md": (
        "directly to {}.",
        "holdfast_locks-{}-",
        "all nodes run {},",
        "the tag `{}`",
    ),
}
"""For each file, the phrases in which `{}` is the current version. Any other mention is history, or another package's version."""


class VersionError(Exception):
    """The version, its record and the changelog disagree; the message gives the remedy."""


@dataclass(frozen=True)
class Versions:
    """The changelog and the records of the repository at `root`, whose code has the version `current`."""

    root: Path
    current: str

    def check(self, present: Surface) -> None:
        """Raise `VersionError` unless `present` is the current version's recorded surface, and no released section has changed."""
        is_released = self._validate_changelog()
        self._check_released_texts(is_released)
        record = self._record(self.current)
        recorded = json.loads(record.read_text()) if record.exists() else {}
        if not (changes := differences(recorded, present)):
            return
        remedy = "run `make generate`, and commit the record"
        if is_released:
            remedy = f"it is released, so raise the version with `{COMMAND} open VERSION`"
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
        self._write_digests(self._read_sections()[0], self.current)

    def amend(self, version: str) -> None:
        """Accept the text of a released version's section; raise `VersionError` if there is none, or a record has changed."""
        self._validate_changelog()
        released = {each["title"]: each for each in self._read_sections() if each["digest"]}
        if version not in released:
            raise VersionError(
                f"cannot amend {version!r}: give a released version ({', '.join(released) or 'there is none'})"
            )
        self._write_digests(released[version], version)

    def open(self, version: str, present: Surface) -> str:
        """Make `version` the current one, with `present` as its record, and return a report for the user.

        A released version keeps its section of the changelog and its record. An unreleased one passes both on to `version`.

        Raises:
            VersionError: The version is malformed or not higher, or a file is not as expected. No file has changed.
        """
        if not VERSION.fullmatch(version):
            raise VersionError(f"{version!r} is not a version: give three numbers, such as 1.2.0")
        if _parse_version(version) <= _parse_version(self.current):
            raise VersionError(f"cannot open {version}: give a version higher than {self.current}")
        is_released = self._validate_changelog()
        texts = {name: self._raise_copies(name, version) for name in COPIES}

        heading = f"## {version}{UNRELEASED}\n"
        if is_released:
            old_heading = f"## {self.current}\n"
            heading += f"\n{old_heading}"
            report = f"opened {version}; now list {self.current} as an earlier release, as CONTRIBUTING.md describes"
        else:
            old_heading = f"## {self.current}{UNRELEASED}\n"
            self._record(self.current).unlink(missing_ok=True)
            report = f"renamed the unreleased version {self.current} to {version}"
        self._changelog.write_text(self._changelog.read_text().replace(old_heading, heading, 1))
        for name, text in texts.items():
            (self.root / name).write_text(text)
        self._record(version).write_text(written(present))
        return report

    def _raise_copies(self, name: str, version: str) -> str:
        """Return the text of the file `name`, with `version` in each of its phrases in `COPIES`."""
        path = self.root / name
        text = path.read_text() if path.exists() else ""
        for phrase in COPIES[name]:
            old = phrase.format(self.current)
            if old not in text:
                raise VersionError(
                    f"{name} lacks {old!r}: correct that file, or COPIES in tools/version_record.py"
                )
            text = text.replace(old, phrase.format(version))
        return text

    def _validate_changelog(self) -> bool:
        """Check the headings and the records of released versions, and return whether the current version is released."""
        headings = [each.group("title", "digest") for each in self._read_sections()]
        is_released = headings[:1] != [(self.current + UNRELEASED, None)]
        if is_released and not (headings and headings[0][0] == self.current):
            raise VersionError(
                f"CHANGELOG.md does not begin with version {self.current}: undo any edit of the version or its heading, and run "
                f"`{COMMAND} open VERSION`, which adds a heading without a digest"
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
                    f"and run `{COMMAND} open VERSION` instead"
                )
        titles = [self.current, *(title for title, _ in headings[1:])]
        numbers = [_parse_version(title) for title in titles]
        if numbers != sorted(set(numbers), reverse=True):
            raise VersionError(
                f"the versions in CHANGELOG.md are {', '.join(titles)}: make each higher than the one below it"
            )
        return is_released

    def _check_released_texts(self, is_current_released: bool) -> None:
        """Raise `VersionError` if the text of a released section differs from its digest."""
        remedy = f"move your change to the section of {self.current}"
        if is_current_released:
            remedy = f"open the next version with `{COMMAND} open VERSION`, and move your change to its section"
        for section in self._read_sections():
            if section["digest"] and section["text_digest"] != _hash(section["text"].strip()):
                title = section["title"]
                raise VersionError(
                    f"the section of the released version {title} in CHANGELOG.md has changed: {remedy}.\n"
                    f"If the edit belongs to {title}, as its upgrade steps or a repaired link do, run `{COMMAND} amend {title}`"
                )

    def _read_sections(self) -> list[re.Match[str]]:
        return list(SECTION.finditer(self._changelog.read_text()))

    def _write_digests(self, section: re.Match[str], version: str) -> None:
        """Give a section the heading of the released `version`, with the digests of its record and its text."""
        heading = (
            f"## {version}\n\n"
            f"<!-- surface sha256: {self._digest(version)} -->\n"
            f"<!-- text sha256: {_hash(section['text'].strip())} -->\n"
        )
        before, after = section.string[: section.start()], section.string[section.start("text") :]
        self._changelog.write_text(before + heading + after)

    @property
    def _changelog(self) -> Path:
        return self.root / "CHANGELOG.md"

    def _record(self, version: str) -> Path:
        return self.root / "tests" / "fixtures" / "surface" / f"{version}.json"

    def _digest(self, version: str) -> str:
        return _hash(self._record(version).read_text())


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def _parse_version(text: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", text)))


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
    commands = parser.add_subparsers(dest="action", required=True)
    for name in actions:
        commands.add_parser(name)
    commands.add_parser("open").add_argument("version", help="the new version, such as 1.2.0")
    commands.add_parser("amend").add_argument(
        "version", help="the released version whose section you edited"
    )
    arguments = parser.parse_args()
    versions = Versions(ROOT, holdfast.__version__)
    try:
        if arguments.action == "open":
            report = versions.open(arguments.version, read_present_surface())
        elif arguments.action == "amend":
            versions.amend(arguments.version)
            report = f"accepted the section of {arguments.version}"
        else:
            actions[arguments.action](versions, read_present_surface())
            report = f"version {versions.current} matches its record"
    except VersionError as error:
        sys.exit(str(error))
    sys.stdout.write(f"{report}\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
