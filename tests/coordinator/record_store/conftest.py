"""Fixtures that provide a node with a real record store."""

import pytest

from coordinator.record_store.stored_node import StoredNode


@pytest.fixture
def node(tmp_path):
    made = StoredNode(tmp_path / "n1")
    yield made
    made.close()
