"""Log compaction in the node: schedules snapshots and removes the log entries that they cover.

* A subprocess (compactor.py) builds the snapshot, so the event loop never waits. The node only starts it, renames one
  file and trims the journal.
* One snapshot is taken at a time. It covers a bounded number of new log entries (steps.py), and the next snapshot follows at once
  if it is due. A failure is counted, logged and retried with backoff, while the node throttles new requests. A corrupt file starts
  a repair (repair.py), during which no snapshot is taken.
* The node kills the subprocess before their container runs out of memory (memory_limits.py).
* The journal is not trimmed while the subprocess reads it, and the job covers only committed, durable entries. A
  leader's snapshot installed meanwhile supersedes the result.
* Some entries before the snapshot are retained, so that a slightly lagging peer needs no snapshot.
* Entries that a connected peer still needs are retained too (`trim_journal`). Otherwise:

      time 0  a new node begins to receive a snapshot of several hundred megabytes
      time 1  the leader takes the next snapshot and trims its journal
      time 2  the entries after the first snapshot are gone, so the node needs the second, and never catches up
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import selectors
import signal
import subprocess
import threading
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from holdfast.protocol.cluster.node_report import BacklogStatus
from holdfast_coordinator.raft.core import message_filter
from holdfast_coordinator.raft.errors import AttachmentsDamaged, SnapshotError
from holdfast_coordinator.raft.ports import AttachmentHost
from holdfast_coordinator.raft.snapshot import steps
from holdfast_coordinator.raft.snapshot.compactor import JOB_VERSION, STEP_PARAMETER, SnapshotJob
from holdfast_coordinator.raft.snapshot.install_snapshot import announce_attachments
from holdfast_coordinator.raft.snapshot.memory_limits import MemoryLimit, find_memory_limits
from holdfast_coordinator.raft.snapshot.snapshots import SnapshotFileError, SnapshotInfo
from holdfast_coordinator.raft.snapshot.steps import ENTRY_OVERHEAD_BYTES, Step

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_coordinator.raft.core.kernel import Kernel
    from holdfast_coordinator.raft.snapshot.snapshots import SnapshotStore
    from holdfast_coordinator.raft.storage.datadir import DataDirectory
    from holdfast_coordinator.raft.storage.segments import Entry

log = logging.getLogger("holdfast_coordinator.raft.compaction")

SNAPSHOT_TIMEOUT_SECONDS = 600.0
"""The timeout for the snapshot subprocess; beyond it, the process is stuck or the machine is overloaded."""
RETRY_SECONDS = 30.0
"""The delay before retrying a failed snapshot, long because a full disk or low memory tends to persist."""
RETRY_SECONDS_MAX = 300.0
"""The limit of that delay, which doubles with each consecutive failure."""
URGENT_RETRY_SECONDS = 10.0
"""The delay before retrying a failed snapshot while the backlog is urgent: short, so that throttling ends soon after a fix."""
STALLED_SECONDS = 120.0
"""The time after which a snapshot subprocess at normal priority is reported as stalled. A snapshot needs a few seconds of CPU."""
GROWTH_BYTES_PER_SECOND_MAX = 4 << 30
"""The assumed top speed of allocation. Memory is measured again before the headroom can be used up at this speed."""
MEMORY_POLL_SECONDS_MIN = 0.005
MEMORY_POLL_SECONDS_MAX = 1.0
SUBPROCESS_OUTPUT_BYTES_MAX = 1 << 16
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


def is_snapshot_due(config: CompactionConfig, *, entries: int, size: int) -> bool:
    """Return whether enough entries or bytes have been applied since the last snapshot to take another."""
    return entries >= config.after_entries or size >= config.after_bytes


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
        self._attachment_host = kernel.host if isinstance(kernel.host, AttachmentHost) else None
        self._due_bytes = max(steps.DUE_BYTES_MIN, config.after_bytes)
        self._failure: str | None = None
        self._retry_at = self._urgent_retry_at = self._urgent_until = float("-inf")
        self._retry_seconds = RETRY_SECONDS
        self._step: Step | None = None
        self._is_restarting = False
        self._awaited_index = 0
        """The highest index that a caller of `take_snapshot_now` has waited for."""
        self._highest_index = max(store.snapshot_indices(), default=0)
        """The newest snapshot seen on disk. If the node has skipped it as damaged, another is due at once, and replaces it."""
        self._task: asyncio.Task[SnapshotInfo | None] | None = None
        self._process: subprocess.Popen[bytes] | None = None
        self._stopped = threading.Event()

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
        if failure is None and (step := self._step) is not None:
            seconds = self._clock() - step.started_at
            if seconds >= STALLED_SECONDS and step.niceness == steps.URGENT_NICENESS:
                failure = f"the snapshot subprocess has been running for {seconds:.0f} s; check the disk and the CPU load"
        return BacklogStatus(size, self._due_bytes, failure)

    def start_if_due(self) -> None:
        """Start a snapshot if one is due, or restart a snapshot that is starved of CPU; called about once a second."""
        self._highest_index = max(self._highest_index, self._last_snapshot_index())
        if self._task is not None:
            self._restart_if_starved()
        elif self._can_start() and self._is_retry_due() and self._is_due():
            self._start_snapshot()

    async def take_snapshot_now(self) -> SnapshotInfo | None:
        """Snapshot all entries that are now applied and durable. Return None if there were no new entries or a snapshot failed.

        This may take several snapshots, including one that is already in progress. Failures are logged.
        """
        wanted, info = self._durable_applied_index(), None
        self._awaited_index = max(self._awaited_index, wanted)
        while self._last_snapshot_index() < wanted:  # each step advances, or ends the loop
            if self._task is None and self._can_start():
                self._start_snapshot()
            if (task := self._task) is None:
                return None
            # Unlike `shield`, `wait` yields even if the task is done, so that `_on_task_done` runs before the next round.
            await asyncio.wait([task])
            if (info := task.result()) is None:
                return None
        return info

    async def stop(self) -> None:
        """Kill the snapshot subprocess, leaving its temporary file for the next startup to remove."""
        self._stopped.set()
        if self._process is not None:
            self._process.kill()
        if self._task is not None:
            await asyncio.gather(self._task, return_exceptions=True)

    # Internals.

    def _last_snapshot_index(self) -> int:
        return 0 if self._store.newest is None else self._store.newest.index

    def _durable_applied_index(self) -> int:
        """Return the highest log index that is both applied and durable, and so safe to snapshot."""
        durable: int = self._journal.durable_index
        return min(self._kernel.applied_index, durable)

    def _list_entries(self, after: int, through: int) -> list[Entry]:
        first = self._journal[0][1]
        return list(self._journal[after + 1 - first : through + 1 - first])

    def _can_start(self) -> bool:
        has_entries = self._durable_applied_index() > self._last_snapshot_index()
        return has_entries and not self._kernel.damage and not self._stopped.is_set()

    def _is_retry_due(self) -> bool:
        now = self._clock()
        return now >= self._retry_at or (now >= self._urgent_retry_at and self._is_urgent())

    def _is_due(self) -> bool:
        kernel, host, last = self._kernel, self._attachment_host, self._last_snapshot_index()
        entries = self._durable_applied_index() - last
        return (
            is_snapshot_due(self._config, entries=entries, size=kernel.bytes_since_snapshot)
            or self.backlog.percent >= 100
            or (host is not None and host.wants_snapshot)
            or 0 < kernel.wanted_snapshot_index - last <= entries
            or 0 < self._highest_index - last <= entries
            or self._failure is not None
        )

    def _is_urgent(self) -> bool:
        return self.backlog.size_bytes >= steps.URGENT_FACTOR * self._due_bytes

    def _restart_if_starved(self) -> None:
        step, process = self._step, self._process
        if step is None or process is None or self._is_restarting:
            return
        awaited = max(self._awaited_index, self._kernel.wanted_snapshot_index)
        is_needed = awaited > self._last_snapshot_index() or self._is_urgent()
        now, cpu_seconds = self._clock(), steps.read_cpu_seconds(process.pid)
        if process.returncode is None and step.is_starved(now, cpu_seconds, is_needed=is_needed):
            self._is_restarting, self._urgent_until = True, now + steps.PATIENCE_SECONDS
            process.kill()

    def _start_snapshot(self) -> None:
        self._task = asyncio.get_running_loop().create_task(
            self._take_snapshot(), name="raft compaction"
        )
        self._task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[SnapshotInfo | None]) -> None:
        self._task, self._step, self._is_restarting = None, None, False
        if task.cancelled():
            return
        if (error := task.exception()) is not None:
            self._fail(error if isinstance(error, Exception) else SnapshotError(repr(error)))
        elif task.result() is not None and self.backlog.percent >= 100:
            self.start_if_due()

    async def _take_snapshot(self) -> SnapshotInfo | None:
        started_at = self._clock()
        is_urgent = self._is_restarting or started_at < self._urgent_until or self._is_urgent()
        step = Step(started_at, steps.URGENT_NICENESS if is_urgent else steps.IDLE_NICENESS)
        self._step, self._is_restarting = step, False
        if not self._can_start():
            # A leader's snapshot, damage or the stop has come since the task was created.
            self.stats.superseded += 1
            return None
        job = self._build_job(step)
        try:
            async with asyncio.timeout(SNAPSHOT_TIMEOUT_SECONDS):
                # The thread only waits. Starting the subprocess from it does not copy this process's memory.
                info, payload = await asyncio.to_thread(self._build_and_read_snapshot, job)
        except (SnapshotError, TimeoutError) as error:
            if self._process is not None:
                self._process.kill()
            if self._is_restarting:
                self._store.remove_temporary(job.output)
                return await self._take_snapshot()  # once, because an urgent step is not restarted
            self._clean_up_failed_snapshot(job, error)
            return None
        if self._stopped.is_set():
            return None
        if info.index <= self._last_snapshot_index() or self._kernel.damage:
            self._store.remove_temporary(job.output)
            self.stats.superseded += 1
            return None
        try:
            # From here on, a disk error stops the node.
            self._store.commit_temporary(job.output, info, payload)
        except SnapshotFileError as error:
            self._clean_up_failed_snapshot(job, error)
            return None
        announce_attachments(self._kernel.host, self._store)
        covered = sum(len(entry[0]) for entry in self._list_entries(job.base, info.index))
        trim_journal(self._kernel, self._journal, info.index, self._config)
        self._store.remove_older_snapshots()
        self._kernel.bytes_since_snapshot -= min(covered, self._kernel.bytes_since_snapshot)
        self._failure, self._retry_at, self._retry_seconds = None, float("-inf"), RETRY_SECONDS
        self.stats.taken += 1
        self.stats.last_bytes = info.length
        self.stats.last_seconds = self._clock() - started_at
        if self.stats.observer is not None:
            self.stats.observer(self.stats.last_seconds)
        log_fields = {
            "index": info.index,
            "bytes": info.length,
            "seconds": round(self.stats.last_seconds, 3),
            "niceness": step.niceness,
            "subprocess_peak_mib": self.stats.last_peak_mib,
        }
        log.info("snapshot_taken", extra=log_fields)
        return info

    def _clean_up_failed_snapshot(self, job: SnapshotJob, error: Exception) -> None:
        if self._stopped.is_set():
            return
        self._store.remove_temporary(job.output)
        if self._last_snapshot_index() != job.base:
            self.stats.superseded += 1
            return  # the leader's snapshot replaced the files that the subprocess was reading
        if isinstance(error, AttachmentsDamaged):
            if not self._has_mended_base():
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

    def _has_mended_base(self) -> bool:
        """Rewrite the previous snapshot's file from memory if it is damaged. Return True only if damage was found and fixed."""
        try:
            if (reason := self._store.find_file_damage()) is None:
                return False
            self._store.rewrite_newest(reason)
            return self._store.find_file_damage() is None
        except (OSError, SnapshotError) as error:
            log.warning("scrub_failed", extra={"reason": str(error)})
            return False

    def _build_job(self, step: Step) -> SnapshotJob:
        base, bytes_max = self._last_snapshot_index(), int(steps.STEP_FACTOR * self._due_bytes)
        entries = self._list_entries(base, self._durable_applied_index())
        _, index, term = entries[steps.count_step_entries(entries, bytes_max) - 1]
        bounds = {"bytes_max": bytes_max, "niceness": step.niceness}
        return SnapshotJob(
            data_dir=str(self._directory.path),
            directory_id=self._directory.id,
            cluster=self._directory.cluster,
            base=base,
            index=index,
            term=term,
            output=self._store.new_temporary_name(index),
            parameters={**self._config.parameters, STEP_PARAMETER: bounds},
            version=JOB_VERSION,
        )

    def _build_and_read_snapshot(self, job: SnapshotJob) -> tuple[SnapshotInfo, bytes]:
        info = self._run_subprocess(job)
        return info, self._store.read_payload(job.output, info)

    def _run_subprocess(self, job: SnapshotJob) -> SnapshotInfo:
        """Run the snapshot subprocess and block until it finishes, raising `SnapshotError` on failure."""
        limits = find_memory_limits()  # each time, because a limit can change while the node runs
        try:
            process = subprocess.Popen(  # noqa: S603 - the command is the host's own
                self._config.command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
            )
        except OSError as error:
            raise SnapshotError(
                f"the snapshot subprocess {self._config.command[0]} cannot be started: {error}"
            ) from error
        self._process = process
        if self._stopped.is_set():
            process.kill()
        try:
            # Leaving the block closes the subprocess's input, which makes it exit, and waits for it.
            with process:
                assert process.stdin is not None  # noqa: S101
                process.stdin.write(job.to_json().encode() + b"\n")
                process.stdin.flush()
                output = _read_output_within_limits(process, limits)
        except OSError as error:
            raise SnapshotError(f"the snapshot subprocess exited early: {error}") from error
        info, self.stats.last_peak_mib = _parse_subprocess_result(output, process.returncode)
        return info


