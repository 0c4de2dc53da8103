"""Fetches the machines' software: Debian, Python, the sources of two releases, and wheels that stand in for a package index."""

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

SERVER_PYTHON: Final = "3.14"
"""The Python of this tree's server, which Debian lacks. The previous release runs on Debian's."""
PYTHON_PREFIX: Final = f"/opt/python{SERVER_PYTHON}"
ADD_PYTHON: Final = (
    f"cp -a /share/python {PYTHON_PREFIX}; "
    f"ln -s {PYTHON_PREFIX}/bin/python{SERVER_PYTHON} /usr/local/bin"
)
"""Leaves a machine as the manual's commands with micromamba would, for which it has no network."""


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


def build_python_command(version: str, target: Path, prefix: str, cache: Path) -> list[str | Path]:
    """Return a command that puts conda-forge's Python into `target`, for a system that will have that folder at `prefix`.

    Unlike the host's interpreter, that build brings its own libraries. It takes micromamba to install for another prefix.
    """
    return [
        *("micromamba", "create", "--quiet", "--yes", "--root-prefix", cache),
        *("--prefix", target, "--relocate-prefix", prefix),
        *("--override-channels", "--channel", "conda-forge", f"python={version}"),
    ]


def provide_python(host: Host) -> None:
    """Put the server's Python into /share/python, from where `ADD_PYTHON` copies it."""
    require_program("micromamba")
    log(f"fetching Python {SERVER_PYTHON}")
    target, cache = host.share / "python", host.folder / "conda"
    host.run(*build_python_command(SERVER_PYTHON, target, PYTHON_PREFIX, cache))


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
        _download_dependencies(host, source, DEBIAN_PYTHON if release is OLD else SERVER_PYTHON)


def _download_dependencies(host: Host, source: Path, python: str) -> None:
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
        *("--only-binary=:all:", f"--python-version={python}"),
        *(f"--platform={tag}_{platform.machine()}" for tag in tags),
        *project["build-system"]["requires"],
        f"{source}[server]",
        # Only older Pythons need this, and pip evaluates such conditions for the host's Python.
        "typing-extensions",
    )
