"""The typed requests that a client passes to a transport.

The type of a request identifies its call, so stores dispatch on it and need no HTTP methods or paths.
"""

from __future__ import annotations

import functools
from typing import Any

import msgspec

from holdfast.protocol import bodies
from holdfast.wire import prepare_structs


class RenewBody(bodies.SessionBody, frozen=True):
    """A request to renew the lease of a session."""


class CloseSessionBody(bodies.SessionBody, frozen=True):
    """A request to close a session and release its locks."""


class StatusBody(msgspec.Struct, frozen=True):
    """A request for the leader and the members of the cluster."""


class NodeReportBody(msgspec.Struct, frozen=True):
    """A request for the diagnostic report of one node."""


class ListPeriodsBody(msgspec.Struct, frozen=True):
    """A request to list the verification periods, in which `once` can recheck work because records may have been lost."""


class ReadMoveBody(msgspec.Struct, frozen=True):
    """A request for the state of the store's latest move."""


class SessionAgesBody(msgspec.Struct, frozen=True):
    """Asks a SQL store how long ago sessions were last renewed, for each owner name that starts with `owner_prefix`."""

    owner_prefix: str


Request = msgspec.Struct
"""An instance of one of the request types in this module or in `bodies.py`."""


def request_fields(request: Request) -> dict[str, Any]:
    """Return the fields of a request that are sent to a node.

    Fields at their default are omitted, because a node of the previous release rejects any field that it does not know.
    """
    return {
        name: request_fields(value) if isinstance(value, msgspec.Struct) else value
        for name, default in _omittable_field_defaults(request.__class__)
        if (value := getattr(request, name)) != default
    }


@functools.cache
def _omittable_field_defaults(request_type: type[Request]) -> list[tuple[str, object]]:
    """Return each field name with the value at which the field is omitted. `wait_ms` is always sent."""
    return [
        (each.name, None if each.name == "wait_ms" else each.default)
        for each in msgspec.structs.fields(request_type)
    ]


prepare_structs(*globals().values())
