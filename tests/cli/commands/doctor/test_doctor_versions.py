"""Tests that `holdfast doctor` reports uniform versions only if every node has the same version and format level."""

from __future__ import annotations

from typing import Any

import pytest

from holdfast._version import PREVIOUS_RELEASE, __version__
from holdfast.monitoring.health.cluster_poll import ClusterPoll
from holdfast.monitoring.health.versions import check_versions
from holdfast.results.reports import parse_node_report
from holdfast.table.formats.levels import HIGHEST_LEVEL, LOWEST_SERVED_LEVEL

from .test_doctor import raw


def poll(*builds: tuple[str, int] | None, responding: int = 3) -> ClusterPoll:
    """Return a poll of a cluster in which the first `responding` nodes answer.

    Each item of `builds` is a node's version and highest format level, or None for a node that is down.
    """
    peers: list[dict[str, Any]] = [
        {
            "name": f"n{number}",
            "connected": build is not None,
            "version": build and build[0],
            "format_level_max": build and build[1],
        }
        for number, build in enumerate(builds, 1)
    ]
    reports = [
        {
            **raw(own["name"]),
            "version": own["version"],
            "format_levels": {"current": 2, "min": 1, "max": own["format_level_max"]},
            "peers": [peer for peer in peers if peer is not own],
        }
        for own in peers[:responding]
    ]
    return ClusterPoll(tuple(parse_node_report(each, 0.0, 0.0) for each in reports))


@pytest.mark.parametrize("responding", [1, 2, 3])
@pytest.mark.parametrize(
    ("third", "words"),
    [
        (("0.1.0", 7), "different builds of one version"),
        (("0.2.0", 8), "different versions: 0.1.0, 0.2.0"),
        (("0.2.0", 4), "different versions: 0.1.0, 0.2.0"),
    ],
)
def test_mixed_cluster_is_a_warning_even_if_the_odd_node_is_known_only_from_its_peers(
    third, words, responding
) -> None:
    (found,) = check_versions(poll(("0.1.0", 4), ("0.1.0", 4), third, responding=responding))
    assert found.severity == "warning"
    assert words in found.seen
    assert f"n1, n2: 0.1.0 up to level 4; n3: {third[0]} up to level {third[1]}" in found.seen


@pytest.mark.parametrize(
    ("others", "severity", "advice"),
    [
        ((PREVIOUS_RELEASE, LOWEST_SERVED_LEVEL), "warning", "finish the rolling upgrade"),
        ((PREVIOUS_RELEASE, LOWEST_SERVED_LEVEL - 1), "bad", "Either stop all nodes"),
        (("0.7.0", LOWEST_SERVED_LEVEL), "bad", "Either stop all nodes"),
    ],
)
def test_rolling_upgrade_is_advised_only_beside_nodes_that_this_release_accepts(
    others, severity, advice
):
    (found,) = check_versions(poll(others, others, (__version__, HIGHEST_LEVEL)))
    assert found.severity == severity
    assert advice in found.advice


def test_equal_nodes_are_called_uniform() -> None:
    (found,) = check_versions(poll(*[("0.2.0", 8)] * 3))
    assert found.severity == "ok"
    assert found.seen == "all nodes run version 0.2.0 and support format level 8"


def test_node_that_is_down_is_named_instead_of_counted_as_equal() -> None:
    (found,) = check_versions(poll(("0.2.0", 8), ("0.2.0", 8), None, responding=2))
    assert found.seen.startswith("the version of n3 is unknown; the others run version 0.2.0")
