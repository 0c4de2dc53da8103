"""The database mode of the Redis port: applying `redis_databases` to the cluster, and noticing shared databases in use.

The mode is replicated state, so all nodes agree on it whatever their files say. A node whose file names a mode proposes it once
after each start. The switch to separate databases waits while any key with a database's prefix, such as `redis-db/2/`, is locked.
A lock that is held during the switch stays visible in all databases until it ends.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

import structlog

from holdfast.table.operations import SetRedisDatabases
from holdfast.table.outcomes import Applied, Refused
from holdfast_coordinator.node.types import Submission

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.table.outcomes import TableOutcome
    from holdfast.table.state import State
    from holdfast_coordinator.config.types import RedisDatabases
    from holdfast_coordinator.node.types import NodePort, Unknown

_log = structlog.get_logger("holdfast.redis")

RETRY_SECONDS: Final = 5.0
"""The delay before a switch is proposed again that was refused or timed out."""

TRACKED_MAX: Final = 16
"""The number of database numbers whose use is remembered."""

IN_USE_MS: Final = 24 * 3600 * 1000
"""The cluster time for which a database number counts as in use after a request."""


class _Proposal(Submission):
    """A submitted operation whose outcome goes to a callback."""

    def __init__(
        self, operation: SetRedisDatabases, on_outcome: Callable[[TableOutcome | Unknown], None]
    ) -> None:
        super().__init__(operation)
        self.is_answered = False
        self._on_outcome = on_outcome

    def respond(self, outcome: TableOutcome | Unknown) -> None:
        self.is_answered = True
        self._on_outcome(outcome)


class DatabaseMode:
    """A node's proposal of the configured database mode, and its record of the database numbers in use."""

    def __init__(self, node: NodePort, configured: RedisDatabases | None) -> None:
        self._node = node
        self._configured = configured
        self._is_due = configured is not None
        self._has_warned = False
        self._timer: asyncio.TimerHandle | None = None
        self._last_use_ms: dict[int, int] = {}
        self._unsubscribe = node.on_applied(self._propose_if_due)
        self._propose_if_due()

    def stop(self) -> None:
        """Stop proposing the mode."""
        self._unsubscribe()
        self._configured = None
        if self._timer is not None:
            self._timer.cancel()

    def record_use(self, state: State, database: int) -> None:
        """Note a request while databases are shared, and warn when a further number shares the keys."""
        last_use_ms = self._last_use_ms
        is_known = last_use_ms.pop(database, None) is not None
        last_use_ms[database] = state.cluster_time_ms
        if len(last_use_ms) > TRACKED_MAX:
            del last_use_ms[next(iter(last_use_ms))]
        elif not is_known and len(shared := self.list_shared_in_use()) > 1:
            reason = "these Redis database numbers share one set of locks; set `redis_databases: separate` to isolate them"
            _log.warning("redis_databases_shared", databases=list(shared), reason=reason)

    def list_shared_in_use(self) -> tuple[int, ...]:
        """Return the database numbers that this node served within a day of its latest request on shared databases."""
        since_ms = max(self._last_use_ms.values(), default=0) - IN_USE_MS
        return tuple(sorted(each for each, at_ms in self._last_use_ms.items() if at_ms > since_ms))

    def _handle_outcome(self, outcome: TableOutcome | Unknown) -> None:
        """Repeat the proposal later, unless it was applied or the port has stopped."""
        if self._configured is None:
            return
        if isinstance(outcome, Applied):
            _log.info("redis_databases_set", mode=self._configured)
            return
        if isinstance(outcome, Refused) and outcome.field and not self._has_warned:
            self._has_warned = True
            _log.warning("redis_databases_not_set", mode=self._configured, reason=outcome.detail)
        self._timer = asyncio.get_running_loop().call_later(RETRY_SECONDS, self._retry)

    def _retry(self) -> None:
        self._is_due = True
        self._propose_if_due()

    def _propose_if_due(self) -> None:
        """Propose the mode as soon as the format level allows it, ahead of any request that has seen that level."""
        node = self._node
        if self._is_due and node.is_table_readable and node.is_at_served_level:
            self._is_due = False
            node.submit_all(
                [_Proposal(SetRedisDatabases(self._configured == "separate"), self._handle_outcome)]
            )
