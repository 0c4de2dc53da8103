"""The snapshot subprocess, which replays the journal onto the previous snapshot.

* It reads only committed entries and writes one temporary file, and a temporary directory for attachments. It changes no
  other file and holds no lock or socket, so its failure cannot damage the node's files (D1 and D23 in docs/internals/engine.md).
* It exits when its standard input closes, and therefore with its parent. On Linux the kernel ends it at once: at its low
  priority it might notice only after it has written into a data directory that was emptied meanwhile.
* It replays a bounded amount of log, at the job's CPU priority (steps.py), so its snapshot may end before the job's last entry.
* It is the OOM killer's first choice. The node keeps it within the memory limit of their
  container (memory_limits.py); without such a limit, it bounds its own address space.

The protocol:

    parent   starts it, writes one line of JSON (`SnapshotJob`), keeps the pipe open
    child    reads, replays, writes, syncs, reads back, checks
    child    writes one line of JSON: {"index", "term", "length", "digest", "peak_mib"}, or {"error", "damaged"}

The caller supplies the state machine as a `Replayer`.
"""

from __future__ import annotations

import contextlib
import gc
import json
import math
import os
import re
import select
import signal
import sys
import threading
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, cast, runtime_checkable

from holdfast_coordinator.process.parents import request_signal_on_parent_death
from holdfast_coordinator.raft.core.messages import (
    ENTRY_ADMIT,
    ENTRY_APPLICATION,
    ENTRY_MEMBERS,
    ENTRY_NO_OP,
    MessageError,
    decode_members_entry,
)
from holdfast_coordinator.raft.errors import AttachmentsDamaged, SnapshotError
from holdfast_coordinator.raft.membership.configuration import (
    Configuration,
    build_snapshot_payload,
    split_snapshot_payload,
)
from holdfast_coordinator.raft.snapshot import attachments
from holdfast_coordinator.raft.snapshot.memory_limits import find_memory_limits
from holdfast_coordinator.raft.snapshot.snapshots import (
    SnapshotFileError,
    SnapshotInfo,
    SnapshotStore,
    file_name,
    write_snapshot,
)
from holdfast_coordinator.raft.snapshot.steps import ENTRY_OVERHEAD_BYTES, IDLE_NICENESS
from holdfast_coordinator.raft.storage.disk import DIRECTORY_MODE, OsDirectory
from holdfast_coordinator.raft.storage.journal_reader import (
    EntriesUnavailable,
    read_committed_entries,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_coordinator.raft.storage.disk import Directory
    from holdfast_coordinator.raft.storage.segments import Entry

ADDRESS_SPACE_BYTES_MAX = 8 << 30
"""The address space limit where no control group limits memory: several times what the largest state needs."""
STEP_PARAMETER = "step"
"""The job parameter that holds the snapshot's `bytes_max` and `niceness`. Older nodes omit it, and older subprocesses ignore it."""
OOM_SCORE_MAX = "1000"
JOB_BYTES_MAX = 1 << 16
EXIT_OK, EXIT_FAILED, EXIT_PARENT_GONE = 0, 1, 3
JOB_VERSION = 2
"""The version of the job format that a node sends to its snapshot subprocess.

The installed program may be replaced while the node runs, and an older program must reject a newer node's job. Version
1 skipped unreadable entries and would snapshot the wrong state; it exits on the unknown `version` field.
"""


class Replayer(Protocol):
    """The state machine onto which log entries are replayed to build a snapshot."""

    def apply(self, index: int, term: int, payload: bytes) -> None:
        """Apply one committed log entry to the state."""

    def snapshot(self) -> bytes:
        """Serialize the state canonically, so that equal states give equal bytes."""


@runtime_checkable
class AttachingReplayer(Protocol):
    """A `Replayer` that keeps part of its state in attachments (attachments.py).

    It may add, replace and remove files in the directory that it is given, but must not modify one or reuse its name. Its methods
    raise `AttachmentsDamaged` if an existing file is corrupt.
    """

    def open_attachments(self, directory: Path) -> None:
        """Use a copy of the previous snapshot's attachments; called before the replay, if there are any."""

    @property
    def needs_attachments(self) -> bool:
        """Whether the snapshot of the current state has attachments."""

    @property
    def unstored_bytes(self) -> int:
        """The bytes of memory that `write_attachments` would free by moving state to disk."""

    def write_attachments(self, directory: Path, index: int) -> None:
        """Bring the attachments up to date and close them; called after the replay and before `snapshot`."""


@dataclass(frozen=True, slots=True)
class SnapshotJob:
    """A node's request to its snapshot subprocess; `parameters` are passed on to the `Replayer`."""

    data_dir: str
    directory_id: str
    cluster: str
    base: int
    """The log index of the snapshot to start from, or 0 to replay from the first entry."""
    index: int
    """The index of the last entry that may be replayed, which must be committed and durable."""
    term: int
    """The term of the last entry to replay."""
    output: str
    """The name of the temporary file to write the snapshot to."""
    parameters: dict[str, Any]
    version: int = 1
    """The job format version of the requesting node."""

    def to_json(self) -> str:
        """Serialize the job as one line of JSON."""
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, line: str) -> SnapshotJob:
        """Parse a job from JSON, raising `ValueError` or `TypeError` if it is invalid or too new."""
        job = cls(**json.loads(line))
        if job.version > JOB_VERSION:
            raise ValueError(
                f"snapshot job version {job.version} is not supported: the running node is of a newer version than the "
                "installed program; reinstall that version or restart the node"
            )
        return job


