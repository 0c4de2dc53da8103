"""Tests that follow the README as a new user would: its first program, each store address, and its commands in order."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from holdfast_coordinator.local_cluster import find_free_ports
from kit.waiting import WITHIN_SECONDS

if TYPE_CHECKING:
    from collections.abc import Iterator

ROOT = Path(__file__).parents[3]
README = (ROOT / "README.md").read_text()
PROGRAM = re.findall(r"^```python\n(.*?)^```$", README, re.MULTILINE | re.DOTALL)[0]
DEPLOYMENT = (ROOT / "docs/operations/deployment.md").read_text().partition("\n## ")[0]
"""The first commands of the page to which the README sends a reader for production."""
COMMANDS = [
    line.partition("  #")[0].strip()
    for block in re.findall(r"^```sh\n(.*?)^```$", README + DEPLOYMENT, re.MULTILINE | re.DOTALL)
    for line in block.splitlines()
]
ADDRESSES = dict(re.findall(r"^\| ([\w ]+) \| `(\w+://.*?)` \|", README, re.MULTILINE))
FIRST_ADDRESS = "sqlite:///{Path(__file__).parent}/locks.db"
CHARGED = "charging the customer\n"
REFUSED = "another worker has the lock; try again later\n"

CHARGE = 'print("charging the customer")'
PAUSING_PROGRAM = PROGRAM.replace(CHARGE, f"{CHARGE}; input()")
"""Waits for a line of input between the charge and the receipt, where only the lock prevents a second charge."""


def run_in_this_process(program: str) -> None:
    names: dict = {"__file__": str(Path("pay.py").absolute())}
    try:
        exec(compile(program, "pay.py", "exec", dont_inherit=True), names)  # noqa: S102 - our own page
    finally:
        if "hf" in names:
            names["hf"].close()


@contextlib.contextmanager
def start_worker(program: str, folder: Path) -> Iterator[subprocess.Popen[str]]:
    """Save `program` in `folder`, and start it in a working directory of its own."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    (script := folder / "pay.py").write_text(program)
    command = [sys.executable, "-u", "-W", "error", str(script)]
    elsewhere = tempfile.mkdtemp(dir=folder)
    with subprocess.Popen(command, cwd=elsewhere, text=True, **pipes) as worker:  # noqa: S603 - our own page
        try:
            yield worker
        finally:
            worker.kill()


@pytest.mark.slow
def test_first_program_charges_once_when_two_processes_compete(tmp_path: Path) -> None:
    with start_worker(PAUSING_PROGRAM, tmp_path) as first:
        assert first.stdout.readline() == CHARGED
        with start_worker(PROGRAM, tmp_path) as second:
            assert (second.communicate()[0], second.returncode) == (REFUSED, 0)
        assert (first.communicate("\n")[0], first.returncode) == ("", 0)
    assert len(list(tmp_path.glob("payment-*"))) == 1


@pytest.mark.slow
def test_program_of_the_home_page_lets_one_of_two_workers_in(tmp_path: Path) -> None:
    page = (ROOT / "docs/index.md").read_text()
    blocks = dict(re.findall(r"^```(\w+)\n(.*?)^```$", page, re.MULTILINE | re.DOTALL))
    admitted, refused = blocks["text"].splitlines(keepends=True)
    program = blocks["python"].replace("time.sleep(5)", "input()")
    with start_worker(program, tmp_path) as first:
        assert first.stdout.readline() == admitted
        with start_worker(program, tmp_path) as second:
            assert (second.communicate()[0], second.returncode) == (refused, 0)
        assert (first.communicate("\n")[0], first.returncode) == ("", 0)


