"""The model's rule for `SetLimits`: a compare-and-set that changes nothing but the limits."""

from __future__ import annotations

from dataclasses import fields, replace
from typing import TYPE_CHECKING, Any

from holdfast.table.limits.definitions import Limits, Quota
from holdfast.table.outcomes import Applied
from holdfast_jepsen.model.reference.records import refused

if TYPE_CHECKING:
    from holdfast.table.operations import SetLimits
    from holdfast.table.outcomes import TableOutcome
    from holdfast_jepsen.model.reference.table import Table


def set_limits(table: Table, op: SetLimits) -> TableOutcome:
    """Set the given limits and replace the quotas, or refuse with a conflict if the request's revision is stale."""
    values: dict[str, Any] = dict(op.values)
    names = {each.name for each in fields(Limits)} - {"quotas"}
    has_one_tenant = all([q.prefix, q.owner].count(None) == 1 for q in op.quotas)
    if values.keys() - names or any(value < 0 for _, value in op.values) or not has_one_tenant:
        return refused("bad_request")
    quotas = tuple(Quota(q.prefix, q.owner, q.sessions, q.holds, q.waiters) for q in op.quotas)
    wanted = replace(table.limits, **values, quotas=quotas)
    if wanted == table.limits:
        table.count("limits already set")
    elif op.revision != table.limits_revision:
        table.count("limits changed meanwhile")
        return refused("conflict")
    else:
        table.limits, table.limits_revision = wanted, table.limits_revision + 1
    return Applied()


def without_request_bounds(limits: Limits) -> Limits:
    """Return a copy of `limits` with the bounds on TTL, wait time and keys per acquire as wide as possible.

    Retries are validated against this copy, so that a request stays valid if the limits were tightened after it was accepted.
    """
    huge = 2**53
    return replace(
        limits, ttl_ms_min=1, ttl_ms_max=huge, wait_ms_max=huge, keys_per_acquire_max=256
    )
