"""The messages that found a cluster, and that show and change its replicated limits."""

from __future__ import annotations

import msgspec


class FoundingStatus(msgspec.Struct, frozen=True):
    """A node's view of the cluster that it would found; `Founding` in `openapi.yaml` describes the fields."""

    cluster: str
    node: str
    directory: str
    nodes: dict[str, str]
    ready: bool
    obstacle: str | None


class QuotaBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True, omit_defaults=True):
    """One replicated quota in a request."""

    prefix: str | None = None
    owner: str | None = None
    sessions: int | None = None
    holds: int | None = None
    waiters: int | None = None


class ChangeLimitsBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True, omit_defaults=True):
    """The request body for previewing or making a change of the replicated limits.

    `quotas` replaces all quotas, and then `limits` sets single values. Text is decoded only to suggest its number.
    """

    revision: int | None = None
    limits: dict[str, int | str] = {}
    quotas: list[QuotaBody] | None = None


class LimitView(msgspec.Struct, frozen=True):
    """One replicated limit with its usage; `label` is its name in metrics and logs, which hides a quota's tenant."""

    limit: str
    label: str
    cache: bool
    value: int
    used: int | None


class LimitListView(msgspec.Struct, frozen=True):
    """The replicated limits in force, returned by `GET /v1/cluster/limits`."""

    cluster: str
    revision: int
    changeable: bool
    limits: list[LimitView]


class LimitChangeView(msgspec.Struct, frozen=True):
    """The change of one limit; `old` or `new` is None where a quota does not set it."""

    limit: str
    label: str
    cache: bool
    old: int | None
    new: int | None
    used: int | None


class LimitPreviewView(msgspec.Struct, frozen=True):
    """The effect that a change would have, and the request that makes exactly this change on any node."""

    cluster: str
    changes: list[LimitChangeView]
    request: ChangeLimitsBody


class LimitsChangedView(msgspec.Struct, frozen=True):
    """The revision after a change, and what changed; nothing if the limits already had the requested values."""

    revision: int
    changes: list[LimitChangeView]
