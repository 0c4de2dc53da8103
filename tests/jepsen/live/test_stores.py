"""Tests of live runs on stores other than the Raft cluster, each checked against its own guarantees."""

from __future__ import annotations

import asyncio
import importlib.util
import re
from typing import TYPE_CHECKING
from unittest import mock

import pytest
from live_runs import live

from holdfast import wire
from holdfast.runtime.extras import install_command
from holdfast.stores.address import parse_store_address
from holdfast_jepsen.checker import linearizability, ordering
from holdfast_jepsen.history import Belief, History, Operation
from holdfast_jepsen.live import redis_mutants, stores
from holdfast_jepsen.live.nemesis.clients import ClientNemesis
from holdfast_jepsen.live.net.network import Unavailable
from holdfast_jepsen.live.net.proxies import ProxyNetwork
from holdfast_jepsen.live.verdict import LiveResult, check_history
from holdfast_jepsen.live.worker import live_workload_parameters
from holdfast_jepsen.nemesis import live_schedule
from holdfast_jepsen.nemesis.schedule import Fault
from holdfast_jepsen.workload.catalog import STORE_WORKLOADS
from kit.mysql import BOTH

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

ARRIVES_SECONDS = 30.0
"""A bound for a busy machine, not a figure."""


@pytest.mark.release
@pytest.mark.timeout(740)
@pytest.mark.usefixtures("postgres_server")
def test_checker_finds_no_lost_lock_after_a_postgresql_crash(tmp_path: Path) -> None:
    done = live(
        "--store", "postgresql", "--nemesis", "kill", "--time", "3", "--seed", "1", out=tmp_path
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "faults that fired: kill" in done.stdout


@pytest.mark.release
@pytest.mark.timeout(740)
@pytest.mark.parametrize("store", BOTH)
def test_workers_charge_nothing_twice_when_mysql_is_killed_under_load(
    tmp_path: Path, store: str
) -> None:
    options = ("--store", store, "--workload", "once", "--nemesis", "kill")
    done = live(*options, "--time", "2", "--seed", "1", out=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "faults that fired: kill" in done.stdout
    assert re.search(r"\b[1-9]\d* movements", done.stdout), done.stdout


@pytest.mark.release
@pytest.mark.timeout(740)
def test_nemesis_injects_no_faults_into_a_redis_server_supplied_by_the_user(
    tmp_path: Path, redis_url: str
) -> None:
    done = live(
        "--store", redis_url, "--nemesis", "all", "--time", "3", "--seed", "1", out=tmp_path
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"{redis_url}, whose server is left alone" in done.stdout


def test_each_backend_offers_only_its_own_faults_and_an_unknown_backend_is_rejected() -> None:
    assert live_schedule.parse_kinds(["all"], stores.fault_groups("postgresql")) == (
        "kill", "pause", "pause-client", "crash-client",
    )  # fmt: skip
    with pytest.raises(ValueError, match="no nemesis 'kill'; there are clients, all"):
        live_schedule.parse_kinds(["kill"], stores.fault_groups("redis://somewhere"))
    with pytest.raises(
        Unavailable, match="no store 'etcd'; there are redis, postgresql, mysql, mariadb, sqlite"
    ):
        stores.fault_groups("etcd")


async def test_missing_store_dependency_gives_install_hint(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    extras = {"redis": "redis", "postgresql": "postgres", "mariadb": "mysql", "sqlite": "sql"}
    for store, extra in extras.items():
        with pytest.raises(Unavailable, match=re.escape(install_command(extra))):
            async with stores.run_store(store, tmp_path):
                pass


def test_token_order_is_checked_only_where_store_guarantees_it() -> None:
    """The checker must require increasing fencing tokens only from lock stores that guarantee them.

    Redis guarantees them only until it loses data, whereas PostgreSQL always does.
    """
    redis, postgres = (
        parse_store_address("redis://host"),
        parse_store_address("postgresql://host/name"),
    )
    assert redis is not None
    assert postgres is not None
    assert stores.Store(redis, "").tokens_rise
    assert not stores.Store(redis, "", loses_data=True).tokens_rise
    assert stores.Store(postgres, "", loses_data=True).tokens_rise


@pytest.mark.parametrize("workload", STORE_WORKLOADS)
def test_workloads_for_redis_and_sql_backends_omit_features_that_need_the_raft_cluster(
    workload: str,
) -> None:
    mix = live_workload_parameters(workload, 1, on_store=True)
    assert (mix.shared, mix.limit, mix.complete, mix.implicit) == (0, 0, 0, 0)
    assert wire.TTL_MS_MIN <= mix.ttl_ms[0] <= mix.ttl_ms[1]


def test_checker_reports_a_violation_when_two_sessions_are_granted_the_same_token() -> None:
    """The checker must report two clients that get the same fencing token, as from a store that lost its counter."""
    one, other = Belief("a", "k", 7, 0, 100), Belief("b", "k", 7, 50, 150)
    assert len(ordering.check_mutual_exclusion(History(beliefs=[one, other]))) == 1
    first = Operation("a", "acquire", ("k",), "a", 0, 1, "ok", token=7)
    second = Operation("b", "acquire", ("k",), "b", 50, 51, "ok", token=7)
    [verdict] = linearizability.check(History([first, second]))
    assert (verdict.answer, verdict.culprits) == ("illegal", (second,))


def test_check_of_a_live_run_reports_an_exceeded_limit() -> None:
    history = History()
    for token, name in enumerate("abc", start=1):
        granted = Operation(name, "acquire", ("k",), name, token, token, "ok", token)
        granted.shared, granted.limit = True, 2
        history.operations.append(granted)
        history.beliefs.append(Belief(name, "k", token, token, 100, False))
    result = LiveResult(history=history)
    check_history(result)
    assert any("permits of k, whose limit is 2" in each for each in result.violations)


@pytest.mark.usefixtures("redis_server")
@pytest.mark.parametrize("mutant", redis_mutants.BY_NAME)
def test_every_redis_mutant_finds_the_code_that_it_changes(mutant: str) -> None:
    try:
        redis_mutants.BY_NAME[mutant]()
    finally:
        mock.patch.stopall()


async def test_proxy_routes_clients_to_new_primary() -> None:
    async with ProxyNetwork(("r1", "r2"), one_port=True) as network:

        async def tell(name: str) -> asyncio.Server:
            def serve(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
                writer.write(name.encode())
                writer.close()

            port = network.addresses(name)[name][0].partition(":")[2]
            return await asyncio.start_server(serve, "127.0.0.1", int(port))

        servers = [await tell("r1"), await tell("r2")]
        found = []
        async with asyncio.timeout(ARRIVES_SECONDS):
            for _ in range(2):
                host, _, port = network.client_address("r1").partition(":")
                reader, writer = await asyncio.open_connection(host, int(port))
                found.append(await reader.read())
                writer.close()
                network.redirect_clients("r1", "r2")
        assert found == [b"r1", b"r2"]
        for server in servers:
            server.close()


@pytest.mark.parametrize(("misses", "repeats", "fired"), [(0, 0, 1), (2, 2, 1), (9, 3, 0)])
async def test_fault_without_a_target_is_retried_a_few_times(
    misses: int, repeats: int, fired: int
) -> None:
    draws = set()

    async def kill(fault: Fault, note: Callable[[str], None]) -> bool:
        draws.add(fault.draw)
        return len(draws) > misses

    nemesis = ClientNemesis(None, LiveResult(), lambda line: None, lambda: 5)
    nemesis.add_server_fault("kill", kill)
    fault = Fault(0, "kill", 1, 1)
    await nemesis.inject(fault)
    await nemesis.retry_missed([fault], 0)
    assert len(draws) == 1 + repeats
    assert nemesis.result.fired["kill"] == fired


async def test_server_fault_is_recorded_at_injection_time() -> None:
    now = 5

    async def kill(fault: Fault, note: Callable[[str], None]) -> bool:
        nonlocal now
        note("killed")
        now = 9
        return True

    nemesis = ClientNemesis(None, LiveResult(), lambda line: None, lambda: now)
    nemesis.add_server_fault("kill", kill)
    fault = Fault(0, "kill", 1, 1)
    await nemesis.inject(fault)
    assert nemesis.result.acts == [(fault, 5, "killed")]
    assert nemesis.result.fired == {"kill": 1}
