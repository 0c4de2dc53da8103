"""Collection of a node's health data: disk sync latency, certificate expiry and settings.

Values are read on request; only a bounded window of sync times is stored. Secrets and their digests are never included.
"""

from __future__ import annotations

import dataclasses
import hashlib
import os
from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Final

from holdfast.protocol.cluster.node_report import CertificateReport, DiskSyncTimes
from holdfast.runtime.text.certificate_dates import earliest_expiry_ms
from holdfast_coordinator.node.diagnostics.report import ProcessHealth
from holdfast_coordinator.node.limits_keeper import find_outdated_limits

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from holdfast_coordinator.config import ClusterConfig

SYNC_SAMPLES_MAX: Final = 1_000
"""The number of recent disk sync durations kept for statistics.

This covers seconds under load or minutes when idle, and is enough for a 99th percentile.
"""


class HealthCollector:
    """The collector of a node process's health data; `stalls` returns the number of event loop stalls."""

    def __init__(
        self, config: ClusterConfig, node: str, *, stalls: Callable[[], int] = lambda: 0
    ) -> None:
        self._config = config
        self._settings = summarize_settings(config)
        self._files = certificate_files(config, node)
        self._data_dir = config.node(node).data_dir
        self._stalls = stalls
        self.shared_redis_databases: Callable[[], tuple[int, ...]] = tuple
        """A callback that returns the database numbers in use at the node's Redis port."""
        self.reload_error: str | None = None
        """The reason why the last reload of cluster.yml was refused, or None."""
        self._syncs: deque[float] = deque(maxlen=SYNC_SAMPLES_MAX)

    def set_config(self, config: ClusterConfig) -> None:
        """Report the settings of `config`, which a reload has put in force."""
        self._config, self._settings = config, summarize_settings(config)

    def wrap_sync_observer(self, observer: Callable[[float], None]) -> Callable[[float], None]:
        """Return a callback that records each disk sync's duration and passes it on to `observer`."""
        keep = self._syncs.append

        def observe(seconds: float) -> None:
            keep(seconds)
            observer(seconds)

        return observe

    def collect(self) -> ProcessHealth:
        """Collect the current health data, reading the certificate files and free disk space."""
        used, free = _measure_disk(self._data_dir)
        return ProcessHealth(
            syncs=summarize_disk_sync_times(self._syncs),
            certificates=tuple(_read_certificate_expiry(use, file) for use, file in self._files),
            settings=self._settings,
            disk_free_bytes=free,
            stalls=self._stalls(),
            shared_redis_databases=self.shared_redis_databases(),
            disk_used_bytes=used,
            history=self._config.history,
            has_secondary_secret=self._config.secondary_secret is not None,
            was_reload_refused=self.reload_error is not None,
            config_concerns=self._config.summarize_concerns(),
            find_outdated_limits=partial(find_outdated_limits, self._config),
            incarnation=self._config.incarnation,
        )


def certificate_files(config: ClusterConfig, node: str) -> list[tuple[str, Path]]:
    """Return `(setting, file)` for every certificate that this node presents or trusts."""
    files: list[tuple[str, Path]] = []
    if config.raft_tls is not None:
        raft = config.raft_tls.files_for_node(node)
        files += [("raft_tls.certificate", raft.certificate), ("raft_tls.ca", raft.ca)]
    if config.http_tls is not None:
        http = config.http_tls.files_for_node(node)
        files.append(("http_tls.certificate", http.certificate))
        if http.ca is not None:
            files.append(("http_tls.ca", http.ca))
    return files


def summarize_settings(config: ClusterConfig) -> dict[str, str]:
    """Summarize the settings of cluster.yml that should match on all nodes.

    Nodes of different versions are compared during an upgrade, so an existing summary must keep its form.
    """
    timing = config.timing
    nodes = [f"{each.name} http {each.http} raft {each.raft}" for each in config.nodes]
    rates = repr(sorted(map(repr, map(dataclasses.astuple, config.rates))))
    http_limits = repr(dataclasses.astuple(config.http_limits))
    return {
        "nodes": "; ".join(sorted(nodes)),
        "timing": f"heartbeat {timing.heartbeat_ms} ms, election {timing.election_ms_min} to {timing.election_ms_max} ms",
        "raft_tls": "off" if config.raft_tls is None else "on",
        "http_tls": "off" if config.http_tls is None else "on",
        "access": "off" if config.access is None else _short_digest(repr(config.access)),
        "epoch": str(config.epoch),
        "http_limits": _short_digest(http_limits),
        "rates": _short_digest(rates),
        "format_level_max": str(config.format_level_max),
        "redis_databases": config.redis_databases or "-",
    }


def summarize_disk_sync_times(seconds: Sequence[float]) -> DiskSyncTimes:
    """Compute the median, 99th percentile and maximum of disk sync durations, in microseconds."""
    if not seconds:
        return DiskSyncTimes()
    microseconds = sorted(round(each * 1e6) for each in seconds)
    count = len(microseconds)
    return DiskSyncTimes(
        count, microseconds[count // 2], microseconds[count * 99 // 100], microseconds[-1]
    )


def _short_digest(text: str) -> str:
    return hashlib.blake2b(text.encode(), digest_size=8).hexdigest()


def _read_certificate_expiry(use: str, file: Path) -> CertificateReport:
    try:
        return CertificateReport(use, str(file), earliest_expiry_ms(file))
    except OSError as error:
        return CertificateReport(
            use, str(file), None, error.strerror or "the certificate file cannot be read"
        )
    except ValueError as error:
        return CertificateReport(use, str(file), None, str(error))


def _measure_disk(path: Path) -> tuple[int, int] | tuple[None, None]:
    """Return the used and the available bytes of a file system, as df(1) counts them."""
    try:
        found = os.statvfs(path)
    except OSError:
        return None, None
    return (found.f_blocks - found.f_bfree) * found.f_frsize, found.f_bavail * found.f_frsize
