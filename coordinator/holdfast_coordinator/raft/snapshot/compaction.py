"""Log compaction in the node: schedules snapshots and removes the log entries that they cover.

* The node forks between two entries (forking.py), and the child writes the snapshot (compactor.py). The node then only renames one
  file and trims the journal.
* A node may apply an entry before it is on its own disk, so the rename waits until the snapshot's last entry is durable.
* One snapshot is taken at a time. A failure is counted, logged and retried with backoff, while the node throttles new requests. A
  corrupt file starts a repair (repair.py), during which no snapshot is taken.
* A leader's snapshot or a repair supersedes the snapshot in progress.
* Some entries before the snapshot are retained, so that a slightly lagging peer needs no snapshot. They are freed once
  more than `keep_bytes` follow the snapshot, unless a member is absent.
* Entries that a connected peer still needs are retained too (`trim_journal`). Otherwise:

      time 0  a new node begins to receive a snapshot of several hundred megabytes
      time 1  the leader takes the next snapshot and trims its journal
      time 2  the entries after the first snapshot are gone, so the node needs the second, and never catches up
"""

from __future__ import annotations

import asyncio
import json
import logging
import signal
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, cast

import msgspec

from holdfast.protocol.cluster.node_report import BacklogStatus
from holdfast_coordinator.raft.core import message_filter
from holdfast_coordinator.raft.core.messages import (
    ENTRY_MEMBERS,
    ENTRY_OVERHEAD_BYTES,
    decode_members_entry,
)
from holdfast_coordinator.raft.errors import AttachmentsDamaged, SnapshotError
from holdfast_coordinator.raft.membership.configuration import build_snapshot_payload
from holdfast_coordinator.raft.ports import AttachmentHost, CapturableHost, SnapshotAge
from holdfast_coordinator.raft.snapshot.forking import ForkedProcess
from holdfast_coordinator.raft.snapshot.install_snapshot import announce_attachments
from holdfast_coordinator.raft.snapshot.job import Capture, SnapshotJob
from holdfast_coordinator.raft.snapshot.snapshots import SnapshotFileError, SnapshotInfo

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_coordinator.raft.core.kernel import Kernel
    from holdfast_coordinator.raft.snapshot.snapshots import SnapshotStore
    from holdfast_coordinator.raft.snapshot.spare_copy import SpareCopy
    from holdfast_coordinator.raft.storage.datadir import DataDirectory

log = logging.getLogger("holdfast_coordinator.raft.compaction")

DUE_BYTES_MIN = 64 << 20
"""The backlog at which a snapshot is due, unless `snapshots.after_mib` is higher. The backlog is the memory that it will free."""
URGENT_PERCENT = 110
"""The backlog, in percent of that size, from which a failed snapshot is retried early."""
AGE_STEP_PERCENT = 3
"""The precision of a snapshot's age. Every change is sent to the peers."""
DURABLE_POLL_SECONDS = 0.01
SNAPSHOT_TIMEOUT_SECONDS = 600.0
"""The timeout for the snapshot subprocess; beyond it, the process is stuck or the machine is overloaded."""
RETRY_SECONDS = 30.0
"""The delay before retrying a failed snapshot, long because a full disk or low memory tends to persist."""
RETRY_SECONDS_MAX = 300.0
"""The limit of that delay, which doubles with each consecutive failure."""
URGENT_RETRY_SECONDS = 10.0
"""The delay before retrying a failed snapshot while the backlog is urgent: short, so that throttling ends soon after a fix."""
STALLED_SECONDS = 120.0
"""The time after which a snapshot subprocess is reported as stalled. A snapshot needs a few seconds of CPU."""
JOURNAL_GROWTH_FACTOR_MAX = 4
"""How far the journal may grow for a lagging peer, as a multiple of the snapshot threshold.

With the defaults that is 256 MiB, both on disk and in memory.
"""
JOIN_AFTER_ENTRIES_MIN = 100_000
JOIN_AFTER_BYTES_MIN = 64 << 20
"""Lower bounds on the thresholds that `JOURNAL_GROWTH_FACTOR_MAX` multiplies while a peer receives a snapshot.

With small thresholds, even a short transfer could outlast the entries that the journal keeps for the peer.
"""