def _read_output_within_limits(
    process: subprocess.Popen[bytes], limits: list[MemoryLimit]
) -> bytes:
    """Read the subprocess's output to its end, or kill it and raise `SnapshotError` when memory runs short."""
    assert process.stdout is not None  # noqa: S101 - it is a pipe
    output = b""
    with selectors.DefaultSelector() as selector:
        selector.register(process.stdout, selectors.EVENT_READ)
        while len(output) < SUBPROCESS_OUTPUT_BYTES_MAX:
            seconds = MEMORY_POLL_SECONDS_MAX
            for limit in limits:
                if (headroom := limit.measure_headroom()) < 0:
                    process.kill()
                    raise SnapshotError(
                        f"the node killed the snapshot subprocess, because less than {limit.reserve_bytes >> 20} MiB "
                        f"of the memory limit of {limit.bytes_max >> 20} MiB ({limit.directory}) were free; raise that limit"
                    )
                seconds = min(seconds, headroom / GROWTH_BYTES_PER_SECOND_MAX)
            if selector.select(max(seconds, MEMORY_POLL_SECONDS_MIN)):
                piece = os.read(process.stdout.fileno(), SUBPROCESS_OUTPUT_BYTES_MAX - len(output))
                if not piece:
                    break
                output += piece
    return output


def _parse_subprocess_result(output: bytes, code: int) -> tuple[SnapshotInfo, int]:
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
