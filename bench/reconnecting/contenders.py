"""The contenders of a run: the baseline, this tree and etcd. Each is prepared once, and gets new nodes for each trial."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Collection
from pathlib import Path
from typing import Final

from measuring import FOLDER, flush_disks
from peers import etcd, etcd_fleet
from peers.holdfast_cluster import select_checkout
from peers.holdfast_fleet import run_holdfast

from reconnecting.service import Service

BASELINE_COMMIT: Final = "220c3d5d"
"""Release 0.7.0, the last one whose clients all sit on the leader."""
COMMAND_SECONDS_MAX: Final = 60.0


def _run(*command: str | Path, **variables: str) -> str:
    """Run a command with additional environment variables, and return its output."""
    environment = {**os.environ, **variables}
    return subprocess.check_output(command, env=environment, text=True, timeout=COMMAND_SECONDS_MAX)  # noqa: S603 - fixed commands


def unpack_baseline(directory: Path) -> Path:
    """Unpack `BASELINE_COMMIT` below `directory`, and return its checkout."""
    archive, checkout = directory / "baseline.tar", directory / "baseline"
    checkout.mkdir()
    folders = ("client/holdfast", "coordinator")
    _run("git", "-C", FOLDER.parent, "archive", "-o", archive, BASELINE_COMMIT, *folders)
    _run("tar", "-C", checkout, "-xf", archive)
    return checkout


def read_version(checkout: Path) -> str:
    """Return the version of the client that a process with the environment of a checkout imports."""
    program = "import holdfast; print(holdfast.__version__)"
    return _run(sys.executable, "-c", program, **select_checkout(checkout)).strip()


class Contenders:
    """The contenders that can run here.

    Attributes:
        names: Those of the wanted contenders that can run, in the given order.
        versions: The versions of their programs, by title.
        missing: For each other contender, what it lacks.
    """

    def __init__(self, wanted: Collection[str], baseline: Path | None, directory: Path) -> None:
        self._directory = directory
        self._checkouts = {"this-tree": FOLDER.parent}
        self.versions = {"Holdfast": read_version(FOLDER.parent)}
        self.missing: dict[str, str] = {}
        if "baseline" in wanted:
            self._checkouts["baseline"] = baseline or unpack_baseline(directory)
            self.versions["the baseline"] = read_version(self._checkouts["baseline"])
        if "etcd" in wanted:
            self._prepare_etcd()
        self.names = [name for name in wanted if name not in self.missing]

    def _prepare_etcd(self) -> None:
        if (reason := etcd_fleet.find_missing()) is not None:
            self.missing["etcd"] = reason
            return
        self._etcd_client, version = etcd_fleet.build_client(self._directory)
        self.versions |= {"etcd": etcd.Server().version(), "etcd's Go client": version}

    @contextlib.asynccontextmanager
    async def start(self, name: str) -> AsyncIterator[Service]:
        """Run new nodes of a contender for the duration of the block."""
        flush_disks()
        with tempfile.TemporaryDirectory(dir=self._directory) as folder:
            if name == "etcd":
                async with etcd_fleet.run_etcd(Path(folder), self._etcd_client) as peer:
                    yield peer
            else:
                async with run_holdfast(Path(folder), self._checkouts[name]) as holdfast:
                    yield holdfast
