"""A background task that logs changes to the cluster's limits, compares them with cluster.yml, and upgrades old defaults.

Every log starts with the low default limits of the first releases, because stored journals were written under them, and must
replay identically. The leader increases these limits once. After that, only an operator changes the limits.
"""

from __future__ import annotations

import asyncio
import dataclasses
from typing import TYPE_CHECKING, Any, Final

import structlog

from holdfast.table.formats.levels import STORED_RECORDS_LEVEL
from holdfast.table.limits.definitions import FORMER_DEFAULTS, LIMIT_NAMES
from holdfast.table.limits.limit_rules import build_set_limits
from holdfast.table.outcomes import Applied

if TYPE_CHECKING:
    from holdfast.table.limits.definitions import Limits
    from holdfast.table.machine import Machine
    from holdfast_coordinator.config import ClusterConfig
    from holdfast_coordinator.node.node import Node

log = structlog.get_logger("holdfast.node")

RETRY_SECONDS: Final = 0.25
"""The pause before retrying a failed raise of the limits, and between two checks whether the node has caught up."""


def find_outdated_limits(config: ClusterConfig, machine: Machine) -> list[str]:
    """Return the names of the limits, and `quotas`, in which cluster.yml differs from the lock table."""
    names = _find_differences(config.machine_limits, machine.limits)
    if machine.limits_revision > 0:
        return names
    not_initial = _find_differences(config.initial_limits, machine.limits)
    return [name for name in names if name in not_initial]


def lift_former_defaults(limits: Limits, configured: Limits) -> Limits:
    """Return a copy of `limits`. Any limit still at an older release's default is increased to its value in `configured`."""
    lifted: dict[str, Any] = {
        name: max(former, getattr(configured, name))
        for name, former in FORMER_DEFAULTS.items()
        if getattr(limits, name) == former
    }
    return dataclasses.replace(limits, **lifted)


def _find_differences(one: Limits, other: Limits) -> list[str]:
    return [name for name in (*LIMIT_NAMES, "quotas") if getattr(one, name) != getattr(other, name)]


class LimitsKeeper:
    """A background task that logs changes to the cluster's limits, warns if cluster.yml differs, and upgrades old defaults."""

    def __init__(self, node: Node, config: ClusterConfig) -> None:
        """Start the task; the node must have started, and its lock table must be readable."""
        self._node = node
        self._config = config
        machine = node.machine
        self._limits, self._revision = machine.limits, machine.limits_revision
        self._last_seen: tuple[int, str | None] | None = None
        """The format level and the leader at the last applied entry, until the first change of the limits."""
        self._is_due = asyncio.Event()
        self._is_due.set()
        self._unsubscribe = node.on_applied(self._on_entry_applied)
        self._task = asyncio.create_task(self._run(), name="limits")

    def set_config(self, config: ClusterConfig) -> None:
        """Compare the limits with a reloaded configuration."""
        self._config = config
        self._is_due.set()

    async def stop(self) -> None:
        """Cancel the background task and wait for it to end."""
        self._unsubscribe()
        self._task.cancel()
        await asyncio.wait([self._task])

    def _on_entry_applied(self) -> None:
        state = self._node.machine.state
        if state.limits is not self._limits:
            if state.limits_revision != self._revision:
                self._log_change(state.limits, state.limits_revision)
            self._limits, self._revision = state.limits, state.limits_revision
            self._is_due.set()
        if not self._revision and (seen := (state.level, self._node.leader)) != self._last_seen:
            self._last_seen = seen
            self._is_due.set()

    def _log_change(self, limits: Limits, revision: int) -> None:
        # Quotas are only counted, because their prefixes and owners may be personal data.
        changed = {
            name: len(limits.quotas) if name == "quotas" else getattr(limits, name)
            for name in _find_differences(self._limits, limits)
        }
        log.info("limits_changed", revision=revision, **changed)

    async def _run(self) -> None:
        warned_of: list[str] = []
        while True:
            await self._is_due.wait()
            self._is_due.clear()
            # A node that is still replaying has the limits of an earlier time.
            if not (await self._lift_if_due() and self._node.is_ready):
                await asyncio.sleep(RETRY_SECONDS)
                self._is_due.set()
                continue
            names = find_outdated_limits(self._config, await self._node.readable_table())
            if names and names != warned_of:
                remedy = "the cluster's values are in force; see `holdfast limits`, then change them or the file"
                log.warning("limits_differ_from_file", limits=names, reason=remedy)
            warned_of = names

    async def _lift_if_due(self) -> bool:
        """If this node leads, increase the limits still at an older release's defaults. Return False if a retry is needed."""
        node = self._node
        machine = await node.readable_table()
        if (
            machine.limits_revision
            or machine.level < STORED_RECORDS_LEVEL
            or node.leader != node.name
        ):
            return True
        lifted = lift_former_defaults(machine.limits, self._config.machine_limits)
        if lifted == machine.limits:
            return True
        return isinstance(await node.submit(build_set_limits(lifted, 0)), Applied)
