"""Fetches the machines' software: Debian, the sources of two releases, and the wheels that stand in for a package index."""

from __future__ import annotations

import platform
import sys
import tomllib
from pathlib import Path
from typing import Final, NamedTuple

from long_runs import log
from previous_release import PREVIOUS

import holdfast
from holdfast.table.formats.levels import HIGHEST_LEVEL
from machines.host import Host, UnsuitableHost, require_program

ROOT: Final = Path(__file__).parents[2]
DEBIAN_RELEASE: Final = "bookworm"
DEBIAN_PYTHON: Final = "3.11"
DEBIAN_GLIBC_MINOR: Final = 36
DEBIAN_PACKAGES: Final = "systemd,systemd-sysv,dbus,python3,python3-venv,curl,sudo,procps"


class Release(NamedTuple):
    """A release of Holdfast, with the highest format level that it knows."""

    version: str
    level: int

    @property
    def wheel_name(self) -> str:
        return f"holdfast_locks-{self.version}-py3-none-any.whl"


OLD: Final = Release(PREVIOUS.version, PREVIOUS.level)
NEW: Final = Release(holdfast.__version__, HIGHEST_LEVEL)


def provide_base(host: Host, kept: Path | None) -> Path:
    """Return the base file system: the folder `kept`, which is built if it is missing, or else a temporary one."""
    if kept is None:
        return _build_base(host)
    if not kept.exists():
        host.run("mv", _build_base(host), kept)
    for program in ("systemctl", f"python{DEBIAN_PYTHON}", "curl", "sudo"):
        if not (kept / "usr/bin" / program).exists():
            raise UnsuitableHost(f"{kept} has no /usr/bin/{program}; name a new folder in --base")
    return kept.resolve()


def _build_base(host: Host) -> Path:
    require_program("debootstrap")
    log(f"building Debian {DEBIAN_RELEASE}, which takes minutes; --base FOLDER keeps it")
    base = host.folder / "base"
    host.run(
        *("env", "--unset=TMPDIR"),  # that folder does not exist in the new system
        *("unshare", "--mount"),  # an interrupted debootstrap would leave its mounts behind
        *("debootstrap", "--variant=minbase", f"--include={DEBIAN_PACKAGES}", DEBIAN_RELEASE, base),
    )
    return base


def provide_releases(host: Host) -> None:
    """Put the source of each release into /share/VERSION, and the wheels that it needs into /share/index."""
    exports = {
        OLD: f"git archive {PREVIOUS.commit}",
        NEW: "git ls-files -z --cached --others --exclude-standard | tar -c --ignore-failed-read --null -T -",
    }
    for release, export in exports.items():
        log(f"fetching the source and the dependencies of {release.version}")
        source = host.share / release.version
        source.mkdir()
        script = f'cd "$0" && {export} | tar -x -C "$1"'
        host.run("bash", "-o", "pipefail", "-c", script, ROOT, source)
        _download_dependencies(host, source)


def _download_dependencies(host: Host, source: Path) -> None:
    """Download the wheels that build and run `source` on the machines, whose Python and C library may differ from the host's."""
    project = tomllib.loads((source / "pyproject.toml").read_text())
    tags = ["manylinux2014"]
    tags += [f"manylinux_2_{minor}" for minor in range(17, DEBIAN_GLIBC_MINOR + 1)]
    index = host.share / "index"
    pip = (sys.executable, "-m", "pip", "--quiet")
    pins = ("--constraint", source / "constraints.txt")
    # pysyncobj publishes no wheel, but is pure Python. A pip before 23.1 builds one only with --use-pep517 or the package `wheel`.
    host.run(*pip, "wheel", "--use-pep517", *pins, "--no-deps", "--wheel-dir", index, "pysyncobj")
    host.run(
        *(*pip, "download", *pins, "--dest", index, "--find-links", index),
        *("--only-binary=:all:", f"--python-version={DEBIAN_PYTHON}"),
        *(f"--platform={tag}_{platform.machine()}" for tag in tags),
        *project["build-system"]["requires"],
        f"{source}[server]",
        # Only older Pythons need this, and pip evaluates such conditions for the host's Python.
        "typing-extensions",
    )
