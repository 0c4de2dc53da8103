"""The snapshot subprocess, which writes the state that its node has captured (forking.py).

* It writes one temporary file, and a temporary directory for attachments. It changes no other file and holds no lock or socket, so
  its failure cannot damage the node's files (D1 and D23 in docs/internals/engine.md).
* It exits when its standard input closes, and therefore with its parent. On Linux the kernel ends it at once: it might notice only
  after it has written into a data directory that was emptied meanwhile.
* It is the OOM killer's first choice. The node keeps it within the memory limit of their
  container (memory_limits.py); without such a limit, it bounds its own address space.

The protocol:

    parent   starts it with a `Capture` in a file, writes one line of JSON (`SnapshotJob`), keeps the pipe open
    child    reads, writes, syncs, reads back, checks
    child    writes one line of JSON: {"index", "term", "length", "digest", "peak_mib"}, or {"error", "damaged"}
"""

from __future__ import annotations

import contextlib
import gc
import json
import os
import re
import select
import signal
import sys
import threading
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from holdfast_coordinator.process.parents import request_signal_on_parent_death
from holdfast_coordinator.raft.errors import AttachmentsDamaged, SnapshotError
from holdfast_coordinator.raft.snapshot import attachments
from holdfast_coordinator.raft.snapshot.forking import CAPTURE_DESCRIPTOR
from holdfast_coordinator.raft.snapshot.job import Capture, SnapshotJob
from holdfast_coordinator.raft.snapshot.memory_limits import (
    find_memory_limits,
    prefer_as_oom_victim,
)
from holdfast_coordinator.raft.snapshot.snapshots import (
    SnapshotFileError,
    SnapshotInfo,
    attachments_name,
    file_name,
    write_snapshot,
)
from holdfast_coordinator.raft.storage.disk import OsDirectory

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_coordinator.raft.storage.disk import Directory

    UpdateWriter = Callable[[Path, SnapshotJob, Any], None]

ADDRESS_SPACE_BYTES_MAX = 8 << 30
"""The address space limit where no control group limits memory: several times what the largest state needs."""
JOB_BYTES_MAX = 1 << 16
EXIT_OK, EXIT_FAILED, EXIT_PARENT_GONE = 0, 1, 3


def write_capture(
    files: Directory, job: SnapshotJob, capture: Capture, write_update: UpdateWriter
) -> SnapshotInfo:
    """Write a captured state as the job's temporary snapshot, raising `SnapshotError` on failure.

    `write_update` brings a copy of the previous attachments up to date. It may add, replace and remove files, but must not modify
    one or reuse its name. It raises `AttachmentsDamaged` if a file is corrupt.
    """
    manifest = capture.manifest
    try:
        if capture.update is not None:
            directory = files.path / attachments_name(job.output)
            attachments.clone_directory(
                files.path / attachments_name(file_name(job.base)), manifest, directory
            )
            write_update(directory, job, capture.update)
            manifest = attachments.seal_directory(directory, manifest)
        payload = attachments.prepend_manifest(manifest, capture.payload)
        return write_snapshot(
            files, job.output, cluster=job.cluster, index=job.index, term=job.term, payload=payload
        )
    except (SnapshotFileError, OSError, ValueError) as error:
        raise SnapshotError(f"no snapshot of entry {job.index} could be taken: {error}") from error


def main(write_update: UpdateWriter) -> int:
    """Run the snapshot job given on standard input. On success, exit the process directly; on failure, return the exit code."""
    _limit_own_resources()
    request_signal_on_parent_death(signal.SIGKILL)
    job = SnapshotJob.from_json(_read_job_line())
    # Nothing follows the job, so a readable pipe has been closed.
    if select.select([0], [], [], 0)[0]:
        return EXIT_PARENT_GONE
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    files = OsDirectory(Path(job.data_dir))
    try:
        with os.fdopen(CAPTURE_DESCRIPTOR, "rb") as file:
            capture = msgspec.msgpack.decode(file.read(), type=Capture)
        info = write_capture(files, job, capture, write_update)
    except (SnapshotError, MemoryError) as error:
        damaged = {"damaged": True} if isinstance(error, AttachmentsDamaged) else {}
        _print_result({"error": str(error) or "out of memory", **damaged})
        return EXIT_FAILED
    _print_result({**asdict(info), "digest": info.digest.hex(), "peak_mib": _read_peak_mib()})
    os._exit(EXIT_OK)  # without freeing the state object by object


def _limit_own_resources() -> None:
    # The process is short-lived and creates few reference cycles.
    gc.disable()
    os.umask(0o077)  # for the attachments
    if not find_memory_limits():
        with contextlib.suppress(ImportError, OSError, ValueError):  # not on every system
            import resource

            resource.setrlimit(resource.RLIMIT_AS, (ADDRESS_SPACE_BYTES_MAX,) * 2)
    prefer_as_oom_victim()


def _read_peak_mib() -> int:
    """Return this subprocess's peak resident memory in MiB, or 0 if unknown. `getrusage` would include the parent's memory."""
    try:
        found = re.search(rb"VmHWM:\s*(\d+) kB", Path("/proc/self/status").read_bytes())
    except OSError:
        return 0
    return int(found[1]) >> 10 if found else 0


def _read_job_line() -> str:
    """Read the job line from standard input, unbuffered because `_exit_with_parent` reads the same pipe."""
    line = b""
    while not line.endswith(b"\n") and len(line) < JOB_BYTES_MAX:
        piece = os.read(0, JOB_BYTES_MAX)
        if not piece:
            break
        line += piece
    return line.decode()


def _exit_with_parent() -> None:
    while os.read(0, 1):
        pass
    os._exit(EXIT_PARENT_GONE)


def _print_result(result: dict[str, Any]) -> None:
    sys.stdout.write(json.dumps(result) + "\n")
    sys.stdout.flush()
