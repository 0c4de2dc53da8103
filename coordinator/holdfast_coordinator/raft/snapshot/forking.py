"""Starts the snapshot subprocess as a fork of the node, and watches its memory and its progress.

    time 0   between two log entries, the node forks and goes on serving
    time 1   the child gives up the node's signal handlers, sockets, files and directory lock
    time 2   it encodes its copy of the state into a file in memory
    time 3   it executes the snapshot program (compactor.py), which frees that copy

The child lacks the node's other threads, so their locks stay locked (D23 in docs/internals/engine.md). Until time 3 it therefore
must not log, import, call RocksDB or TLS, or collect garbage, whose finalizers might. A child that hangs anyway is killed.
"""

from __future__ import annotations

import fcntl
import gc
import os
import selectors
import signal
import tempfile
import warnings
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NoReturn

from holdfast_coordinator.process import parents
from holdfast_coordinator.raft.errors import SnapshotError
from holdfast_coordinator.raft.snapshot.memory_limits import (
    find_memory_limits,
    prefer_as_oom_victim,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

CAPTURE_DESCRIPTOR: Final = 3
"""The descriptor from which the snapshot program reads the encoded state."""

IDLE_SECONDS_MAX: Final = 30.0
"""How long the subprocess may use no CPU time and move no data before it is killed. Only Linux reports that."""

GROWTH_BYTES_PER_SECOND_MAX: Final = 4 << 30
"""The assumed top speed of allocation. Memory is measured again before the headroom can be used up at this speed."""

POLL_SECONDS_MIN: Final = 0.005
POLL_SECONDS_MAX: Final = 1.0
OUTPUT_BYTES_MAX: Final = 1 << 16


class ForkedProcess:
    """A fork of the node that serializes its state with `encode`, and then executes `command` to write the snapshot.

    The constructor raises `OSError` if it cannot fork. Call `communicate` exactly once, on any thread.
    """

    def __init__(self, command: Sequence[str], encode: Callable[[], bytes]) -> None:
        self.returncode: int | None = None
        parents.find_prctl()  # the child must not import
        with ExitStack() as ours, ExitStack() as until_forked:
            their_input, self._input = os.pipe()
            until_forked.callback(os.close, their_input)
            ours.callback(os.close, self._input)
            self._output, their_output = os.pipe()
            until_forked.callback(os.close, their_output)
            ours.callback(os.close, self._output)
            capture = _create_file_in_memory()
            until_forked.callback(os.close, capture)
            # A signal to the child would reach the node's event loop, through the descriptor that wakes the loop.
            mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
            until_forked.callback(signal.pthread_sigmask, signal.SIG_SETMASK, mask)
            until_forked.callback(gc.enable if gc.isenabled() else gc.disable)
            gc.disable()
            # Python warns of any fork with threads.
            until_forked.enter_context(
                warnings.catch_warnings(action="ignore", category=DeprecationWarning)
            )
            self.pid = os.fork()
            if self.pid == 0:
                _run_child(command, encode, (their_input, their_output, their_output, capture))
            self._pipes = ours.pop_all()

    def kill(self) -> None:
        """Kill the process, unless it has ended."""
        if self.returncode is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)

    def communicate(self, line: bytes) -> bytes:
        """Send `line`, wait for the end of the process, and return its output.

        Raises:
            SnapshotError: The process was killed, because it made no progress or memory ran short.
            OSError: A pipe has failed.
        """
        try:
            with self._pipes:
                with suppress(BrokenPipeError):  # the output says why the process has ended
                    os.write(self._input, line)
                return self._read_output()
        except BaseException:
            self.kill()
            raise
        finally:
            self.returncode = 0  # also if the node has inherited an ignored SIGCHLD
            with suppress(ChildProcessError):
                self.returncode = os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])

    def _read_output(self) -> bytes:
        limits = find_memory_limits()  # each time, because a limit can change while the node runs
        output, progress, idle_seconds = b"", list[bytes](), 0.0
        with selectors.DefaultSelector() as selector:
            selector.register(self._output, selectors.EVENT_READ)
            while idle_seconds < IDLE_SECONDS_MAX:
                seconds = POLL_SECONDS_MAX
                for limit in limits:
                    if (headroom := limit.measure_headroom()) < 0:
                        raise SnapshotError(
                            f"the node killed the snapshot subprocess, because less than {limit.reserve_bytes >> 20} MiB "
                            f"of the memory limit of {limit.bytes_max >> 20} MiB ({limit.directory}) were free; raise that limit"
                        )
                    seconds = min(
                        seconds, max(headroom / GROWTH_BYTES_PER_SECOND_MAX, POLL_SECONDS_MIN)
                    )
                if selector.select(seconds):
                    if not (piece := os.read(self._output, OUTPUT_BYTES_MAX)):
                        return output
                    output = (output + piece)[-OUTPUT_BYTES_MAX:]
                # Waits are summed instead of reading a clock, so that a pause of the whole machine does not count.
                before, progress = progress, _read_progress(self.pid)
                idle_seconds = idle_seconds + seconds if progress and progress == before else 0.0
        raise SnapshotError(
            f"the node killed the snapshot subprocess, because it made no progress for {IDLE_SECONDS_MAX:.0f} s; check the disk"
        )


def _run_child(
    command: Sequence[str], encode: Callable[[], bytes], descriptors: Sequence[int]
) -> NoReturn:
    try:
        _keep_only(descriptors)
        for number in signal.valid_signals():
            if callable(signal.getsignal(number)):
                signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        parents.request_signal_on_parent_death(signal.SIGKILL)
        prefer_as_oom_victim()
        with open(CAPTURE_DESCRIPTOR, "wb", closefd=False) as file:
            file.write(encode())
            file.seek(0)
        os.execvp(command[0], list(command))  # noqa: S606 - the host's own command  # nosec B606
    except BaseException as error:  # noqa: BLE001 - the node logs this output
        os.write(2, f"{command[0]} was not started: {error!r}".encode(errors="replace"))
    finally:
        os._exit(1)


def _keep_only(descriptors: Sequence[int]) -> None:
    """Renumber `descriptors` from 0, and close all others."""
    count = len(descriptors)
    for target, source in enumerate(
        [fcntl.fcntl(each, fcntl.F_DUPFD, count) for each in descriptors]
    ):
        os.dup2(source, target)
    end = os.sysconf("SC_OPEN_MAX")
    with suppress(
        OSError
    ):  # some builds of Python try every number, and the limit can be a billion
        end = 1 + max(map(int, os.listdir("/proc/self/fd")))  # noqa: PTH208 - only the names
    os.closerange(count, end)


def _create_file_in_memory() -> int:
    if hasattr(os, "memfd_create"):
        return os.memfd_create("capture")
    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())


def _read_progress(pid: int) -> list[bytes]:
    """Return the counters of a process's page faults, CPU time, reads and writes, as far as the system reports them."""
    counters: list[bytes] = []
    with suppress(OSError):
        counters += Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[7:13]
        counters.append(Path(f"/proc/{pid}/io").read_bytes())
    return counters
