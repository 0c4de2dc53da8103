"""Range checks for `timing`, `snapshots`, `history`, `limits` and `format_level_max` in cluster.yml.

The lock table's `Limits` validates its own constraints; this module adds those of Raft and of the clients.
"""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, Any, Final

from holdfast import wire
from holdfast.table.formats.levels import HIGHEST_LEVEL, LOWEST_SERVED_LEVEL
from holdfast.table.limits.definitions import KEYS_PER_ACQUIRE_CEILING, Limits
from holdfast_coordinator.config import values
from holdfast_coordinator.config.types import (
    ConfigError,
    HistorySettings,
    HttpLimits,
    RaftTiming,
    SnapshotThresholds,
    check_range,
    did_you_mean,
)

if TYPE_CHECKING:
    from pathlib import Path

ELECTION_PER_HEARTBEAT_MIN: Final = 3
"""The election timeout must exceed this many heartbeats, so one lost and one late heartbeat cause no election."""

WAIT_MS_MAX_FLOOR: Final = wire.WAIT_MS_MAX
"""Lowest allowed `wait_ms_max`: clients request waits of this length, which a lower limit would reject."""

HEARTBEAT_MS_MIN: Final = 10
TIMING_MS_MAX: Final = 60_000

SNAPSHOTS_MAX: Final = 1_000_000
"""Upper bound of the thresholds under `snapshots`; a journal of a million entries or a TiB takes too long to replay."""

SCRUB_SECONDS_MAX: Final = 43_200
"""Upper bound of `snapshots.scrub_seconds`: half a day, so that every file is read at least daily."""

RETENTION_DAYS_MAX: Final = 36_500
"""Upper bound of `history.retention_days`; a higher value was probably meant in another unit."""

HISTORY_MIB_MAX: Final = 100_000_000
"""Upper bound of `history.size_mib_max`; a higher value was probably meant in bytes."""


def validate_timing(path: Path, raw: RaftTiming) -> RaftTiming:
    """Validate the heartbeat interval and the election timeouts, or raise `ConfigError`."""
    for name in RaftTiming.__struct_fields__:
        value = getattr(raw, name)
        check_range(path, f"$.timing.{name}", value, HEARTBEAT_MS_MIN, TIMING_MS_MAX, " ms")
    if raw.election_ms_min <= ELECTION_PER_HEARTBEAT_MIN * raw.heartbeat_ms:
        detail = (
            f"{raw.election_ms_min} is not more than {ELECTION_PER_HEARTBEAT_MIN} heartbeats of "
            f"{raw.heartbeat_ms} ms; raise it, or one lost heartbeat would start an election"
        )
        raise ConfigError(path, "$.timing.election_ms_min", detail)
    if raw.election_ms_max <= raw.election_ms_min:
        detail = (
            f"{raw.election_ms_max} is not more than election_ms_min ({raw.election_ms_min}); "
            "raise it, because equal election timeouts split every vote"
        )
        raise ConfigError(path, "$.timing.election_ms_max", detail)
    return raw


def validate_snapshots(path: Path, raw: SnapshotThresholds) -> SnapshotThresholds:
    """Validate the `snapshots` section, or raise `ConfigError`."""
    for name in SnapshotThresholds.__struct_fields__:
        value = getattr(raw, name)
        highest = SCRUB_SECONDS_MAX if name == "scrub_seconds" else SNAPSHOTS_MAX
        check_range(path, f"$.snapshots.{name}", value, 1, highest)
    return raw


def validate_history(path: Path, raw: HistorySettings) -> HistorySettings:
    """Validate the `history` section, or raise `ConfigError`."""
    if not 0 < raw.retention_days <= RETENTION_DAYS_MAX:  # also false for NaN
        detail = f"{raw.retention_days:g} must be above 0 and at most {RETENTION_DAYS_MAX} days"
        raise ConfigError(path, "$.history.retention_days", detail)
    check_range(path, "$.history.size_mib_max", raw.size_mib_max, 1, HISTORY_MIB_MAX, " MiB")
    return raw


def validate_format_level(path: Path, value: int) -> int:
    """Return the format level if this version supports it, or raise `ConfigError`."""
    suffix = (
        ", the format levels that this version serves; remove the setting, "
        "and see docs/operations/upgrading.md if the cluster is at a lower level"
    )
    check_range(path, "$.format_level_max", value, LOWEST_SERVED_LEVEL, HIGHEST_LEVEL, suffix)
    return value


def validate_limits(path: Path, raw: dict[str, Any]) -> tuple[Limits, HttpLimits]:
    """Validate the `limits` section and split it into lock table limits and HTTP limits."""
    # Only the integer fields: quotas have their own section.
    machine_names = [f.name for f in dataclasses.fields(Limits) if type(f.default) is int]
    http_names = [f.name for f in dataclasses.fields(HttpLimits)]
    for name, value in raw.items():
        where = f"$.limits.{name}"
        if name not in machine_names and name not in http_names:
            hint = did_you_mean(name, machine_names + http_names)
            raise ConfigError(path, where, f"there is no such limit{hint}")
        if type(value) is not int:  # a bool is an int to isinstance
            raise ConfigError(
                path,
                where,
                f"{values.format_value(where, value)} is not a whole number"
                + values.suggest_integer_spelling(where, value),
            )
        check_range(path, where, value, 1, wire.INTEGER_MAX)
    machine = {name: value for name, value in raw.items() if name in machine_names}
    http = {name: value for name, value in raw.items() if name in http_names}
    try:
        table = dataclasses.replace(Limits(), **machine)
    except ValueError as error:
        raise ConfigError(path, "$.limits", str(error)) from None
    if table.keys_per_acquire_max > KEYS_PER_ACQUIRE_CEILING:
        detail = f"{table.keys_per_acquire_max} is outside 1 to {KEYS_PER_ACQUIRE_CEILING}"
        raise ConfigError(path, "$.limits.keys_per_acquire_max", detail)
    if table.wait_ms_max < WAIT_MS_MAX_FLOOR:
        detail = f"{table.wait_ms_max} is less than {WAIT_MS_MAX_FLOOR}, the wait in ms that clients request per call; raise it"
        raise ConfigError(path, "$.limits.wait_ms_max", detail)
    if table.ttl_ms_min > table.ttl_ms_max:
        detail = f"{table.ttl_ms_min} is more than ttl_ms_max ({table.ttl_ms_max})"
        raise ConfigError(path, "$.limits.ttl_ms_min", detail)
    return table, dataclasses.replace(HttpLimits(), **http)
