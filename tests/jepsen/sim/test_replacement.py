"""Tests of simulated runs in which one address leads to two different clusters."""

import pytest

from holdfast.locks.sessions.known_cluster import KnownCluster
from holdfast.table.once import succession
from holdfast_jepsen.mutation.scoreboard.client_mutants import CLIENT_MUTANTS
from holdfast_jepsen.sim.replacement import check_replacements

MUTANTS = [each for each in CLIENT_MUTANTS if "cluster" in each.name]


@pytest.mark.slow
def test_clients_whose_address_leads_to_two_clusters_charge_everybody_once():
    assert check_replacements(0) == []


@pytest.mark.release
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda each: each.name)
def test_mistake_in_the_comparison_of_clusters_charges_somebody_twice(mutant):
    with mutant.applied():
        assert "charged 2 times" in check_replacements(0)[0]


@pytest.mark.release
@pytest.mark.parametrize(
    ("owner", "attribute", "value", "failure"),
    [
        (KnownCluster, "measure_silence_ms", lambda _: None, "has stopped order"),
        (
            KnownCluster,
            "measure_silence_ms",
            lambda self: self.id and 0,
            "a replacement has served",
        ),
        (succession, "check_attempt", lambda *_: None, "served by the wrong cluster"),
    ],
    ids=["no time", "time stands still", "no refusal"],
)
def test_mistake_in_the_rule_for_stray_clients_is_reported(
    owner, attribute, value, failure, monkeypatch
):
    monkeypatch.setattr(owner, attribute, value)
    assert any(failure in each for each in check_replacements(0))
