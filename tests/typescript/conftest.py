"""One build of the TypeScript client for each test run, and a project outside the checkout that has installed its package."""

from __future__ import annotations

import fcntl
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from kit.requirements import cannot_run

ROOT = Path(__file__).parents[2]
QUIET = ("--prefer-offline", "--no-audit", "--no-fund")
TSC_OPTIONS = ("--strict", "--module", "node16", "--target", "es2022", "--skipLibCheck")


@pytest.fixture(scope="session")
def run_program(external_programs):
    """Return a function that runs a command in a folder, requires success, and returns the output."""
    if not shutil.which("npm"):
        cannot_run("lock_clients", "npm is not installed")

    def run(folder, *command, **variables):
        ended = subprocess.run(  # noqa: S603 - our own commands
            command,
            cwd=folder,
            env=os.environ | variables,
            capture_output=True,
            text=True,
            timeout=110,
            check=False,
        )
        assert ended.returncode == 0, ended.stdout + ended.stderr
        return ended.stdout

    return run


@pytest.fixture(scope="session")
def package(tmp_path_factory, run_program, package_index):
    """Return a built copy of the client's folder. The first worker that needs it builds it, and the project beside it."""
    base = tmp_path_factory.getbasetemp()
    shared = base.parent if "PYTEST_XDIST_WORKER" in os.environ else base
    folder = shared / "typescript" / "client" / "typescript"
    with (shared / "typescript.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / "ready").exists():
            shutil.rmtree(folder.parents[1], ignore_errors=True)
            built = shutil.ignore_patterns("node_modules", "dist", "*.tgz")
            shutil.copytree(ROOT / "client" / "typescript", folder, ignore=built)
            (folder.parents[1] / "docs").symlink_to(ROOT / "docs")
            run_program(folder, "npm", "ci", *QUIET)
            run_program(folder, "npm", "pack")  # checks the types, and builds
            build_project(folder, run_program)
            (folder / "ready").touch()
    return folder


@pytest.fixture(scope="session")
def project(package):
    """Return the project, which has `programs/` and the compiled examples of the guide."""
    return package.parents[1] / "project"


def build_project(package, run_program):
    project = package.parents[1] / "project"
    shutil.copytree(Path(__file__).parent / "programs", project)
    (project / "package.json").write_text("{}")
    (archive,) = package.glob("*.tgz")
    run_program(project, "npm", "install", *QUIET, archive)
    guide = (ROOT / "docs" / "guide" / "typescript.md").read_text()
    handler, locks = re.findall(r"^```ts\n(.*?)^```$", guide, re.MULTILINE | re.DOTALL)
    (project / "handler.mts").write_text(handler)
    (project / "locks.mts").write_text(locks)
    tools = package / "node_modules"
    schema = ROOT / "coordinator" / "holdfast_coordinator" / "http" / "openapi.yaml"
    run_program(project, tools / ".bin" / "openapi-typescript", schema, "--output", "api.d.mts")
    types = ("--typeRoots", tools / "@types", "--types", "node")
    run_program(project, tools / ".bin" / "tsc", *TSC_OPTIONS, *types, *project.glob("*.?ts"))
