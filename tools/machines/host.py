"""What a run creates on its host: one folder, one control group with all its processes, and network namespaces."""

from __future__ import annotations

import contextlib
import os
import shlex
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from long_runs import CheckFailed

COMMAND_SECONDS_MAX: Final = 1800
"""The time limit of one command, long enough for debootstrap on a slow network."""
WAIT_SECONDS_MAX: Final = 120
POLL_SECONDS: Final = 0.3
STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
PROGRAMS: Final = ("git", "ip", "nft", "nsenter", "pivot_root", "setpriv", "unshare")
GROUP_MOUNTS: Final = (Path("/sys/fs/cgroup"), Path("/sys/fs/cgroup/unified"))
"""Where the unified and the hybrid layout mount version 2 of control groups. The machines use no other hierarchy."""


class UnsuitableHost(Exception):
    """The host lacks something that the machines need; the message has the remedy."""


def wait_until(claim: str, check: Callable[[], object]) -> None:
    """Poll `check` until its result is true, and raise `CheckFailed` if that takes too long."""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not check():
        if time.monotonic() > deadline:
            raise CheckFailed(f"not true within {WAIT_SECONDS_MAX} s: {claim}")
        time.sleep(POLL_SECONDS)


class ControlGroup:
    """A new control group, whose processes can be killed together with all their descendants."""

    def __init__(self, path: Path) -> None:
        self.path = path
        path.mkdir()

    def wrap(self, *command: str | Path) -> list[str | Path]:
        """Return a command that joins this group and then executes `command`."""
        return ["sh", "-ec", 'echo $$ > "$0/cgroup.procs"; exec "$@"', self.path, *command]

    def run(self, *command: str | Path) -> subprocess.CompletedProcess[str]:
        """Run a command in this group. The result's `stdout` includes standard error."""
        try:
            return subprocess.run(  # noqa: S603 - the commands of this tool and of the manual
                self.wrap(*command),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                errors="replace",
                timeout=COMMAND_SECONDS_MAX,
                start_new_session=True,
                check=False,
            )
        except subprocess.TimeoutExpired as error:
            raise CheckFailed(str(error)) from None

    def is_empty(self) -> bool:
        return "populated 0" in (self.path / "cgroup.events").read_text()

    def remove(self) -> None:
        """Kill the processes of this group and of its subgroups, and remove the groups."""
        if not self.is_empty():
            (self.path / "cgroup.kill").write_text("1")
            wait_until(f"the processes of {self.path} have ended", self.is_empty)
        for folder, _, _ in os.walk(self.path, topdown=False):
            Path(folder).rmdir()


class Host:
    """The host's side of a run. The folder's unique name also names the control group and the namespaces."""

    def __init__(self, folder: Path, group: ControlGroup) -> None:
        self.folder = folder
        self.group = group
        self.share = folder / "share"
        """The folder that every machine sees at /share."""
        self.share.mkdir()

    def run(self, *command: str | Path) -> str:
        """Run a command on the host and return its output. Raise `CheckFailed` if it fails."""
        result = self.group.run("env", f"TMPDIR={self.folder}", *command)
        if result.returncode != 0:
            line = shlex.join(map(str, command))
            raise CheckFailed(f"`{line}` exited with {result.returncode}:\n{result.stdout}")
        return result.stdout

    def add_namespace(self, suffix: str) -> str:
        """Create a network namespace, and return its name."""
        name = f"{self.folder.name}-{suffix}"
        self.run("ip", "netns", "add", name)
        return name


@contextlib.contextmanager
def use_host() -> Iterator[Host]:
    """Provide the host during the block, and then remove all that the run created. A stop signal raises `KeyboardInterrupt`."""
    if os.geteuid() != 0:
        raise UnsuitableHost("only root can create the machines; run this with sudo")
    for program in PROGRAMS:
        require_program(program)
    own_group = _find_own_group()
    os.umask(0o022)  # the machines' users must be able to read their root and /share
    with contextlib.ExitStack() as cleanup:
        try:
            for number in STOP_SIGNALS:
                signal.signal(number, _interrupt)
            folder = Path(tempfile.mkdtemp(prefix="holdfast-machines-"))
            cleanup.callback(shutil.rmtree, folder)
            cleanup.callback(_remove_namespaces, folder.name)
            group = ControlGroup(own_group / folder.name)
            cleanup.callback(group.remove)
            if not (group.path / "cgroup.kill").exists():
                raise UnsuitableHost("the kernel has no cgroup.kill; use Linux 5.14 or later")
            yield Host(folder, group)
        finally:
            _ignore_stop_signals()


def require_program(name: str) -> None:
    if shutil.which(name) is None:
        raise UnsuitableHost(f"{name} is not on the PATH; install it")


def _find_own_group() -> Path:
    own_path = Path("/proc/self/cgroup").read_text().partition("0::/")[2].strip()
    for mount in GROUP_MOUNTS:
        if os.access(mount / own_path / "cgroup.subtree_control", os.W_OK):
            return mount / own_path
    raise UnsuitableHost("no control group of version 2 is writable; use a host, not a container")


def _remove_namespaces(prefix: str) -> None:
    for path in Path("/run/netns").glob(f"{prefix}-*"):
        subprocess.run(["ip", "netns", "delete", path.name], check=True)  # noqa: S603, S607 - a fixed command


def _interrupt(*_: object) -> None:
    _ignore_stop_signals()
    raise KeyboardInterrupt


def _ignore_stop_signals() -> None:
    """Keep a further signal from interrupting the cleanup."""
    for number in STOP_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
