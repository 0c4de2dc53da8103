"""Tests of the matrix itself: what it leaves out, what its sample covers, and that its checks can fail."""

import ast
import gc
import itertools
from pathlib import Path
from types import SimpleNamespace

import pytest

import holdfast

from .cases import CASES, SAMPLE, STORES
from .checks import check_heard, check_in_doubt, check_key_is_free
from .events import EVENTS
from .growth import count_objects, count_resources, find_growth
from .hosts import HOSTS
from .usages import USAGES

VALUES = {"usage": USAGES, "host": HOSTS, "event": EVENTS, "store": STORES}


def collect_pairs(cases, first, second):
    return {(getattr(case, first), getattr(case, second)) for case in cases}


@pytest.mark.parametrize("dimension", VALUES)
def test_sample_has_every_value(dimension):
    assert {getattr(case, dimension) for case in SAMPLE} == set(VALUES[dimension])


@pytest.mark.parametrize("dimension", ["usage", "event", "store"])
def test_sample_runs_every_value_on_both_clients(dimension):
    def collect_clients(cases):
        return {(getattr(case, dimension), HOSTS[case.host].runner.is_async) for case in cases}

    assert collect_clients(SAMPLE) == collect_clients(CASES)


def test_sample_disturbs_every_host():
    assert {case.host for case in SAMPLE if case.event != "no_event"} == set(HOSTS)


def test_sample_takes_the_quorum_from_observers_and_holders_of_both_clients():
    losses = [case for case in SAMPLE if case.event == "quorum_loss"]
    kinds = {(case.usage == "observer", HOSTS[case.host].runner.is_async) for case in losses}
    assert len(kinds) == 4


def test_rules_leave_out_only_these_pairs_of_a_host_and_an_event():
    pools = ("thread_pool", "forked_threads", "late_on_threads")
    interruptions = ("timeout_waiting", "cancel_waiting", "timeout_holding", "cancel_holding")
    omitted = set(itertools.product(HOSTS, EVENTS)) - collect_pairs(CASES, "host", "event")
    assert omitted == set(itertools.product(pools, interruptions))


def test_matrix_uses_only_the_public_names_of_the_client():
    modules, names = set(), set()
    for path in Path(__file__).parent.glob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            match node:
                case ast.Import(aliases):
                    modules.update(each.name for each in aliases)
                case ast.ImportFrom(module, aliases, 0):
                    modules.update(f"{module}.{each.name}" for each in aliases)
                case ast.Attribute(ast.Name("holdfast"), name):
                    names.add(name)
    assert [each for each in modules if each.startswith("holdfast.")] == []
    assert names - set(holdfast.__all__) <= {"__file__", "__all__"}


def test_key_check_refuses_a_held_key():
    with holdfast.connect_sync("memory://test-matrix") as hf:
        with hf.lock("k"), pytest.raises(AssertionError, match="the key is held"):
            check_key_is_free(hf.read_lock("k"))
        check_key_is_free(hf.read_lock("k"))


def test_doubt_check_refuses_a_surplus_and_a_missing_doubt():
    closures = [SimpleNamespace(key="a", by="done"), SimpleNamespace(key="b", by="in_doubt")]
    check_in_doubt(closures, ["b"])
    with pytest.raises(AssertionError, match="in doubt without cause"):
        check_in_doubt(closures, [])
    with pytest.raises(AssertionError, match="is not in doubt"):
        check_in_doubt(closures, ["a", "b"])


def test_log_check_names_an_unexpected_record_without_its_numbers():
    with pytest.raises(AssertionError, match=r"heard: lost 'orders/N' \(token N\)\n"):
        check_heard(["retrying", "lost 'orders/4fe2' (token 17)"], allowed=["retrying"])


@pytest.mark.slow
def test_counts_show_leaked_objects_and_descriptors_but_no_garbage():
    class Leaked:
        pass

    class Garbage:
        def __init__(self):
            self.itself = self

    gc.collect()
    before = {**count_objects(), **count_resources()}
    kept = [(Leaked(), Path(__file__).open()) for _ in range(20)]  # noqa: SIM115 - closed below
    for _ in range(20):
        Garbage()
    growth = find_growth(before, {**count_objects(), **count_resources()}, calls=20)
    for _, file in kept:
        file.close()
    assert {"Leaked", "descriptors"} <= growth.keys()
    assert "Garbage" not in growth
