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


def find_damage(packages: Path) -> str | None:
    """Describe the first file in the folder `packages` that is not as pip has recorded it, or return None."""
    try:
        for metadata in packages.glob("*.dist-info"):
            record = (metadata / "RECORD").read_text(encoding="utf-8")
            for name, checksum, _ in csv.reader(record.splitlines()):
                if (
                    checksum
                    and not name.endswith(".pyc")
                    and not _has_checksum(packages / name, checksum)
                ):
                    return f"{packages / name} has changed since it was installed"
    except OSError as error:
        return f"{error.filename} cannot be read: {error.strerror}"
    return None


def _has_checksum(file: Path, checksum: str) -> bool:
    algorithm, _, expected = checksum.partition("=")
    digest = hashlib.new(algorithm, file.read_bytes()).digest()
    return expected in (base64.urlsafe_b64encode(digest).decode().rstrip("="), digest.hex())


def main() -> None:
    """Check every file, and then load the server with the libraries that it needs."""
    damage = find_damage(Path(sysconfig.get_path("purelib")))
    if damage is not None:
        sys.exit(damage)
    try:
        importlib.import_module("holdfast_coordinator.server")
    except ImportError as error:
        sys.exit(f"the server cannot be loaded: {error}")


if __name__ == "__main__":
    main()
