"""Validation of the per-tenant `quotas` in cluster.yml.

The replicated lock table counts sessions, holds and waiters. Each node enforces rate limits on its own. A tenant has at
most one quota.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from holdfast import wire
from holdfast.table.limits.definitions import Quota
from holdfast_coordinator.config import values
from holdfast_coordinator.config.types import ConfigError, TenantRateLimit, check_name, check_range

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from holdfast_coordinator.config.file import QuotaSection

QUOTAS_MAX: Final = 64
"""Maximum number of quotas; every acquire and release checks all of them."""

_QUOTA_LIMIT_NAMES: Final = ("sessions", "holds", "waiters", "acquires_per_second")


@dataclass(frozen=True, slots=True)
class Quotas:
    """The validated tenant quotas.

    Attributes:
        replicated: The quotas that the lock table enforces.
        rates: The rate limits that each node enforces.
        labels: The metric label of each quota, keyed by its prefix or `owner X`.
    """

    replicated: tuple[Quota, ...]
    rates: tuple[TenantRateLimit, ...]
    labels: dict[str, str]


def validate_quotas(path: Path, sections: Sequence[QuotaSection]) -> Quotas:
    """Validate the `quotas` section, or raise `ConfigError`."""
    if len(sections) > QUOTAS_MAX:
        raise ConfigError(path, "$.quotas", f"has {len(sections)} quotas; at most {QUOTAS_MAX}")
    quotas, rates = [], []
    labels: dict[str, str] = {}
    first: dict[tuple[str | None, str | None], str] = {}
    names: dict[str, str] = {}
    for number, quota in enumerate(sections):
        where = f"$.quotas[{number}]"
        _check_quota(path, where, quota)
        if quota.name is not None:
            _check_unique_quota_name(path, f"{where}.name", quota.name, names)
        tenant = (quota.prefix, quota.owner)
        taken = first.setdefault(tenant, where)
        if taken != where:
            raise ConfigError(path, where, f"is for the same tenant as {taken}")
        if (quota.sessions, quota.holds, quota.waiters) != (None, None, None):
            quotas.append(Quota(*tenant, quota.sessions, quota.holds, quota.waiters))
        if quota.acquires_per_second is not None:
            rates.append(TenantRateLimit(*tenant, quota.acquires_per_second))
        labels[TenantRateLimit(*tenant, 0).name] = quota.name or str(number + 1)
    return Quotas(tuple(quotas), tuple(rates), labels)


def _check_quota(path: Path, where: str, quota: QuotaSection) -> None:
    if (quota.prefix is None) == (quota.owner is None):
        detail = "a quota must set exactly one of prefix and owner"
        raise ConfigError(path, where, detail)
    for name, bytes_max in (("prefix", wire.KEY_BYTES_MAX), ("owner", wire.OWNER_BYTES_MAX)):
        text: str | None = getattr(quota, name)
        if text is not None and not 1 <= len(text.encode()) <= bytes_max:
            detail = f"{values.format_value(where, text)} must be 1 to {bytes_max} bytes long"
            raise ConfigError(path, f"{where}.{name}", detail)
    given = {name: getattr(quota, name) for name in _QUOTA_LIMIT_NAMES}
    limits = {name: value for name, value in given.items() if value is not None}
    if not limits:
        raise ConfigError(
            path, where, f"the quota sets no limit; set one of {', '.join(_QUOTA_LIMIT_NAMES)}"
        )
    for name, value in limits.items():
        check_range(path, f"{where}.{name}", value, 1, wire.INTEGER_MAX)
    if quota.sessions is not None and quota.owner is None:
        detail = "a session quota requires owner instead of prefix, because sessions have no key"
        raise ConfigError(path, f"{where}.sessions", detail)


def _check_unique_quota_name(path: Path, where: str, name: str, taken: dict[str, str]) -> None:
    check_name(path, where, name)
    if name.isdecimal():
        raise ConfigError(
            path,
            where,
            f"{name!r} is numeric, and numbers label unnamed quotas in metrics; add a letter",
        )
    first = taken.setdefault(name, where)
    if first != where:
        raise ConfigError(path, where, f"{name!r} is the name of another quota, too ({first})")
