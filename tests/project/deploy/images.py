"""Builds deploy/docker/Dockerfile with buildah, and runs the image, without a registry or a container engine.

The Dockerfile's base image is replaced by a minimal Debian of the same release, with the same version of Python in /usr/local.
Debian's files come from the mirror that apt uses on this machine, Python from conda-forge, and the wheels from pip's index.
"""

from __future__ import annotations

import json
import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
import tomllib
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from deploy_files import KIT, ROOT
from machines.software import build_python_command

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

DOCKERFILE: Final = KIT / "docker" / "Dockerfile"
PROGRAMS: Final = ("buildah", "debootstrap", "apt-get", "unshare")
STEP_SECONDS_MAX: Final = 600
"""For one step of the build. The longest, debootstrap, takes about a minute with a nearby mirror."""
DEBIAN_GLIBC_MINOR: Final = 36
"""The C library of the base image, which decides the wheels that it can use."""
TAG: Final = "holdfast"

_STORAGE: Final = '[storage]\ndriver = "vfs"\ngraphroot = "{0}/images"\nrunroot = "{0}/run"\n'
"""vfs copies each layer. That works on any file system, and leaves no mount behind if the test is killed."""


@dataclass(frozen=True)
class Image:
    """The files of a built image, and the settings of its Dockerfile."""

    root: Path
    user: str
    environ: Sequence[str]
    entrypoint: Sequence[str]
    health_check: Sequence[str]
    stop_signal: str

    def build_command(
        self,
        words: Sequence[str],
        *,
        hostname: str,
        mounts: Mapping[str, Path],
        environ: Sequence[str] = (),
    ) -> list[str]:
        """Return a command that runs `words` as PID 1 in the image, as its user, on a read-only root and without capabilities.

        `mounts` has the host's file or folder for each path in the container. All processes of the container end with the command.
        """
        user, group = self.user.split(":")
        root = str(self.root)
        steps = [
            ["hostname", hostname],
            ["mount", "--bind", root, root],
            ["mount", "-o", "remount,bind,ro", root],
            ["mount", "-t", "proc", "proc", f"{root}/proc"],
            ["mount", "-t", "tmpfs", "tmpfs", f"{root}/tmp"],  # noqa: S108 - the container's own
            *(["mount", "--bind", str(source), root + path] for path, source in mounts.items()),
        ]
        script = "\n".join([*map(shlex.join, steps), 'exec "$@"'])
        return [
            *("unshare", "--mount", "--uts", "--ipc", "--pid", "--kill-child"),
            *("sh", "-ec", script, "sh", "chroot", root),
            *("setpriv", f"--reuid={user}", f"--regid={group}", "--clear-groups"),
            # A change of the user clears the signal that --kill-child has asked for.
            *("--bounding-set=-all", "--no-new-privs", "--pdeathsig=KILL"),
            *("env", "-i", *self.environ, *environ, *words),
        ]


def find_missing_requirement() -> str | None:
    """Return why this machine cannot build the image, or None if it can."""
    if os.geteuid() != 0:
        return "not root"
    if shutil.which("micromamba") is None:
        return "micromamba is missing; install it"
    missing = [each for each in PROGRAMS if shutil.which(each) is None]
    return f"{missing[0]} is missing; run `make programs`" if missing else None


def build_image(folder: Path) -> Image:
    """Build the unchanged Dockerfile. Everything that the build writes, also buildah's storage, is in `folder`."""
    (folder / "storage.conf").write_text(_STORAGE.format(folder))
    environ = {"CONTAINERS_STORAGE_CONF": str(folder / "storage.conf"), "TMPDIR": str(folder)}

    def buildah(*words: str | Path) -> str:
        return _run("buildah", *words, environ=environ)

    (base,) = set(re.findall(r"(?m)^FROM (\S+)", DOCKERFILE.read_text()))
    python, release = re.findall(r"^python:([\d.]+)-slim-(\w+)$", base)[0]
    _bootstrap_debian(folder / "base", release)
    _run(*build_python_command(python, folder / "python", "/usr/local", folder / "conda"))
    _download_wheels(folder / "wheels", python)

    container = buildah("from", "scratch")
    buildah("add", "--quiet", container, folder / "base", "/")
    buildah("add", "--quiet", container, folder / "python", "/usr/local")
    variables = ("PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LANG=C.UTF-8")
    variables_of_pip = ("PIP_NO_INDEX=1", "PIP_FIND_LINKS=/wheels")
    buildah("config", *(f"--env={each}" for each in (*variables, *variables_of_pip)), container)
    buildah("commit", "--quiet", "--rm", "--format=docker", container, base)

    buildah(
        *("bud", "--pull-never", "--isolation=chroot", "--format=docker"),
        *(f"--volume={folder / 'wheels'}:/wheels:ro", "--file", DOCKERFILE, "--tag", TAG, ROOT),
    )
    settings = json.loads(buildah("inspect", "--type=image", TAG))["Docker"]["config"]
    return Image(
        root=folder / buildah("mount", buildah("from", "--pull-never", TAG)),
        user=settings["User"],
        environ=settings["Env"],
        entrypoint=settings["Entrypoint"],
        health_check=settings["Healthcheck"]["Test"][1:],
        stop_signal=settings["StopSignal"],
    )


def _bootstrap_debian(target: Path, release: str) -> None:
    mirrors = _run("apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian").split()
    _run(
        *("env", "--unset=TMPDIR"),  # that folder does not exist in the new system
        *("unshare", "--mount"),  # an interrupted debootstrap would leave its mounts behind
        *("debootstrap", "--variant=minbase"),
        *(release, target, *mirrors[:1]),  # without apt's lists, debootstrap has a default
    )
    shutil.rmtree(target / "var/cache/apt/archives")


def _download_wheels(target: Path, python: str) -> None:
    """Download what builds and runs Holdfast in the image, whose Python and C library may differ from this machine's."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    tags = ["manylinux2014", *(f"manylinux_2_{n}" for n in range(17, DEBIAN_GLIBC_MINOR + 1))]
    pip = (sys.executable, "-m", "pip", "--quiet")
    pins = ("--constraint", ROOT / "constraints.txt")
    # pysyncobj publishes no wheel, but is pure Python.
    _run(*pip, "wheel", "--use-pep517", *pins, "--no-deps", "--wheel-dir", target, "pysyncobj")
    _run(
        *(*pip, "download", *pins, "--dest", target, "--find-links", target),
        *("--only-binary=:all:", f"--python-version={python}"),
        *(f"--platform={tag}_{platform.machine()}" for tag in tags),
        *project["build-system"]["requires"],
        f"{ROOT}[server]",
    )


def _run(*words: str | Path, environ: Mapping[str, str] | None = None) -> str:
    done = subprocess.run(  # noqa: S603 - a fixed command
        words,
        env={**os.environ, **(environ or {})},
        capture_output=True,
        text=True,
        check=False,
        timeout=STEP_SECONDS_MAX,
    )
    assert done.returncode == 0, f"{shlex.join(map(str, words))}:\n{done.stdout}\n{done.stderr}"
    return done.stdout.strip()
