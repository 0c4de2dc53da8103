"""Create a virtual environment on the newest Python that pyproject.toml declares, for `make newest`.

If the machine lacks that Python version, it is installed from conda-forge next to the environment.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[1]
CONDA_PROGRAMS: Final = ("micromamba", "mamba", "conda")
UV: Final = (sys.executable, "-m", "uv")


def read_newest_version(pyproject: str) -> str:
    """Return the highest Python version in the classifiers, such as `3.14`."""
    classifiers = "\n".join(tomllib.loads(pyproject)["project"]["classifiers"])
    minors = re.findall(r"^Programming Language :: Python :: 3\.(\d+)$", classifiers, re.MULTILINE)
    return f"3.{max(map(int, minors))}"


def find_interpreter(version: str) -> str | None:
    """Return an installed CPython of exactly this version, or None. The search through uv never downloads one."""
    found = subprocess.run(  # noqa: S603 - commands of this file
        [*UV, "python", "find", "--system", "--no-project", f"cpython@{version}"],
        capture_output=True,
        text=True,
        check=False,
    )
    return found.stdout.strip() if found.returncode == 0 else None


def install_interpreter(version: str, prefix: Path) -> str:
    """Install conda-forge's Python into `prefix` unless it is there, and return its path."""
    python = prefix / "bin" / f"python{version}"
    if python.exists():
        return str(python)
    remedy = f"Put python{version} on the PATH"
    conda = next(filter(shutil.which, CONDA_PROGRAMS), None)
    if conda is None:
        sys.exit(f"make newest: Python {version} was not found. {remedy}, or install micromamba.")
    shutil.rmtree(prefix, ignore_errors=True)  # remove an older or partial installation
    create = (conda, "create", "--yes", "--quiet", "--prefix", str(prefix))
    channel = ("--channel", "conda-forge", "--override-channels")
    run(
        (*create, *channel, f"python={version}"),
        f"{conda} could not install Python {version} from conda-forge. {remedy}.",
    )
    return str(python)


def run(command: tuple[str, ...], failure: str) -> None:
    """Run a command in the repository, and exit with the message `failure` if it fails."""
    if subprocess.run(command, cwd=ROOT, check=False).returncode != 0:  # noqa: S603 - commands of this file
        sys.exit(f"make newest: {failure}")


def main() -> None:
    environment = Path(sys.argv[1]).absolute()
    version = read_newest_version((ROOT / "pyproject.toml").read_text())
    python = find_interpreter(version) or install_interpreter(
        version, environment.with_name(f"{environment.name}-python")
    )
    print(f"Setting up {sys.argv[1]} with {python}", flush=True)
    run(
        (*UV, "venv", "--quiet", "--clear", "--python", python, str(environment)),
        f"{python} could not create {environment}. Correct the error above.",
    )
    install = (*UV, "pip", "install", "--quiet", "--python", str(environment))
    packages = ["--editable", ".[server,ledger]", "--editable", "jepsen_like"]
    # The tests' helpers import the server, but no test of `make newest` starts a node.
    excluded = environment / "excluded.txt"
    excluded.write_text("rocksdict\n")
    packages += ["--excludes", str(excluded)]
    run(
        (*install, *packages, "--group", "client-test", "--constraint", "constraints.txt"),
        f"the dependencies could not be installed for Python {version}. Correct the error above.",
    )


if __name__ == "__main__":
    main()
