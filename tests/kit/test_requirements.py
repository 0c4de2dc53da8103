"""How a test's requirements are found at collection."""

from __future__ import annotations

import pytest

from kit.requirements import find_requirements


def test_requirements_are_empty_without_a_root_fixture(request, tmp_path):
    assert find_requirements(request.node) == set()


def test_requirements_include_the_root_of_an_indirect_fixture(request, new_cluster):
    assert find_requirements(request.node) == {"node_processes"}


@pytest.mark.parametrize(
    "name", [pytest.param("node_processes", marks=pytest.mark.needs("node_processes"))]
)
def test_requirements_include_the_mark_of_a_parameter(request, name):
    assert find_requirements(request.node) == {name}
