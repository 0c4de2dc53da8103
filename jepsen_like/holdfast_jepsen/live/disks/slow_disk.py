"""A disk that can be slowed or hung under any Linux program: `python slow_disk.py CONTROL_FILE PROGRAM ARGUMENTS...`.

A seccomp filter hands each `fsync` and `fdatasync` of the program and its children to a supervisor process, which lets the call
continue after the delay in the control file. The program is unchanged and keeps the launcher's process id, so this also works for a
static binary such as etcd. It needs Linux 5.5, and no privileges.
"""

from __future__ import annotations

import ctypes
import fcntl
import functools
import math
import os
import platform
import select
import signal
import struct
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple, NoReturn

HUNG: Final = math.inf
"""The delay of a disk that does not respond until the delay is changed."""
POLL_SECONDS: Final = 0.005


class _SyscallNumbers(NamedTuple):
    seccomp: int
    fsync: int
    fdatasync: int


_SYSCALLS: Final = {"x86_64": _SyscallNumbers(317, 74, 75), "aarch64": _SyscallNumbers(277, 82, 83)}
# From linux/prctl.h, linux/seccomp.h and linux/bpf_common.h.
_PR_SET_PDEATHSIG, _PR_SET_NO_NEW_PRIVS = 1, 38
_SET_MODE_FILTER, _FLAG_NEW_LISTENER, _FLAG_CONTINUE = 1, 8, 1
_RET_USER_NOTIF, _RET_ALLOW = 0x7FC00000, 0x7FFF0000
_IOCTL_RECEIVE, _IOCTL_SEND, _NOTIFICATION_BYTES = 0xC0502100, 0xC0182101, 80
_LOAD_WORD, _JUMP_IF_EQUAL, _RETURN = 0x20, 0x15, 0x06


class SlowDisk:
    """Controls the fsync delay of a program started with `launcher`, by writing the delay to a control file."""

    def __init__(self, control: Path) -> None:
        self._control = control
        self.set_delay(0.0)

    @property
    def launcher(self) -> tuple[str, ...]:
        """Return the command prefix that runs a program with delayed syncs."""
        return sys.executable, "-I", "-S", __file__, str(self._control)

    @property
    def delayed_syncs(self) -> int:
        """Return the number of syncs that were delayed since the last `set_delay`."""
        return _tally_of(self._control).stat().st_size

    @property
    def delay(self) -> float:
        """Return the seconds by which each fsync is delayed now."""
        return float(self._control.read_text())

    def set_delay(self, seconds: float) -> None:
        """Delay each fsync by `seconds`, including those in progress."""
        _tally_of(self._control).write_bytes(b"")
        draft = self._control.with_suffix(".new")
        draft.write_text(str(seconds))
        draft.replace(self._control)


@functools.cache
def unavailable_reason() -> str | None:
    """Return why this machine cannot delay a program's syncs, or None if it can."""
    with tempfile.TemporaryDirectory() as directory:
        control = Path(directory, "disk")
        program = (sys.executable, "-I", "-S", "-c", "import os; os.fsync(0)")
        command = (*SlowDisk(control).launcher, *program)
        with control.open("rb") as file:
            trial = subprocess.run(command, stdin=file, capture_output=True, text=True, check=False)  # noqa: S603 - this interpreter
    if trial.returncode == 0:
        return None
    reason = trial.stderr.strip().rpartition("\n")[2]
    return f"a slow disk needs seccomp notifications (Linux 5.5 on x86-64 or ARM64): {reason}"


def _tally_of(control: Path) -> Path:
    return control.with_suffix(".delayed")


def _install_filter(libc: ctypes.CDLL) -> int:
    """Install a seccomp filter on fsync and fdatasync for the caller and its descendants, and return its listener descriptor."""
    numbers = _SYSCALLS[platform.machine()]
    instructions = (
        (_LOAD_WORD, 0, 0, 0),  # the number of the system call
        (_JUMP_IF_EQUAL, 2, 0, numbers.fsync),
        (_JUMP_IF_EQUAL, 1, 0, numbers.fdatasync),
        (_RETURN, 0, 0, _RET_ALLOW),
        (_RETURN, 0, 0, _RET_USER_NOTIF),
    )
    code = ctypes.create_string_buffer(
        b"".join(struct.pack("HBBI", *each) for each in instructions)
    )
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    libc.prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    listener: int = libc.syscall(numbers.seccomp, _SET_MODE_FILTER, _FLAG_NEW_LISTENER, program)
    if listener < 0:
        raise OSError(ctypes.get_errno(), f"seccomp: {os.strerror(ctypes.get_errno())}")
    return listener


def _supervise(listener: int, control: Path, parent: int) -> None:
    """Let each intercepted sync continue once it has waited for the current delay, until the program has ended."""
    waiting_since: dict[int, float] = {}
    while os.getppid() == parent:
        readable, _, _ = select.select([listener], [], [], POLL_SECONDS if waiting_since else 1.0)
        delay, now = float(control.read_text()), time.perf_counter()
        if readable:
            notification = bytearray(_NOTIFICATION_BYTES)
            with suppress(FileNotFoundError):  # a signal has interrupted the call
                fcntl.ioctl(listener, _IOCTL_RECEIVE, notification)
                waiting_since[struct.unpack_from("Q", notification)[0]] = now
            if delay:
                with _tally_of(control).open("ab") as tally:
                    tally.write(b".")
        for call in [call for call, since in waiting_since.items() if now >= since + delay]:
            del waiting_since[call]
            with suppress(FileNotFoundError):  # a signal has interrupted the call
                fcntl.ioctl(listener, _IOCTL_SEND, struct.pack("QqiI", call, 0, 0, _FLAG_CONTINUE))


def launch(control: Path, command: list[str]) -> NoReturn:
    """Fork a supervisor that delays fsyncs as the `control` file says, then replace the current process with `command`."""
    libc = ctypes.CDLL(None, use_errno=True)
    listener, parent = _install_filter(libc), os.getpid()
    if os.fork() == 0:
        libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        _supervise(listener, control, parent)
        os._exit(0)
    os.close(listener)
    os.execvp(command[0], command)  # noqa: S606 - the caller's own command


if __name__ == "__main__":
    launch(Path(sys.argv[1]), sys.argv[2:])
