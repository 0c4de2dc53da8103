"""The reference model's rules for the id of a cluster, and for clients that have previously used a different cluster."""

from __future__ import annotations

from hashlib import blake2b
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from holdfast.table.entities import VerificationPeriod
from holdfast.table.operations import OpenSession, RenewSession, ReopenSession
from holdfast.table.outcomes import Outcome, Renewed, SessionOpened
from holdfast_jepsen.model.reference import periods

if TYPE_CHECKING:
    from holdfast_jepsen.model.reference.table import Table

LEVEL: Final = 9


def add_cluster_id(table: Table, op: OpenSession | RenewSession, outcome: Outcome) -> Outcome:
    """Add this cluster's id to the outcome of a session open or renewal, and handle a client that names a different cluster."""
    if table.level < LEVEL or not isinstance(outcome, SessionOpened | Renewed):
        return outcome
    seed = f"{table.wall} {table.token} {op.session}".encode(errors="replace")
    table.cluster_id = table.cluster_id or blake2b(seed, digest_size=16).hexdigest()
    if isinstance(op, ReopenSession):
        if op.cluster_id == table.cluster_id:
            return replace(outcome, cluster_id=table.cluster_id)
        _note_predecessor(table, op)
    running = periods.list_periods(table.orders, table.now).values()
    is_refusing = any(each and each.cause == "replaced" for each in running)
    return replace(outcome, cluster_id=None if is_refusing else table.cluster_id)


def _note_predecessor(table: Table, op: ReopenSession) -> None:
    until = table.now + table.period_ms
    period = VerificationPeriod(
        table.token + 1, table.now, until, "restore" if table.was_restored else "replaced"
    )
    orders = []
    for prefix in op.prefixes:
        if not any(
            name == op.cluster_id and prefix.startswith(p) for name, p in table.predecessors
        ):
            table.predecessors += ((op.cluster_id, prefix),)
            orders.append(periods.Order(prefix, until, period, spares_running=True))
    if (
        len(periods.list_periods(table.orders + orders, table.now).keys() - {""})
        > table.periods_max
    ):
        orders = [periods.Order("", until, period, spares_running=True)]
    table.orders += orders
