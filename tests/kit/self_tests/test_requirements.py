"""Tests of how a test's requirements are determined at collection time."""

from __future__ import annotations

import pytest

from kit.requirements import find_requirements


def test_requirements_are_empty_for_a_test_whose_fixtures_need_no_external_resource(
    request, tmp_path
):
    assert find_requirements(request.node) == set()


def test_requirements_include_a_resource_that_a_fixture_needs_indirectly(request, new_cluster):
    assert find_requirements(request.node) == {"node_processes"}


@pytest.mark.parametrize(
    "name", [pytest.param("node_processes", marks=pytest.mark.needs("node_processes"))]
)
def test_requirements_include_a_resource_declared_by_the_needs_mark_of_a_parameter(request, name):
    assert find_requirements(request.node) == {name}
