"""Lets the outcomes of payments pass through Celery's JSON, as the results and arguments of tasks."""

from __future__ import annotations

import dataclasses
import functools
import typing
from typing import Any

from kombu.utils.json import register_type

from holdfast.payments.outcomes import Outcome
from holdfast.runtime.durations import Seconds


@functools.cache
def register_outcomes() -> None:
    """Register the outcomes with kombu. As dicts they would be true, so that a decline could pass for a success."""
    for kind in typing.get_args(Outcome):
        marker = f"holdfast.{kind.__name__}"
        register_type(kind, marker, dataclasses.asdict, functools.partial(_build_outcome, kind))


def _build_outcome(kind: type, fields: dict[str, Any]) -> Any:
    if "check_after" in fields:  # its unit is settled
        return kind(Seconds(fields["check_after"]))
    return kind(**fields)
