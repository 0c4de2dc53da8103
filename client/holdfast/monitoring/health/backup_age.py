"""The health check that warns if the cluster's last backup is missing or overdue."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast.monitoring.health.finding import Finding
from holdfast.runtime.durations import format_duration
from holdfast.table.formats.levels import BACKUP_TIME_LEVEL
from holdfast.wire import MS_PER_SECOND

if TYPE_CHECKING:
    from holdfast.monitoring.health.cluster_poll import ClusterPoll

CHECK: Final = "backups"
OVERDUE_SECONDS: Final = 25 * 3600
"""The age from which a backup is overdue, here and in the Prometheus alert. A daily backup may be an hour late."""
ADVICE: Final = (
    "check the schedule and its log, or schedule: holdfast backup FOLDER --keep N --pipe COMMAND"
)
LEVEL_ADVICE: Final = (
    f"backups are recorded from format level {BACKUP_TIME_LEVEL} on: let the level rise, then run `holdfast backup`. "
    "Until then, check the log of the scheduled job"
)


def check_backups(poll: ClusterPoll) -> list[Finding]:
    """Report the age of the cluster's last backup, as known to the ready node with the highest applied index."""
    reports = [view for view in poll.views if view.ready]
    newest = max(reports, key=lambda view: view.applied_index, default=None)
    if newest is None:
        return []
    if (age_ms := newest.backups.age_ms) is None:
        is_used = newest.locks.grants_total or newest.locks.done or newest.locks.in_doubt
        if not (is_used or newest.caller.tenant):  # a tenant is not told whether it is used
            return [Finding(CHECK, "ok", (), "there is no backup yet, and nothing to lose")]
        seen = "no verified backup of this cluster has been recorded"
        can_record = newest.format_levels.current >= BACKUP_TIME_LEVEL
        return [Finding(CHECK, "warning", (), seen, ADVICE if can_record else LEVEL_ADVICE)]
    seen = f"the last verified backup was made {format_duration(age_ms / MS_PER_SECOND)} ago"
    if age_ms > OVERDUE_SECONDS * MS_PER_SECOND:
        return [Finding(CHECK, "warning", (), seen, ADVICE)]
    return [Finding(CHECK, "ok", (), seen)]
