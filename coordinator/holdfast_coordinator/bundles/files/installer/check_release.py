"""Exits with an error if the Holdfast installation of this interpreter is damaged, or this user cannot read all of it.

install.sh runs this program with the installed release and with a new one, so it must work with every release that a machine
may have before an upgrade.
"""

from __future__ import annotations

import base64
import csv
import hashlib
import importlib
import os
import sys
import sysconfig
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Container, Iterator


def find_damage(packages: Path, modules: Container[str], *, allows_edits: bool) -> str | None:
    """Describe the first file of `modules` in the folder `packages` that is not as pip has recorded it, or return None."""
    try:
        for file, checksum in _list_recorded_files(packages, modules):
            content = file.read_bytes()
            if not allows_edits and not _has_checksum(content, checksum):
                return f"{file} has changed since it was installed"
    except OSError as error:
        return f"{error.filename} cannot be read: {error.strerror}"
    return None


def _list_recorded_files(packages: Path, modules: Container[str]) -> Iterator[tuple[Path, str]]:
    """Yield the files and checksums of the packages that provide one of `modules`. Other packages are the operator's."""
    for metadata in packages.glob("*.dist-info"):
        if not os.access(metadata / "RECORD", os.R_OK):
            continue
        lines = (metadata / "RECORD").read_text(encoding="utf-8").splitlines()
        checksums = {name: checksum for name, checksum, _ in csv.reader(lines)}
        if not any(name.partition("/")[0] in modules for name in checksums):
            continue
        for name, checksum in checksums.items():
            if checksum and not name.endswith(".pyc"):
                yield packages / name, checksum


def _has_checksum(content: bytes, checksum: str) -> bool:
    algorithm, _, expected = checksum.partition("=")
    digest = hashlib.new(algorithm, content).digest()
    return expected in (base64.urlsafe_b64encode(digest).decode().rstrip("="), digest.hex())


def main(wheel_origin: str) -> None:
    """Load the server, and then check all files of the packages that it uses."""
    try:
        importlib.import_module("holdfast_coordinator.server")
    except (ImportError, OSError) as error:
        sys.exit(f"the server cannot be loaded: {error}")
    packages = Path(sysconfig.get_path("purelib"))
    # A renewal without --wheel must not undo an operator's patch of a program that works.
    sys.exit(find_damage(packages, sys.modules, allows_edits=wheel_origin != "given"))


if __name__ == "__main__":
    main(*sys.argv[1:])