def build_snapshot(
    files: Directory,
    job: SnapshotJob,
    new_replayer: Callable[[dict[str, Any], bytes | None], Replayer],
) -> SnapshotInfo:
    """Build the job's snapshot in a temporary file, raising `SnapshotError` on failure."""
    try:
        store = SnapshotStore(files, cluster=job.cluster, life=0)
        # The entries come first, so that the state reuses the memory in which whole segments were read.
        entries = read_committed_entries(
            files,
            bytes.fromhex(job.directory_id),
            # Without a snapshot, `base` is 0 and the replay starts at entry 1.
            after=job.base,
            through=job.index,
            through_term=job.term,
        )
        manifest, members, state = _load_base(store, job, new_replayer)
        index, term, members = _replay_step(job, state, entries, members)
        # A simulated disk may lack subdirectories; there, the payload holds everything.
        can_attach = isinstance(files, OsDirectory) and isinstance(state, AttachingReplayer)
        if can_attach and (attaching := cast("AttachingReplayer", state)).needs_attachments:
            directory = store.attachments_path(job.output)
            directory.mkdir(DIRECTORY_MODE, exist_ok=True)
            attaching.write_attachments(directory, index)
            manifest = attachments.seal_directory(directory, manifest)
        payload = build_snapshot_payload(members, state.snapshot())
        return write_snapshot(
            files,
            job.output,
            cluster=job.cluster,
            index=index,
            term=term,
            payload=attachments.prepend_manifest(manifest, payload),
        )
    except (EntriesUnavailable, MessageError, SnapshotFileError, OSError, ValueError) as error:
        raise SnapshotError(f"no snapshot of entry {job.index} could be taken: {error}") from error


def _replay_step(
    job: SnapshotJob, state: Replayer, entries: list[Entry], members: Configuration | None
) -> tuple[int, int, Configuration | None]:
    """Apply and remove `entries` until the job's memory budget is used. Return the resulting log index, term and membership."""
    room = job.parameters.get(STEP_PARAMETER, {}).get("bytes_max", math.inf)
    attaching = state if isinstance(state, AttachingReplayer) else None
    index, term = job.index, job.term
    entries.reverse()
    while entries:
        command, index, term = entries.pop()
        if command[:1] == ENTRY_APPLICATION:
            state.apply(index, term, command[1:])
        elif command[:1] == ENTRY_MEMBERS:
            members = decode_members_entry(index, command)
        elif command != ENTRY_NO_OP and command[:1] != ENTRY_ADMIT:
            raise EntriesUnavailable(f"log entry {index} is of an unknown type")
        room -= len(command) + ENTRY_OVERHEAD_BYTES
        if attaching is not None and attaching.unstored_bytes >= room:
            entries.clear()
    return index, term, members


def _load_base(
    store: SnapshotStore,
    job: SnapshotJob,
    new_replayer: Callable[[dict[str, Any], bytes | None], Replayer],
) -> tuple[attachments.Manifest, Configuration | None, Replayer]:
    """Load the job's previous snapshot, with a copy of its attachments in the temporary directory."""
    if not job.base:
        return (), None, new_replayer(job.parameters, None)
    try:
        manifest, payload = attachments.split_manifest(store.load(job.base)[1])
    except SnapshotFileError as error:
        raise AttachmentsDamaged.because(f"{store.path(job.base)}: {error}") from error
    members, payload = split_snapshot_payload(payload)
    state = new_replayer(job.parameters, payload)
    if manifest:
        directory = store.attachments_path(job.output)
        attachments.clone_directory(
            store.attachments_path(file_name(job.base)), manifest, directory
        )
        cast("AttachingReplayer", state).open_attachments(directory)
    return manifest, members, state


def main(new_replayer: Callable[[dict[str, Any], bytes | None], Replayer]) -> int:
    """Run the snapshot job given on standard input. On success, exit the process directly; on failure, return the exit code."""
    _limit_own_resources()
    request_signal_on_parent_death(signal.SIGKILL)
    job = SnapshotJob.from_json(_read_job_line())
    # Nothing follows the job, so a readable pipe has been closed.
    if select.select([0], [], [], 0)[0]:
        return EXIT_PARENT_GONE
    os.nice(job.parameters.get(STEP_PARAMETER, {}).get("niceness", IDLE_NICENESS))
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    states: list[Replayer] = []

    def build_and_keep_state(parameters: dict[str, Any], payload: bytes | None) -> Replayer:
        states.append(new_replayer(parameters, payload))
        return states[0]

    try:
        info = build_snapshot(OsDirectory(Path(job.data_dir)), job, build_and_keep_state)
    except (SnapshotError, MemoryError) as error:
        damaged = {"damaged": True} if isinstance(error, AttachmentsDamaged) else {}
        _print_result({"error": str(error) or "out of memory", **damaged})
        return EXIT_FAILED
    _print_result({**asdict(info), "digest": info.digest.hex(), "peak_mib": _read_peak_mib()})
    os._exit(EXIT_OK)  # freeing the state object by object would add a tenth to the CPU time


def _limit_own_resources() -> None:
    # The process is short-lived and creates few reference cycles.
    gc.disable()
    os.umask(0o077)  # for the attachments
    if not find_memory_limits():
        with contextlib.suppress(ImportError, OSError, ValueError):  # not on every system
            import resource

            resource.setrlimit(resource.RLIMIT_AS, (ADDRESS_SPACE_BYTES_MAX,) * 2)
    with contextlib.suppress(OSError):  # Linux only
        Path("/proc/self/oom_score_adj").write_text(OOM_SCORE_MAX)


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
