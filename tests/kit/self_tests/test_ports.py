"""Tests of `find_free_ports`, which allocates ports for servers that are about to start."""

from __future__ import annotations

import subprocess
import sys

import pytest

from holdfast_coordinator.local_cluster import find_free_ports

DRAWN = 300
"""Of 12,000. If two processes drew them blindly, some would be the same."""
DRAW = f"from holdfast_coordinator.local_cluster import find_free_ports; print(*find_free_ports({DRAWN})); input()"


@pytest.mark.slow
def test_concurrent_processes_get_disjoint_free_ports() -> None:
    """Two test processes that ask for free ports must get different ones, even before either has bound its ports."""
    mine = find_free_ports(DRAWN)
    with subprocess.Popen(  # noqa: S603 - our own interpreter and code
        [sys.executable, "-c", DRAW], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as other:
        assert other.stdout is not None
        theirs = [int(port) for port in other.stdout.readline().split()]
        other.communicate("\n")
    assert len(set(mine)) == len(set(theirs)) == DRAWN
    assert set(mine).isdisjoint(theirs)


def test_allocated_port_is_not_reused_immediately() -> None:
    """The test helper that finds free ports must not hand out the same port again soon.

    A port that looks free may belong to a test's node that is only temporarily stopped.
    """
    assert set(find_free_ports(9)).isdisjoint(find_free_ports(9))