@dataclass(frozen=True, slots=True)
class CompactionConfig:
    """The settings that control when and how a node takes snapshots.

    Attributes:
        command: The command line of a subprocess that follows the protocol in compactor.py.
        parameters: Values passed unchanged to the subprocess.
        after_entries: The number of applied entries that triggers a snapshot. At worst, startup replays about twice as
            many, which takes a few seconds.
        after_bytes: The size of applied entries that triggers a snapshot.
        keep_entries: The maximum number of entries retained before a snapshot.
        keep_bytes: The maximum size of the entries retained before a snapshot.
        scrub_seconds: The interval between the starts of two background checksum scans (scrub.py).
    """

    command: tuple[str, ...]
    parameters: dict[str, Any] = field(default_factory=dict)
    after_entries: int = 100_000
    after_bytes: int = 64 << 20
    keep_entries: int = 10_000
    keep_bytes: int = 16 << 20
    scrub_seconds: float = 21_600


@dataclass(slots=True)
class CompactionStats:
    """Snapshot counts and timings since the node started."""

    taken: int = 0
    failed: int = 0
    superseded: int = 0
    """The number of snapshots discarded because the leader's snapshot was installed meanwhile."""
    observer: Callable[[float], None] | None = None
    """A callback that receives each snapshot's duration in seconds, including trimming the journal."""
    last_seconds: float = 0.0
    """The last snapshot's duration, including trimming the journal."""
    last_bytes: int = 0
    last_peak_mib: int = 0
    """The peak memory of the last successful subprocess, or 0 if it is unknown."""

    def counts_by_outcome(self) -> dict[str, int]:
        """Return how many snapshots were taken, failed or were superseded, keyed by that outcome."""
        return {"taken": self.taken, "failed": self.failed, "superseded": self.superseded}


def first_retained_index(journal: message_filter.Log, index: int, config: CompactionConfig) -> int:
    """Return the first log index to retain after taking a snapshot at `index`.

    The result never exceeds `index`, because the log must begin with an entry that the snapshot covers.
    """
    first = journal[0][1]
    end, size = index, 0
    while index > first and end - index < config.keep_entries:
        size += len(journal[index - first][0])
        if size > config.keep_bytes:
            break
        index -= 1
    return index


def trim_journal(kernel: Kernel, journal: Any, index: int, config: CompactionConfig) -> None:
    """Delete the log entries covered by the snapshot at `index`, except for the retained tail.

    Nothing is deleted while a peer needs those entries, unless the journal has outgrown `JOURNAL_GROWTH_FACTOR_MAX`.
    """
    start = first_retained_index(journal, index, config)
    has_joiner = kernel.has_joiner_behind_index(start)
    entries = max(config.after_entries, JOIN_AFTER_ENTRIES_MIN if has_joiner else 0)
    size = max(config.after_bytes, JOIN_AFTER_BYTES_MIN if has_joiner else 0)
    is_large = (
        len(journal) > JOURNAL_GROWTH_FACTOR_MAX * entries
        or journal.disk_bytes > JOURNAL_GROWTH_FACTOR_MAX * size
    )
    if is_large or not (has_joiner or kernel.has_follower_behind_index(start)):
        kernel.compact_log(start)


