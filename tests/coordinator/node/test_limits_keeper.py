"""Tests of which limits the leader lifts at format level 7, and which limits in cluster.yml count as outdated."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest

from holdfast.table.limits.definitions import Limits, Quota, with_former_defaults
from holdfast_coordinator.node.limits_keeper import find_outdated_limits, lift_former_defaults

FORMER = with_former_defaults(Limits())


@pytest.mark.parametrize(
    ("initial", "in_file", "lifted"),
    [(100_000, 50_000_000, 50_000_000), (100_000, 7, 100_000), (500, 50_000_000, 500)],
)
def test_limits_left_at_an_older_releases_default_are_raised_but_never_lowered(
    initial, in_file, lifted
):
    limits = with_former_defaults(Limits(done_max=initial), ["done_bytes_max"])
    found = lift_former_defaults(limits, Limits(done_max=in_file, sessions_max=9))
    assert found == Limits(done_max=lifted)


@pytest.mark.parametrize(
    ("in_force", "revision", "names"),
    [
        (FORMER, 0, []),
        (Limits(), 1, []),
        (FORMER, 2, ["done_max", "done_bytes_max"]),
        (with_former_defaults(Limits(sessions_max=9)), 0, ["sessions_max"]),
        (Limits(quotas=(Quota(prefix="a", holds=1),)), 1, ["quotas"]),
    ],
)
def test_configured_limit_is_reported_outdated_only_after_the_cluster_raised_its_default(
    in_force, revision, names
):
    config = SimpleNamespace(machine_limits=Limits(), initial_limits=FORMER)
    machine = SimpleNamespace(limits=in_force, limits_revision=revision)
    assert find_outdated_limits(cast("Any", config), cast("Any", machine)) == names
