"""The API messages for bootstrapping a new cluster, and for reading and changing its replicated limits."""

from __future__ import annotations

from typing import Annotated

import msgspec

from holdfast import wire
from holdfast.wire import document


class FoundingStatus(msgspec.Struct, frozen=True):
    """A node's identity and configured members, which are compared across nodes before a new cluster is bootstrapped."""

    cluster: str
    node: str
    directory: str
    """The id of the node's data directory."""
    nodes: dict[str, str]
    """The URL of each node by its name."""
    ready: bool
    """Whether the node serves clients."""
    obstacle: str | None
    """Why the node cannot found a cluster."""


class QuotaBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True, omit_defaults=True):
    """One replicated quota in a request."""

    prefix: str | None = None
    owner: str | None = None
    sessions: Annotated[int, document(minimum=1)] | None = None
    holds: Annotated[int, document(minimum=1)] | None = None
    waiters: Annotated[int, document(minimum=1)] | None = None


_QUOTAS_MAX = "holdfast_coordinator.config.quotas:QUOTAS_MAX"
Quotas = Annotated[list[QuotaBody] | None, document("Quotas", maxItems=_QUOTAS_MAX)]
"""The quotas that replace all replicated quotas. Each has either `prefix` or `owner`, and at least one limit."""
LimitValues = Annotated[
    dict[str, int | str],  # text is decoded only so that the error can suggest a number
    document("LimitValues", type=["object", "null"], examples=[{"done_max": 100_000_000}]),
    document(additionalProperties={"type": "integer", "minimum": 1}),
]
"""New values by `limit` or `label`, within the bounds of cluster.yml; other limits keep theirs.

`quota.holds:reports/` sets a limit of an existing quota. The HTTP limits and `acquires_per_second` belong to each node and are
refused.
"""


class ChangeLimitsBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True, omit_defaults=True):
    """The request body for previewing or changing the replicated limits. `quotas` is applied first, and then `limits`."""

    revision: wire.Count | None = None
    """The revision of the limits on which the change is based."""
    limits: LimitValues = {}
    quotas: Quotas = None


class LimitView(msgspec.Struct, frozen=True):
    """One replicated limit with its usage."""

    limit: str
    """The name in cluster.yml, or for a quota `quota.holds:reports/` or `quota.sessions:owner batch`."""
    label: str
    """The name in this node's metrics and logs, which omits prefixes and owners."""
    cache: bool
    """Whether the oldest entries give way at the limit. A full cache is normal."""
    value: wire.Count
    used: int | None
    """The current usage. Null for a bound on single requests."""


class LimitListView(msgspec.Struct, frozen=True):
    """The replicated limits in force, returned by `GET /v1/cluster/limits`."""

    cluster: str
    revision: wire.Count
    """The revision of the limits, which is 0 until the first change."""
    changeable: bool
    """Whether the limits can be changed, which is always so."""
    limits: list[LimitView]


class LimitChangeView(msgspec.Struct, frozen=True):
    """The change of one limit."""

    limit: str
    label: str
    cache: bool
    old: int | None
    """The value before the change. Null if a quota gains this limit."""
    new: int | None
    """The value after the change. Null if a quota loses this limit."""
    used: int | None
    """The current usage. Null for a bound on single requests, and for a new quota."""


LimitChanges = Annotated[list[LimitChangeView], document("LimitChanges")]
"""The limits that change. If only the order of the quotas changes, the one item is named `order of quotas` and has no values."""


class LimitPreviewView(msgspec.Struct, frozen=True):
    """The effect that a change would have, and the request that makes exactly this change on any node."""

    cluster: str
    changes: LimitChanges
    request: ChangeLimitsBody


class LimitsChangedView(msgspec.Struct, frozen=True):
    """The response to changing the replicated limits."""

    revision: wire.Count
    changes: LimitChanges
    """Empty if the limits already had the requested values."""


wire.prepare_structs(*globals().values())
