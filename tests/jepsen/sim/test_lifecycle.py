"""The scenarios of a cluster's life pass on the product, and each of their checks reports a planted mistake."""

from __future__ import annotations

import contextlib
from dataclasses import replace
from unittest import mock

import pytest

from holdfast_coordinator.raft.engine_config import EngineConfig
from holdfast_coordinator.raft.membership.peers import PeerRegistry
from holdfast_jepsen.mutation.scoreboard.mutants import BY_NAME
from holdfast_jepsen.sim import reach
from holdfast_jepsen.sim.founding import Founding, check_foundings
from holdfast_jepsen.sim.node import stream_engine
from holdfast_jepsen.sim.world import World
from holdfast_jepsen.workload.once import PAYMENT

pytestmark = pytest.mark.timeout(300)


def find_founding_violations() -> str:
    return "\n".join(check_foundings(0))


def test_several_default_seeds_run_the_payment_workload():
    scenarios = filter(None, map(reach.choose_scenario, range(reach.SEEDS_PER_ROUND)))
    assert sum(reach.SCENARIOS[each].workload == PAYMENT for each in scenarios) >= 2


def test_founder_dials_again_if_its_connection_is_reset_before_the_dial_returns():
    with contextlib.closing(World()) as world:
        assert Founding(world, 597).run() == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mutant", "symptom"),
    [
        ("founder-votes-early", "did not serve after the heal"),
        ("founders-forgotten", "accepts a second data directory"),
    ],
)
def test_foundings_of_one_seed_detect_the_mutant(mutant, symptom):
    with BY_NAME[mutant].run_options().around():
        assert symptom in find_founding_violations()


def test_founding_reports_a_second_grant_if_each_node_founds_its_own_cluster():
    def configure_alone(**fields):
        config = EngineConfig(**fields)
        return replace(config, members={config.node: config.members[config.node]})

    with mock.patch.object(stream_engine, "EngineConfig", configure_alone):
        assert "granted the lock that" in find_founding_violations()


def test_founding_reports_a_false_refusal_if_a_restart_ends_the_bootstrap():
    load = PeerRegistry._load

    def load_as_member(registry):
        load(registry)
        registry.founding = False

    with mock.patch.object(PeerRegistry, "_load", load_as_member):
        assert "refuses the intact data directory" in find_founding_violations()
