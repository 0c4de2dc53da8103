"""JSON serialization of payment outcomes such as `Paid` and `Declined`, so that Celery tasks can accept and return them."""

from __future__ import annotations

import dataclasses
import functools
import typing
from typing import Any

from kombu.utils.json import register_type

from holdfast.payments.outcomes import Outcome


@functools.cache
def register_outcomes() -> None:
    """Register the payment outcome classes with kombu's JSON codec. Decoded as a plain dict, a decline would be truthy."""
    for kind in typing.get_args(Outcome):
        marker = f"holdfast.{kind.__name__}"
        register_type(kind, marker, dataclasses.asdict, functools.partial(_build_outcome, kind))


def _build_outcome(kind: type, fields: dict[str, Any]) -> Any:
    if "check_after" in fields:  # its unit is settled
        return kind(fields["check_after"])
    return kind(**fields)