@pytest.mark.parametrize(
    ("store", "fixture"),
    [
        ("memory", None),
        ("SQLite", None),
        pytest.param("PostgreSQL", "postgres_url", marks=pytest.mark.needs("postgres_server")),
        pytest.param("MySQL or MariaDB", "mariadb_url", marks=pytest.mark.needs("mariadb_server")),
        pytest.param("Redis", "redis_url", marks=pytest.mark.needs("redis_server")),
        pytest.param("a cluster", "cluster_endpoints", marks=pytest.mark.needs("node_processes")),
    ],
)
def test_first_program_charges_once_with_each_address_of_the_table(
    store: str,
    fixture: str | None,
    request: pytest.FixtureRequest,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """The README's first program must charge only once on every lock store, although three workers run it.

    The second worker runs after the first has charged but before it has written the receipt. The third runs afterwards.
    """
    address = ADDRESSES[store].replace("/var/lib/shop", str(tmp_path))
    if fixture:  # the table's scheme, with the place of the test's server
        place = request.getfixturevalue(fixture).partition("://")[2]
        address = f"{address.partition('://')[0]}://{place}"
    assert FIRST_ADDRESS in PROGRAM
    program = PROGRAM.replace(FIRST_ADDRESS, address)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("builtins.input", lambda: run_in_this_process(program))
    run_in_this_process(PAUSING_PROGRAM.replace(FIRST_ADDRESS, address))
    run_in_this_process(program)
    assert capsys.readouterr().out == CHARGED + REFUSED


STAND_INS = {
    # The environment of the tests has all of this. `tools/first_minute.sh clone` runs the real installation.
    "make install": 'ln -s "$TEST_VENV" .venv',
    # Other tests run the demo.
    "make demo": "true",
    "make test": "true",
    # The first terminal.
    "holdfast up": "mkfifo up; holdfast up > up & exec 3< up; grep -m 1 ^ready <&3",
}
PRELUDE = """
set -e
trap 'kill $(jobs -p) 2> /dev/null || true; wait' EXIT
sudo() { DESTDIR=$PWD/machine "$@"; }
holdfast() {
  case $1 in
    up) exec holdfast "$@" ;;
    doctor | found) command holdfast "$1" --help > /dev/null && echo "$1 asks $HOLDFAST_ENDPOINTS" ;;
    *) command holdfast "$@" ;;
  esac
}
"""
"""install.sh only writes its files, below a folder.

tests/coordinator/bundles/test_cluster.py starts such nodes, and runs `doctor` on them."""


@pytest.mark.usefixtures("node_processes", "external_programs")
def test_commands_work_in_the_order_given(tmp_path: Path) -> None:
    for name in ("client", "coordinator", "pyproject.toml", "README.md", "LICENSE"):
        (tmp_path / name).symlink_to(ROOT / name)
    (tmp_path / "pay.py").write_text(PROGRAM)
    defaults = [str(base + node) for base in (7600, 7700, 7800) for node in (1, 2, 3)]
    ports = dict(zip(defaults, find_free_ports(len(defaults)), strict=True))

    def move_ports(text: str) -> str:
        return re.sub(r"(?<=127\.0\.0\.1:)\d+", lambda port: str(ports[port[0]]), text)

    (tmp_path / "cluster.yml").write_text(move_ports((ROOT / "cluster.yml").read_text()))
    environ = {
        "PATH": os.defpath,
        "HOME": str(tmp_path),
        "TEST_VENV": sys.prefix,
        "HOLDFAST_ENDPOINTS": move_ports(ADDRESSES["a cluster"]),
        "PIP_NO_INDEX": "1",
        "PIP_NO_BUILD_ISOLATION": "0",  # to pip, 0 means that the option is given
    }
    script = PRELUDE + "\n".join(STAND_INS.get(each, each) for each in COMMANDS)
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(  # noqa: S603 - our own page
        ["/bin/bash", "-c", script], cwd=tmp_path, env=environ, text=True, process_group=0, **pipes
    ) as shell:
        try:
            output, _ = shell.communicate(timeout=2 * WITHIN_SECONDS)
        except subprocess.TimeoutExpired:
            os.killpg(shell.pid, signal.SIGKILL)
            raise
    assert shell.returncode == 0, output
    for printed in (CHARGED, "I hold the lock\n", "doctor asks https://a.example:7601,"):
        assert printed in output
    assert list((tmp_path / "holdfast-cluster" / "n1").glob("holdfast_locks-*.whl"))
    assert (tmp_path / "machine" / "etc" / "holdfast" / "cluster.yml").exists()


def test_finding_of_the_checker_is_the_one_that_its_guide_shows() -> None:
    """tests/testing/test_checker_page.py compares the guide with the checker's real output."""
    (finding,) = re.findall(r"^```text\n.*?^```$", README, re.MULTILINE | re.DOTALL)
    assert finding in (ROOT / "docs/guide/testing_workers.md").read_text()
