"""Fixtures that build the TypeScript client once per test run and install it in a project outside the checkout."""

from __future__ import annotations

import fcntl
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from kit.cluster import run_in_background
from kit.requirements import cannot_run

ROOT = Path(__file__).parents[2]
NPM_SETTINGS = {
    "npm_config_prefer_offline": "true",
    "npm_config_audit": "false",
    "npm_config_fund": "false",
}
PAGES = {
    "guide/typescript.md": ("locks.ts", "payments.ts", "worker.ts", "once.ts"),
}
"""The file under which each example of a page is saved."""
TSC_OPTIONS = ("--strict", "--module", "nodenext", "--target", "es2025", "--skipLibCheck")


@pytest.fixture(scope="session")
def run_program(external_programs):
    """Return a function that runs a command in a folder, requires success, and returns the output."""
    if not shutil.which("npm"):
        cannot_run("lock_clients", "npm is not installed")

    def run(folder, *command, **variables):
        ended = subprocess.run(  # noqa: S603 - our own commands
            command,
            cwd=folder,
            env=os.environ | NPM_SETTINGS | variables,
            capture_output=True,
            text=True,
            timeout=280,
            check=False,
        )
        assert ended.returncode == 0, ended.stdout + ended.stderr
        return ended.stdout

    return run


@pytest.fixture(scope="session")
def package(tmp_path_factory, run_program, package_index):
    """Return a built copy of the TypeScript client. The first pytest worker that needs it builds it and the test project."""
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
            build_project(folder, run_program)
            (folder / "ready").touch()
    return folder


@pytest.fixture(scope="session")
def project(package):
    """Return the directory of the test project, which has `programs/` and the documentation's compiled examples."""
    return package.parents[1] / "project"


@pytest.fixture(scope="module")
def endpoint(new_shared_cluster):
    cluster = new_shared_cluster(nodes=1)
    with run_in_background(cluster):
        yield cluster.endpoints


def build_project(package, run_program):
    """Install the unbuilt `package` with the guide's command, and compile the examples."""
    project = package.parents[1] / "project"
    shutil.copytree(Path(__file__).parent / "programs", project)
    shutil.copytree(ROOT / "examples" / "vitest", project, dirs_exist_ok=True)
    guide = (ROOT / "docs" / "guide" / "typescript.md").read_text()
    command = re.search(r"^npm install .*", guide, re.MULTILINE)[0]
    run_program(project, "sh", "-c", command.replace("/path/to/holdfast", str(package.parents[1])))
    for page, names in PAGES.items():
        text = (ROOT / "docs" / page).read_text()
        examples = re.findall(r"^```ts\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
        for name, example in zip(names, examples, strict=True):
            (project / name).write_text(example)
    schema = ROOT / "coordinator" / "holdfast_coordinator" / "http" / "openapi.yaml"
    run_program(project, "node_modules/.bin/openapi-typescript", schema, "--output", "api.d.mts")
    # The project's own TypeScript is version 5, which only that generator needs. The package has the latest.
    tools = package / "node_modules"
    types = ("--typeRoots", tools / "@types", "--types", "node")
    run_program(project, tools / ".bin" / "tsc", *TSC_OPTIONS, *types, *project.glob("*.*ts"))
    for name in ("payments.test.js", "vitest.config.js", "holdfast.setup.js"):
        (project / name).unlink()  # Vitest reads the sources
    # A killed worker's keys wait for its lease, so that is shorter.
    mock = (
        'host: "127.0.0.1", port: process.env.STRIPE_PORT, protocol: "http", maxNetworkRetries: 0'
    )
    changes = {"connect()": "connect(undefined, { ttlMs: 4000 })", "timeout: 20_000": mock}
    copy_with_changes(project / "payments.js", changes | {"sk_test_none": "sk_test_node"})
    copy_with_changes(project / "worker.js", {"./payments.js": "./payments_on_mock.js"})


def copy_with_changes(path, changes):
    text = path.read_text()
    for old, new in changes.items():
        assert old in text
        text = text.replace(old, new)
    path.with_stem(f"{path.stem}_on_mock").write_text(text)
