"""Validates a request to change the cluster's limits at run time, with the same checks as for limits in cluster.yml."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from holdfast import wire
from holdfast.protocol.bodies import Decoder
from holdfast.protocol.cluster.administration import ChangeLimitsBody, QuotaBody
from holdfast.protocol.problems import bad_request
from holdfast.table.limits.definitions import LIMIT_NAMES
from holdfast_coordinator.config import ConfigError, HttpLimits
from holdfast_coordinator.config.bounds import validate_limits
from holdfast_coordinator.config.file import QuotaSection
from holdfast_coordinator.config.quotas import validate_quotas
from holdfast_coordinator.config.types import did_you_mean
from holdfast_coordinator.config.values import suggest_integer_spelling
from holdfast_coordinator.node.diagnostics.usage import QUOTA_KINDS, QUOTA_LIMIT_PREFIX

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from holdfast.table.limits.definitions import Limits, Quota

_HTTP_LIMIT_NAMES: Final = frozenset(each.name for each in dataclasses.fields(HttpLimits))
_NOT_REPLICATED: Final = "is not replicated: each node has its own. Change it in cluster.yml, then "
_NO_FILE: Final = Path()
"""The file name passed to the validators of cluster.yml; only the setting and the detail of their errors are used."""


decode_change_limits: Final = Decoder(ChangeLimitsBody).decode


def build_changed_limits(
    current: Limits, body: ChangeLimitsBody, labels: Mapping[str, str]
) -> Limits:
    """Return the limits that result from a request.

    Args:
        current: The limits in force.
        body: The requested change.
        labels: The label of each tenant, by which the request may name its quota.

    Raises:
        Problem: A name is unknown or not replicated, or cluster.yml would not accept the result (400).
    """
    if body.revision is not None and not 0 <= body.revision <= wire.INTEGER_MAX:
        raise bad_request("revision", f"{body.revision} is outside 0 to {wire.INTEGER_MAX}")
    values = {name: getattr(current, name) for name in LIMIT_NAMES}
    try:
        quotas = list(current.quotas if body.quotas is None else _validate(body.quotas))
        for name, value in body.limits.items():
            if name in _HTTP_LIMIT_NAMES:
                raise bad_request(f"limits.{name}", f"{_NOT_REPLICATED}restart the nodes in turn")
            if name.startswith(("quota.acquires_per_second", "acquires_per_second")):
                raise bad_request(f"limits.{name}", f"{_NOT_REPLICATED}run: holdfast reload")
            if name.startswith(QUOTA_LIMIT_PREFIX):
                _set_quota_limit(quotas, name, value, labels)
            else:
                values[name] = value
        limits, _ = validate_limits(_NO_FILE, values)
        return dataclasses.replace(limits, quotas=_validate(describe_quotas(quotas)))
    except ConfigError as error:
        raise bad_request(error.path.removeprefix("$."), error.detail) from None


def describe_quotas(quotas: Sequence[Quota]) -> list[QuotaBody]:
    """Convert quotas to their form in a request."""
    return [QuotaBody(**dataclasses.asdict(each)) for each in quotas]


def _validate(quotas: Sequence[QuotaBody]) -> tuple[Quota, ...]:
    sections = [QuotaSection(**msgspec.structs.asdict(each)) for each in quotas]
    return validate_quotas(_NO_FILE, sections).replicated


def _set_quota_limit(
    quotas: list[Quota], name: str, value: int | str, labels: Mapping[str, str]
) -> None:
    """Set one limit of an existing quota. An unknown quota is refused, so that a misspelled label cannot create a quota."""
    field = f"limits.{name}"
    kind, _, tenant = name.removeprefix(QUOTA_LIMIT_PREFIX).partition(":")
    if kind not in QUOTA_KINDS or not tenant:
        form = f"write quota.KIND:QUOTA, where KIND is one of {', '.join(QUOTA_KINDS)}"
        raise bad_request(field, f"there is no such limit; {form}")
    if isinstance(value, str):
        hint = suggest_integer_spelling(kind, value)
        raise bad_request(field, f"{value!r} is not a whole number{hint}")
    names = [(each.name, labels.get(each.name, each.name)) for each in quotas]
    found = [number for number, pair in enumerate(names) if tenant in pair]
    if not found:
        hint = did_you_mean(tenant, [each for pair in names for each in pair]) or (
            "; add it to cluster.yml and run: holdfast limits apply"
        )
        raise bad_request(field, f"there is no quota {tenant!r}{hint}")
    if len(found) > 1:
        remedy = "edit cluster.yml and run: holdfast limits apply"
        raise bad_request(field, f"{tenant!r} names more than one quota; {remedy}")
    quotas[found[0]] = dataclasses.replace(quotas[found[0]], **{kind: value})  # type: ignore[arg-type]  # kinds are int fields
