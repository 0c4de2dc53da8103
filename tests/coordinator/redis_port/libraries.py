"""Installation of third-party lock clients, once for all test processes, into a folder that pytest keeps between runs.

Rule: if the clients cannot be installed, the tests that need them fail instead of being skipped, unless
HOLDFAST_TEST_WITHOUT names `lock_clients`.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import re
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from subprocess import PIPE, Popen, run
from typing import TYPE_CHECKING, Final

from kit.archives import unpack
from kit.requirements import cannot_run

if TYPE_CHECKING:
    from collections.abc import Sequence

PROGRAMS: Final = Path(__file__).parent / "programs"
INSTALL_SECONDS_MAX: Final = 600
TRIES: Final = 4

OLD_REDIS_PY: Final = ("redis==2.10.6",)

OVER_REDIS_PY: Final = (
    "python-redis-lock==4.0.1",
    "pottery==3.0.1",
    "redlock-py==1.0.8",
    "celery-singleton==0.3.1",
    "mmh3==5.3.2",  # of pottery
)
"""Without what they require: that is the newest redis-py, which the tests have anyway."""

REDIS_PY_WITH_TESTS: Final = ("6.4.0", "8.2.1")
"""The versions whose source distributions are fetched, because they have its tests."""

OVER_IOREDIS: Final = (
    "ioredis@6.2.0",
    "redlock5@npm:redlock@5.0.0-beta.2",
    "redlock4@npm:redlock@4.2.0",
    "redis-semaphore@6.0.0",
    "node-redisson@1.0.4",
    # What these require.
    "@ioredis/commands@2.4.0",
    "bluebird@3.7.2",
    "debug@4.4.3",
    "denque@2.1.0",
    "ms@2.1.3",
    "node-abort-controller@3.1.1",
    "redis-errors@1.2.0",
    "standard-as-callback@2.1.0",
)


@dataclass(frozen=True)
class Story:
    """One client program with its arguments.

    `installed` selects the set of packages to use. The set "old" contains only the oldest tested redis-py.
    """

    program: str
    arguments: tuple[str, ...] = ()
    installed: str = "new"

    def __str__(self) -> str:
        return " ".join((self.program, *self.arguments, self.installed))


STORIES: Final = (
    Story("redis_py.py", installed="old"),
    Story("redis_py.py"),
    Story("python_redis_lock.py"),
    Story("celery_singleton_backend.py"),
    Story("pottery_redlock.py"),
    Story("redlock_py.py"),
    *(
        Story("node_clients.cjs", (each,))
        for each in ("ioredis", "redlock5", "redlock4", "semaphore", "redisson")
    ),
)


class Libraries:
    """The third-party lock clients, installed into `folder` unless an earlier run has already put them there."""

    def __init__(self, folder: Path) -> None:
        packages = repr(
            (OLD_REDIS_PY, OVER_REDIS_PY, REDIS_PY_WITH_TESTS, OVER_IOREDIS, sys.version_info[:2])
        )
        self._target = folder / hashlib.sha256(packages.encode()).hexdigest()[:16]
        with (folder / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not self._target.exists():
                self._install(folder / "incomplete")

    def start(self, story: Story, ports: list[int]) -> Popen[str]:
        """Start the story's program with the given Redis ports as its last arguments."""
        if story.program.endswith(".cjs"):
            command, paths = "node", {"NODE_PATH": self._target / "node" / "node_modules"}
        else:
            command, paths = sys.executable, {"PYTHONPATH": self._target / story.installed}
        return Popen(  # noqa: S603 - our own programs
            [command, PROGRAMS / story.program, *story.arguments, *map(str, ports)],
            env=os.environ | {name: str(path) for name, path in paths.items()},
            stdin=PIPE,
            stdout=PIPE,
            stderr=PIPE,
            text=True,
        )

    def fault_of_redis_py(self, version: str, port: int) -> str:
        """Run redis-py's own lock tests against `port`, and return their output if they fail, or an empty string.

        Failed tests are retried, because some of them allow only half a second, which a busy machine can exceed.
        """
        chosen = ["tests/test_lock.py", "tests/test_asyncio/test_lock.py"]
        for _ in range(TRIES):
            said = self._said_by_redis_py(version, port, chosen)
            chosen = re.findall(r"^FAILED (\S+)", said, re.MULTILINE)
            if not chosen:
                break
        return said

    def _said_by_redis_py(self, version: str, port: int, chosen: list[str]) -> str:
        """Run the chosen redis-py tests once, and return their output if they fail, or an empty string."""
        source = self._target / "source" / f"redis-{version}"
        command = [sys.executable, "-m", "pytest", "-q", "-p", "no_flush", "-p", "no:cacheprovider"]
        command += ["-p", "no:schemathesis", *chosen]  # unused, and takes a second to load
        # Both, or it looks for a second server at an address of its own.
        command += [
            f"{each}=redis://127.0.0.1:{port}" for each in ("--redis-url", "--redis-mod-url")
        ]
        paths = os.pathsep.join((str(source), str(PROGRAMS)))
        done = run(  # noqa: S603 - as above
            command,
            cwd=source,
            env=os.environ | {"PYTHONPATH": paths},
            capture_output=True,
            text=True,
            check=False,
        )
        return done.stdout[-3_000:] if done.returncode else ""

    def _install(self, target: Path) -> None:
        if shutil.which("node") is None or shutil.which("npm") is None:
            cannot_run("lock_clients", "node and npm are not here")
        shutil.rmtree(target, ignore_errors=True)
        target.mkdir()
        pip = [sys.executable, "-m", "pip", "install", "--no-deps", "--no-compile", "--target"]
        source = [
            sys.executable,
            "-m",
            "pip",
            "download",
            "--no-deps",
            "--no-build-isolation",  # its metadata needs hatchling, which the tests have anyway
            "--no-binary",
            "redis",
            "-d",
        ]
        npm = ["npm", "install", "--legacy-peer-deps", "--no-audit", "--no-fund", "--prefix"]
        commands = [
            [*pip, str(target / "old"), *OLD_REDIS_PY],
            [*pip, str(target / "new"), *OVER_REDIS_PY],
            [*npm, str(target / "node"), *OVER_IOREDIS],
            *([*source, str(target / "source"), f"redis=={each}"] for each in REDIS_PY_WITH_TESTS),
        ]
        with ThreadPoolExecutor() as threads:
            for fault in threads.map(_fault_of, commands):
                if fault:
                    cannot_run("lock_clients", fault)
        for archive in list((target / "source").iterdir()):
            unpack(archive, target / "source")
            archive.unlink()
        target.rename(self._target)


def _fault_of(command: Sequence[str]) -> str:
    """Run an installation command, and return a description of its failure, or an empty string on success."""
    try:
        done = subprocess.run(  # noqa: S603 - what is listed above
            command, capture_output=True, text=True, timeout=INSTALL_SECONDS_MAX, check=False
        )
    except subprocess.TimeoutExpired:
        return f"{' '.join(command)} took more than {INSTALL_SECONDS_MAX} s"
    return f"{' '.join(command)}: {done.stderr[-500:]}" if done.returncode else ""