class Compactor:
    """The scheduler that runs a node's snapshot subprocess and compacts the log afterwards.

    Everything runs on the engine's event loop, except the thread that waits for the subprocess.
    """

    def __init__(
        self,
        config: CompactionConfig,
        *,
        directory: DataDirectory,
        store: SnapshotStore,
        kernel: Kernel,
        journal: Any,
        clock: Callable[[], float],
        fail: Callable[[Exception], None],
    ) -> None:
        self.stats = CompactionStats()
        self._config = config
        self._directory = directory
        self._store = store
        self._kernel = kernel
        self._journal = journal
        self._clock = clock
        self._fail = fail
        self._host = cast("CapturableHost", kernel.host)
        self._attachment_host = kernel.host if isinstance(kernel.host, AttachmentHost) else None
        self._due_bytes = max(DUE_BYTES_MIN, config.after_bytes)
        self._failure: str | None = None
        self._retry_at = self._urgent_retry_at = float("-inf")
        self._retry_seconds = RETRY_SECONDS
        self._job: SnapshotJob | None = None
        """The snapshot that has been captured and is being written."""
        self._started_at = 0.0
        self._highest_index = max(store.snapshot_indices(), default=0)
        """The newest snapshot seen on disk. If the node has skipped it as damaged, another is due at once, and replaces it."""
        self._task: asyncio.Task[SnapshotInfo | None] | None = None
        self._process: ForkedProcess | None = None
        self._is_stopped = False

    @property
    def backlog(self) -> BacklogStatus:
        """The memory held by applied entries that no snapshot covers yet, and the reason if snapshots are failing."""
        kernel, failure = self._kernel, self._failure
        if kernel.damage is not None:
            return BacklogStatus(0, self._due_bytes, None)  # a repair has its own bound
        entries = kernel.applied_index - self._last_snapshot_index()
        size = kernel.bytes_since_snapshot + ENTRY_OVERHEAD_BYTES * max(0, entries)
        if self._attachment_host is not None:
            size += self._attachment_host.unstored_bytes
        if (
            failure is None
            and self._job
            and (seconds := self._clock() - self._started_at) >= STALLED_SECONDS
        ):
            failure = f"the snapshot subprocess has been running for {seconds:.0f} s; check the disk and the CPU load"
        return BacklogStatus(size, self._due_bytes, failure)

    @property
    def age(self) -> SnapshotAge | None:
        """The age of the running or last snapshot, or None during a repair."""
        if self._kernel.damage is not None:
            return None
        if self._job is not None:
            return SnapshotAge(self._job.index, 0)
        percent = min(100, self._measure_due_percent())
        return SnapshotAge(self._last_snapshot_index(), percent - percent % AGE_STEP_PERCENT)

    def start_if_due(self) -> None:
        """Start a snapshot if one is due, and free what the last one no longer needs; called about once a second."""
        self._highest_index = max(self._highest_index, self._last_snapshot_index())
        self._store.make_room()
        self._free_retained_entries()
        if self._task is None and self._can_start() and self._is_retry_due() and self._is_due():
            self._start_snapshot()

    async def take_snapshot_now(self) -> SnapshotInfo | None:
        """Snapshot all entries that are now applied. Return None if there were no new entries or a snapshot failed.

        This first waits for a snapshot that is already in progress. Failures are logged.
        """
        wanted, info = self._kernel.applied_index, None
        while self._last_snapshot_index() < wanted:  # each snapshot advances, or ends the loop
            if self._task is None and self._can_start():
                self._start_snapshot()
            if (task := self._task) is None:
                return None
            # Unlike `shield`, `wait` yields even if the task is done, so that `_on_task_done` runs before the next round.
            await asyncio.wait([task])
            if task.cancelled() or (info := task.result()) is None:
                return None
        return info

    def abort(self) -> None:
        """Take no more snapshots, and kill the subprocess. The next startup removes its temporary file."""
        self._is_stopped = True
        if self._process is not None:
            self._process.kill()
        if self._task is not None and self._job is None:
            self._task.cancel()  # it may wait for an entry that never ends

    async def stop(self) -> None:
        """Abort the snapshot in progress, and wait for the end of its subprocess."""
        self.abort()
        if self._task is not None:
            await asyncio.gather(self._task, return_exceptions=True)

    # Internals.

    def _last_snapshot_index(self) -> int:
        return 0 if self._store.newest is None else self._store.newest.index

    def _can_start(self) -> bool:
        has_entries = self._kernel.applied_index > self._last_snapshot_index()
        return has_entries and not self._kernel.damage and not self._is_stopped

    def _free_retained_entries(self) -> None:
        kernel, last = self._kernel, self._last_snapshot_index()
        are_old = (
            kernel.bytes_since_snapshot > self._config.keep_bytes and self._journal[0][1] < last
        )
        if are_old and self._can_start() and kernel.are_all_members_following:
            trim_journal(kernel, self._journal, last, replace(self._config, keep_entries=0))

    def _is_retry_due(self) -> bool:
        now = self._clock()
        return now >= self._retry_at or (now >= self._urgent_retry_at and self._is_urgent())

    def _measure_due_percent(self) -> int:
        kernel, config, host = self._kernel, self._config, self._attachment_host
        return max(
            100 * (kernel.applied_index - self._last_snapshot_index()) // config.after_entries,
            100 * kernel.bytes_since_snapshot // config.after_bytes,
            self.backlog.percent,
            0 if host is None else host.unstored_percent,
        )

    def _is_due(self) -> bool:
        kernel, last = self._kernel, self._last_snapshot_index()
        return (
            self._measure_due_percent() >= 100
            or self._host.wants_snapshot
            or last < kernel.wanted_snapshot_index <= kernel.applied_index
            or last < self._highest_index <= kernel.applied_index
            or self._store.is_file_damaged
            or self._failure is not None
        )

    def _is_urgent(self) -> bool:
        return self.backlog.percent >= URGENT_PERCENT

    def _start_snapshot(self) -> None:
        self._task = asyncio.get_running_loop().create_task(
            self._take_snapshot(), name="raft compaction"
        )
        self._task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[SnapshotInfo | None]) -> None:
        self._task = self._job = None
        if task.cancelled():
            return
        if (error := task.exception()) is not None:
            self._fail(error if isinstance(error, Exception) else SnapshotError(repr(error)))
        elif task.result() is not None and self.backlog.percent >= 100:
            self.start_if_due()

    async def _take_snapshot(self) -> SnapshotInfo | None:
        await self._host.wait_between_entries()
        if not self._can_start():
            # A leader's snapshot or damage has come since the task was created.
            self.stats.superseded += 1
            return None
        self._job = job = self._build_job()
        self._started_at, covered = self._clock(), self._kernel.bytes_since_snapshot
        repairs = self._kernel.stats.repairs
        try:
            async with asyncio.timeout(SNAPSHOT_TIMEOUT_SECONDS):
                info, copy = await asyncio.to_thread(
                    self._wait_and_copy, job, self._start_subprocess(job)
                )
                while self._journal.durable_index < job.index and not self._is_stopped:  # noqa: ASYNC110 - the journal has no event
                    await asyncio.sleep(DURABLE_POLL_SECONDS)
        except (SnapshotError, OSError) as error:
            if self._process is not None:
                self._process.kill()
            self._clean_up_failed_snapshot(job, error)
            return None
        if self._is_stopped:
            return None
        if (
            self._last_snapshot_index() != job.base
            or self._kernel.damage
            or self._kernel.stats.repairs != repairs
        ):
            self._store.remove_temporary(job.output)
            self.stats.superseded += 1
            return None
        try:
            # From here on, a disk error stops the node.
            self._store.commit_temporary(job.output, info, copy)
        except SnapshotFileError as error:
            self._clean_up_failed_snapshot(job, error)
            return None
        announce_attachments(self._kernel.host, self._store)
        trim_journal(self._kernel, self._journal, info.index, self._config)
        self._store.remove_older_snapshots()
        self._kernel.bytes_since_snapshot -= min(covered, self._kernel.bytes_since_snapshot)
        self._failure, self._retry_at, self._retry_seconds = None, float("-inf"), RETRY_SECONDS
        self.stats.taken += 1
        self.stats.last_bytes = info.length
        self.stats.last_seconds = self._clock() - self._started_at
        if self.stats.observer is not None:
            self.stats.observer(self.stats.last_seconds)
        log_fields = {
            "index": info.index,
            "bytes": info.length,
            "seconds": round(self.stats.last_seconds, 3),
            "niceness": 0,  # a released field; the subprocess has the node's priority
            "subprocess_peak_mib": self.stats.last_peak_mib,
        }
        log.info("snapshot_taken", extra=log_fields)
        return info

    def _clean_up_failed_snapshot(self, job: SnapshotJob, error: Exception) -> None:
        if self._is_stopped:
            return
        self._store.remove_temporary(job.output)
        if self._last_snapshot_index() != job.base:
            self.stats.superseded += 1
            return  # the leader's snapshot replaced the files that the subprocess was reading
        if isinstance(error, AttachmentsDamaged):
            self._kernel.report_damage(str(error))
            return
        self.stats.failed += 1
        self._failure = str(error) or "timed out"
        self._retry_at = self._clock() + self._retry_seconds
        self._urgent_retry_at = self._clock() + URGENT_RETRY_SECONDS
        log.error(
            "taking a snapshot failed and will be retried in %d s; the journal grows meanwhile: %s",
            URGENT_RETRY_SECONDS if self._is_urgent() else self._retry_seconds,
            self._failure,
        )
        self._retry_seconds = min(2 * self._retry_seconds, RETRY_SECONDS_MAX)

    def _build_job(self) -> SnapshotJob:
        index = self._kernel.applied_index
        return SnapshotJob(
            data_dir=str(self._directory.path),
            directory_id=self._directory.id,
            cluster=self._directory.cluster,
            base=self._last_snapshot_index(),
            index=index,
            term=self._journal[index - self._journal[0][1]][2],
            output=self._store.new_temporary_name(index),
            parameters=self._config.parameters,
        )

    def _capture(self, job: SnapshotJob) -> Capture:
        """Capture the members and the state after the job's entry, in the forked child."""
        members, first = self._store.members, self._journal[0][1]
        for command, index, _ in self._journal[job.base + 1 - first : job.index + 1 - first]:
            if command.startswith(ENTRY_MEMBERS):
                members = decode_members_entry(index, command)
        state, update = self._host.capture()
        return Capture(build_snapshot_payload(members, state), self._store.manifest, update)

    def _start_subprocess(self, job: SnapshotJob) -> Callable[[], SnapshotInfo]:
        """Fork the subprocess, and return a function that blocks until it has written the snapshot. Both raise `SnapshotError`."""
        try:
            self._process = process = ForkedProcess(
                self._config.command, lambda: msgspec.msgpack.encode(self._capture(job))
            )
        except OSError as error:
            raise SnapshotError(f"the snapshot subprocess cannot be forked: {error}") from error

        def wait() -> SnapshotInfo:
            output = process.communicate(job.to_json().encode() + b"\n")
            info, self.stats.last_peak_mib = _parse_subprocess_result(output, process.returncode)
            return info

        return wait

    def _wait_and_copy(
        self, job: SnapshotJob, wait: Callable[[], SnapshotInfo]
    ) -> tuple[SnapshotInfo, SpareCopy]:
        info = wait()
        return info, self._store.copy_payload(job.output, info)


def _parse_subprocess_result(output: bytes, code: int | None) -> tuple[SnapshotInfo, int]:
    """Parse the snapshot subprocess's result and peak memory from its last output line, ignoring earlier warnings."""
    try:
        result = json.loads(output.splitlines()[-1])
        if "error" in result:
            raise (AttachmentsDamaged if result.get("damaged") else SnapshotError)(result["error"])
        digest = bytes.fromhex(result["digest"])
        info = SnapshotInfo(result["index"], result["term"], result["length"], digest)
        return info, result.get("peak_mib", 0)
    except (ValueError, KeyError, TypeError, IndexError) as error:
        if code == -signal.SIGKILL:
            raise SnapshotError(
                "the snapshot subprocess was killed by SIGKILL, probably by the OOM killer; give the node more memory"
            ) from error
        output_tail = output.decode("utf-8", "replace").strip()[-500:] or "nothing"
        raise SnapshotError(
            f"the snapshot subprocess exited with code {code} and printed: {output_tail}"
        ) from error
