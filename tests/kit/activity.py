"""Clients that count as busy, for tests of the switch to the leader."""

from __future__ import annotations

import math

from holdfast.stores.connection.activity import BUSY_CALLS


def make_busy(endpoints):
    """Make the client of `endpoints` busy for ever, and return `endpoints`."""
    for _ in range(BUSY_CALLS):
        endpoints.activity.record_call(math.nextafter(math.inf, 0.0))
    return endpoints
