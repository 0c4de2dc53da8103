"""Tests of the simulation in which tenants flood a stalled node."""

from holdfast_coordinator.node.load_shedding import LoadShedder
from holdfast_jepsen.sim.floods import check_floods


def test_flooded_node_refuses_only_the_tenant_that_filled_it():
    assert check_floods(0) == []


def test_node_that_forgets_who_filled_it_is_found(monkeypatch):
    monkeypatch.setattr(LoadShedder, "_is_stalled", lambda *_: False)
    (violation,) = check_floods(0)
    assert "a node filled by" in violation
