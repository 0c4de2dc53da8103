"""Exits with an error if the Holdfast installation of this interpreter is damaged, or this user cannot read all of it.

install.sh runs this program with the installed release and with a new one, so it must work with every release.
"""

from __future__ import annotations

import base64
import csv
import hashlib
import importlib
import sys
import sysconfig
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator


def find_damage(packages: Path, *, allows_edits: bool) -> str | None:
    """Describe the first file in the folder `packages` that is not as pip has recorded it, or return None."""
    try:
        for file, checksum in _list_recorded_files(packages):
            content = file.read_bytes()
            if not allows_edits and not _has_checksum(content, checksum):
                return f"{file} has changed since it was installed"
    except OSError as error:
        return f"{error.filename} cannot be read: {error.strerror}"
    return None


def _list_recorded_files(packages: Path) -> Iterator[tuple[Path, str]]:
    for metadata in packages.glob("*.dist-info"):
        record = (metadata / "RECORD").read_text(encoding="utf-8")
        for name, checksum, _ in csv.reader(record.splitlines()):
            if checksum and not name.endswith(".pyc"):
                yield packages / name, checksum


def _has_checksum(content: bytes, checksum: str) -> bool:
    algorithm, _, expected = checksum.partition("=")
    digest = hashlib.new(algorithm, content).digest()
    return expected in (base64.urlsafe_b64encode(digest).decode().rstrip("="), digest.hex())


def main(wheel_origin: str) -> None:
    """Check every file, and then load the server with the libraries that it needs."""
    # A renewal without --wheel must not undo an operator's patch of a program that works.
    damage = find_damage(Path(sysconfig.get_path("purelib")), allows_edits=wheel_origin != "given")
    if damage is not None:
        sys.exit(damage)
    try:
        importlib.import_module("holdfast_coordinator.server")
    except ImportError as error:
        sys.exit(f"the server cannot be loaded: {error}")


if __name__ == "__main__":
    main(*sys.argv[1:])
