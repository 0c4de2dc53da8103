"""The Pythons that the table of docs/guide/client.md is tried on: the oldest that the project admits, and the newest that is here.

Rule: the one that runs the tests needs nothing. For another one the dependencies of the client are installed into pytest's cache,
once and within a bound. If that cannot be done, the test says so and fails, unless HOLDFAST_TEST_WITHOUT names `python`.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Final

import pytest

from servers.absent import cannot_run

ROOT: Final = Path(__file__).parents[2]
INSTALL_SECONDS: Final = 50
OLDEST, NEWEST = "3.11", ("3.14", "3.13")

_PLACES = (".pyenv/versions/{0}*/bin/python{0}", ".local/share/uv/python/*-{0}*/bin/python{0}")


def found(version: str) -> Path | None:
    """Its interpreter, if this machine has one."""
    if version == f"{sys.version_info.major}.{sys.version_info.minor}":
        return Path(sys.executable)
    on_path = shutil.which(f"python{version}")
    if on_path is not None and "shims" not in on_path:  # a shim may be there without its Python
        return Path(on_path)
    return next(
        (path for place in _PLACES for path in Path.home().glob(place.format(version))), None
    )


def versions() -> list[str]:
    """Those to try: the oldest, and the newest that there is (or the one that is missing, which the test then says)."""
    return [OLDEST, next(filter(found, NEWEST), NEWEST[-1])]


def environment(version: str, cache: pytest.Cache) -> tuple[Path, dict[str, str]]:
    """The interpreter of a version, and the variables with which it finds the client of this tree."""
    python = found(version)
    if python is None:
        cannot_run("python", f"there is no Python {version} on this machine")
    path = [str(ROOT / "client")]
    if python != Path(sys.executable):
        path.append(str(_dependencies(python, version, cache)))
    return python, {**os.environ, "PYTHONPATH": os.pathsep.join(path)}


def _dependencies(python: Path, version: str, cache: pytest.Cache) -> Path:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    wanted = project["dependencies"]
    mark = hashlib.sha256(repr(wanted).encode()).hexdigest()[:12]
    folder = cache.mkdir(f"python-{version}-{mark}")
    if (folder / "complete").exists():
        return folder
    pip = [sys.executable, "-m", "pip", "--python", str(python), "--disable-pip-version-check"]
    try:
        done = subprocess.run(  # noqa: S603 - our own interpreter
            [*pip, "install", "--quiet", "--upgrade", "--target", str(folder), *wanted],
            capture_output=True,
            text=True,
            timeout=INSTALL_SECONDS,
            check=False,
        )
        error = done.stderr[-500:] if done.returncode else ""
    except subprocess.TimeoutExpired:
        error = f"it takes longer than {INSTALL_SECONDS} s"
    if error:
        cannot_run("python", f"pip cannot install {wanted} for Python {version}: {error}")
    (folder / "complete").touch()
    return folder
