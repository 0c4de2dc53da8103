"""Tests of the harness's live runs on real processes: fault plans, fault injection, histories and verdicts."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import sys
from collections import Counter
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import aiohttp
import pytest
from live_runs import live

from holdfast.table.event_log import EventRecord
from holdfast_jepsen.history import Belief, History, Lease, Operation
from holdfast_jepsen.live import mutant
from holdfast_jepsen.live import run as runs
from holdfast_jepsen.live import verdict as judge
from holdfast_jepsen.live.client import PersistentHistory, read_histories
from holdfast_jepsen.live.client_pool import ClientPool
from holdfast_jepsen.live.clock import RATE_ERROR_MAX, SkewedClock, draw_rate
from holdfast_jepsen.live.cluster import session_ref
from holdfast_jepsen.live.nemesis.nemesis import ClusterNemesis
from holdfast_jepsen.live.net import namespaces
from holdfast_jepsen.live.net.namespaces import NamespaceNetwork
from holdfast_jepsen.live.net.network import CLIENTS, Unavailable
from holdfast_jepsen.live.net.proxies import ProxyNetwork
from holdfast_jepsen.live.run import select_fault_kinds
from holdfast_jepsen.live.verdict import LiveResult
from holdfast_jepsen.live.worker import ClientSpecification
from holdfast_jepsen.nemesis import live_schedule
from holdfast_jepsen.nemesis.schedule import Fault
from holdfast_jepsen.report.run_summary import summarize_live_run
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.units import SECOND

NAMES = ("n1", "n2", "n3")
KINDS = tuple(kind for kinds in live_schedule.GROUPS.values() for kind in kinds)
ARRIVES_SECONDS = 30.0
"""A bound for a busy machine, not a figure."""


def test_fault_plan_uses_every_kind_before_repeating() -> None:
    kinds = live_schedule.parse_kinds(["kill", "partition"])
    faults = live_schedule.draw(Rng(3, "live faults"), begin=0, end=120 * SECOND, kinds=kinds)
    assert faults == live_schedule.draw(
        Rng(3, "live faults"), begin=0, end=120 * SECOND, kinds=kinds
    )
    assert {fault.kind for fault in faults[: len(kinds)]} == set(kinds)
    assert all(fault.at + fault.duration <= 120 * SECOND for fault in faults)


def test_selecting_all_faults_skips_those_that_the_host_does_not_support() -> None:
    said: list[str] = []
    kinds = select_fault_kinds(["all"], {"loss": "no netem"}, said.append)
    assert set(KINDS) - set(kinds) == {"loss"}
    assert said == ["without loss: no netem"]
    with pytest.raises(Unavailable, match="no netem"):
        select_fault_kinds(["all", "loss"], {"loss": "no netem"}, said.append)


def test_fault_plan_wipes_at_most_one_disk() -> None:
    """A fault-injection run may wipe only one node's disk, or it could destroy the last copy of committed data."""
    kinds = live_schedule.parse_kinds(["wipe", "power"])
    faults = live_schedule.draw(Rng(3, "live faults"), begin=0, end=120 * SECOND, kinds=kinds)
    assert Counter(fault.kind for fault in faults)["wipe"] == 1
    assert len(faults) > 10


def test_client_clock_runs_and_sleeps_at_its_own_rate() -> None:
    rates = [draw_rate(Rng(seed)) for seed in range(100)]
    assert len(set(rates)) == 100
    assert all(abs(rate - 1) <= RATE_ERROR_MAX for rate in rates)
    clock = SkewedClock(1_000_000.0)
    began = clock.now()
    asyncio.run(clock.sleep_until(began + 60.0))
    assert clock.now() >= began + 60.0


def test_nemesis_name_must_be_known_group_or_kind() -> None:
    assert live_schedule.parse_kinds(["pause-client"]) == ("pause-client",)
    assert live_schedule.parse_kinds(["clients"]) == live_schedule.GROUPS["clients"]
    assert live_schedule.parse_kinds(["all"]) == KINDS
    with pytest.raises(ValueError, match="no nemesis 'earthquake'; there are kill, restart, pause"):
        live_schedule.parse_kinds(["earthquake"])


@pytest.mark.usefixtures("root_privileges")
async def test_namespace_link_is_cut_one_way_and_healed() -> None:
    if (reason := namespaces.unavailable_reason()) is not None:
        pytest.skip(reason)
    async with NamespaceNetwork(NAMES) as network:
        assert await network.probe_link(("n1", "n2"))
        await network.cut([("n1", "n2")])
        assert not await network.probe_link(("n1", "n2"))
        assert await network.probe_link(("n2", "n1"))
        assert await network.probe_link((CLIENTS, "n2"))
        await network.heal([("n1", "n2")])
        assert await network.probe_link(("n1", "n2"))
    assert list(namespaces.RUN_NETNS.glob(f"{namespaces.PREFIX}{os.getpid()}-*")) == []


@pytest.mark.slow
async def test_partitioned_proxy_buffers_data_until_healed() -> None:
    async with ProxyNetwork(NAMES) as network:
        got: asyncio.Queue[bytes] = asyncio.Queue(maxsize=100)

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writer.write(b"hello")
            while piece := await reader.read(100):
                got.put_nowait(piece)
            writer.close()

        own = network.addresses("n2")["n2"][1]
        door = network.addresses("n1")["n2"][1]
        assert own != door
        server = await asyncio.start_server(serve, "127.0.0.1", int(own.split(":")[1]))
        reader, writer = await asyncio.open_connection("127.0.0.1", int(door.split(":")[1]))
        async with asyncio.timeout(ARRIVES_SECONDS):
            assert await reader.read(5) == b"hello"
            await network.cut([("n1", "n2")])
            writer.write(b"one")
            assert not await network.probe_link(("n1", "n2"))
            assert got.empty()
            assert await network.probe_link(("n2", "n1"))
            writer.write(b"two")
            await network.heal([("n1", "n2")])
            arrived = b""
            while arrived != b"onetwo":
                arrived += await got.get()
        writer.close()
        with contextlib.suppress(ConnectionError):
            await writer.wait_closed()
        server.close()


def test_pending_request_of_killed_client_is_recorded_as_unknown(tmp_path: Path) -> None:
    kept = PersistentHistory(tmp_path / "c1.jsonl")
    session = session_ref("c1-0123456789abcdef")
    first = Operation("c1", "acquire", ("k",), session, 1)
    kept.operations.append(first)
    kept.flush(1)
    first.result, first.returned, first.token = "ok", 2, 7
    kept.leases.append(Lease(session, 1, 100))
    kept.beliefs.append(Belief(session, "k", 7, 2, 90))
    kept.operations.append(Operation("c1", "release", ("k",), session, 5, token=7))
    kept.flush(5)
    history = read_histories([tmp_path / "c1.jsonl"])
    assert [(each.kind, each.result, each.token) for each in history.operations] == [
        ("acquire", "ok", 7),
        ("release", "unknown", 7),
    ]
    assert {each.session for each in history.operations} == {session}
    assert history.leases == [Lease(session, 1, 100)]
    assert history.beliefs == [Belief(session, "k", 7, 2, 90)]
    kept.close(5)


def create_nemesis(now=lambda: 0, names=NAMES, **members) -> ClusterNemesis:
    """Return a nemesis for a fake cluster that has the given members."""
    cluster = SimpleNamespace(names=names, small_disks={}, **members)
    return ClusterNemesis(cluster, None, LiveResult(), lambda line: None, now)


async def test_fault_hits_the_nodes_that_its_kind_names() -> None:
    nemesis = create_nemesis(names=(*NAMES, "n4", "n5"), leader=AsyncMock(return_value="n4"))
    one, leader, *groups = [
        await nemesis._choose_nodes(Fault(0, kind, 1, 1), Rng(1))
        for kind in live_schedule.GROUPS["kill"]
    ]
    assert leader == ["n4"]
    assert [len(set(each)) for each in (one, *groups)] == [1, 2, 3, 5]


async def test_overlapping_faults_record_their_own_start_times() -> None:
    now = 0
    ended = asyncio.Event()
    nemesis = create_nemesis(lambda: now)

    async def long(fault: Fault, rng: Rng) -> bool:
        nemesis.record_action(fault, "long")
        await ended.wait()
        return True

    async def short(fault: Fault, rng: Rng) -> bool:
        return False

    nemesis._actions |= {"kill": long, "pause": short}
    first, second = Fault(0, "kill", SECOND, 1), Fault(1, "pause", SECOND, 2)
    now = 10
    acting = asyncio.ensure_future(nemesis.inject(first))
    await asyncio.sleep(0)
    now = 20
    await nemesis.inject(second)
    now = 30
    ended.set()
    await acting
    assert nemesis.result.acts == [(first, 10, "long"), (second, 20, "without effect")]
    assert nemesis.result.fired == {"kill": 1}


async def test_kill_fault_skips_nodes_that_are_already_down() -> None:
    """A fault that kills a node to wipe its disk must pick a running node if its intended target is already down.

    A test run plans only one disk wipe, so skipping it would leave disk loss untested.
    """
    running = {"n2", "n3"}

    async def kill(name: str, number: int) -> None:
        running.remove(name)

    nemesis = create_nemesis(
        is_running=running.__contains__, reap_exited=lambda name: None, kill=kill
    )
    fault = Fault(0, "wipe", SECOND, 1)
    assert await nemesis._send_sigkill(["n1"], fault) == ["n2"]
    assert await nemesis._send_sigkill(NAMES, fault) == ["n3"]
    assert await nemesis._send_sigkill(NAMES, fault) == []


async def test_delay_and_loss_faults_on_one_node_are_serialized() -> None:
    """The fault injector must apply packet delay and packet loss to one node in turn, not at the same time.

    Both faults configure the same kernel network queue, so one would cancel the other.
    """
    seen: list[tuple[str, int]] = []

    async def slow(name: str, much: int) -> str:
        seen.append(("slow", much))
        return "sent over a narrow link"

    async def lose(name: str, much: int) -> str:
        seen.append(("lose", much))
        return f"{much} % lost"

    async def disturbed(name: str) -> int:
        return 1

    network = SimpleNamespace(set_delay=slow, set_loss=lose, count_impaired=disturbed)
    nemesis = create_nemesis(names=("n1",), network=network)
    faults = [Fault(0, kind, 1, 1) for kind in ("slow-links", "loss")]
    await asyncio.gather(*map(nemesis.inject, faults))
    assert [kind for kind, _ in seen] == ["slow", "slow", "lose", "lose"]
    assert seen[1][1] == seen[3][1] == 0
    assert nemesis.result.acts[0][2] == "n1: sent over a narrow link"


def test_packet_loss_fault_is_confirmed_by_drop_counter() -> None:
    """Injected packet loss must count as effective only if the kernel reports dropped packets, not merely traffic.

    The test data imitates the output of `tc -s -j`.
    """
    counts = {"packets": 9, "drops": 0, "overlimits": 3}
    netem = {**counts, "kind": "netem"}
    loss = {"loss-random": {"loss": 0.05, "correlation": 0}}
    delay = {"delay": {"delay": 0.02, "jitter": 0.01, "correlation": 0}}
    assert netem[namespaces._impairment_counter({**netem, "options": loss})] == 0
    assert netem[namespaces._impairment_counter({**netem, "options": delay})] == 9
    assert netem[namespaces._impairment_counter({**netem, "kind": "tbf", "options": {}})] == 3


async def test_unexpected_client_exit_is_reported(tmp_path: Path) -> None:
    async def ends(status: int) -> asyncio.subprocess.Process:
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-c", f"raise SystemExit({status})"
        )
        await process.wait()
        return process

    clients = ClientPool(tmp_path, ClientSpecification(1, "", [], 0), count=1)
    clients._slots = [await ends(3)]
    clients._spawn = lambda slot: ends(0)  # type: ignore[method-assign]
    assert not await clients.replace(0)
    await clients.stop()
    assert clients.harness_errors == ["a client ended with 3: see clients.log"]


async def test_stopping_freshly_started_client_is_not_reported_as_crash(tmp_path: Path) -> None:
    """The fault-injection harness must not report a crash when it stops a client process that has only just started.

    A client that was restarted just before the end of a run may not have installed its signal handler yet.
    """
    clients = ClientPool(tmp_path, ClientSpecification(1, "", [], 0), count=1)
    clients._slots = [
        await asyncio.create_subprocess_exec(sys.executable, "-c", "import signal; signal.pause()")
    ]
    await clients.stop()
    assert clients.harness_errors == []


@pytest.mark.release
async def test_stopped_client_sends_no_unrecorded_requests(tmp_path, new_cluster):
    """When a fault-injection run ends, its clients must exit at once and leave their locks to expire.

    A release sent after recording has stopped would look like a lease that ended early. The test ignores grants that never
    reached a client, because the node releases those itself.
    """
    async with new_cluster(nodes=1) as cluster, aiohttp.ClientSession() as http:
        clients = ClientPool(
            tmp_path, ClientSpecification(1, "many-keys", [cluster.url("n1")], 0), count=4
        )
        await clients.start()
        await clients.stop()
        history = read_histories(tmp_path.glob("*.jsonl"))
        told, given_back = (
            {each.token for each in history.operations if each.kind == kind}
            for kind in ("acquire", "release")
        )
        keys = {key for each in history.operations for key in each.keys}
        released = set()
        for key in keys:
            url = f"{cluster.url('n1')}/v1/history"
            async with http.get(url, params={"key": key, "limit": "1000"}) as answer:
                records = (await answer.json())["records"]
            released |= {each["token"] for each in records if each.get("ended") == "released"}
    assert clients.harness_errors == []
    assert released & told <= given_back
    assert (tmp_path / "clients.log").read_text() == ""


def test_mutant_is_allowed_in_a_live_run_only_with_a_fault_that_can_expose_it() -> None:
    """A deliberately planted bug may be used in a test on real processes only if that test's faults can expose it.

    Otherwise the run would pass, and would wrongly suggest that the bug is harmless.
    """
    assert mutant.is_available("fast-time", ["kill"])
    assert not mutant.is_available("sync-does-nothing", ["power"])
    assert not mutant.is_available("answers-before-sync", ["kill"])
    assert mutant.is_available("answers-before-sync", ["power-all"])


def busy_history() -> History:
    """Return a history with two grants and releases per second for ten seconds."""
    history = History()
    for number in range(20):
        at = number * SECOND // 2
        history.operations += [
            Operation("a", "acquire", ("k",), "a", at, at + 1, "ok", token=number + 1),
            Operation("a", "release", ("k",), "a", at + 2, at + 3, "ok", token=number + 1),
        ]
    return history


@pytest.mark.parametrize(
    ("planned", "healing", "doubts"),
    [
        ({"kill"}, 8, []),
        ({"kill", "pause"}, 8, ["no pause had an effect"]),
        (set(), 8, ["the time was too short for any fault"]),
        ({"kill"}, 11, ["only 0.0 answers a second after the faults"]),
    ],
)
def test_inconclusive_run_gets_unknown_verdict(planned, healing, doubts) -> None:
    result = LiveResult(history=busy_history(), fired=Counter(kill=1))
    judge.check_history(result)
    judge.check_activity(result, planned, (2 * SECOND, healing * SECOND, (healing + 2) * SECOND))
    assert (result.verdict, result.doubts) == ("unknown" if doubts else "valid", doubts)


@pytest.mark.parametrize(
    ("planned", "has_one_server", "missed_phases"),
    [
        ({"kill"}, True, ["after"]),
        ({"kill"}, False, ["during", "after"]),
        ({"kill", "pause"}, True, ["during", "after"]),
    ],
)
def test_only_a_killed_single_server_may_be_silent_and_only_during_the_faults(
    planned, has_one_server, missed_phases
):
    result = LiveResult(history=busy_history(), fired=Counter(planned))
    phases = (10 * SECOND, 19 * SECOND, 21 * SECOND)
    judge.check_activity(result, planned, phases, has_one_server=has_one_server)
    assert result.doubts == [
        f"only 0.0 answers a second {name} the faults" for name in missed_phases
    ]


async def test_run_reports_a_failed_client_and_a_key_that_stays_locked(tmp_path, monkeypatch):
    async def start(clients: ClientPool) -> None:
        clients.harness_errors.append("a client ended with 1")

    monkeypatch.setattr(ClientPool, "start", start)
    monkeypatch.setattr(runs.LiveClient, "acquire_every_key", AsyncMock(side_effect=TimeoutError))
    monkeypatch.setattr(runs, "QUIET_PHASE_SECONDS", (0, 0))
    options = runs.LiveOptions(tmp_path, 1, (), seconds=0, workload="hot-key", store="memory://")
    result = await runs.LiveRun(options, lambda line: None).execute()
    assert "a client ended with 1" in result.doubts
    assert result.violations == ["after the heal not every key could be had: k0"]


async def test_different_states_at_one_index_are_a_violation() -> None:
    for hashes, verdict in (("aaa", "valid"), ("aab", "invalid")):
        status = AsyncMock(side_effect=[{"applied_index": 7, "state_hash": it} for it in hashes])
        result = LiveResult()
        await judge.check_convergence(result, SimpleNamespace(names=NAMES, status=status))
        assert result.verdict == verdict


async def compare_events(told, *, gaps=(), may_have_gaps=False) -> list[str]:
    """Return the violations in `busy_history` if a node reports the events `told`, on one page for each."""
    pages = [
        {
            "records": [each._asdict()],
            "gaps": gaps,
            "next": at if at < max(told) else None,
        }
        for at, each in told.items()
    ]
    cluster = SimpleNamespace(names=["n1"], get=AsyncMock(side_effect=[*pages, None]))
    result = LiveResult(history=busy_history())
    await judge.check_events(result, cluster, may_have_gaps=may_have_gaps)
    return result.violations


async def test_node_that_does_not_list_its_events_is_a_violation() -> None:
    assert await compare_events({}) == ["n1 does not tell the history of k"]


async def test_event_log_check_ignores_only_grants_before_retention_or_injected_damage() -> None:
    told, gaps = story_of(range(11, 21)), [{"last_revision": 2 * 15 + 1}]
    assert await compare_events(told) == []
    del told[2 * 15]
    assert "token 15 was granted, and watchers were not told" in await compare_events(
        told, gaps=gaps
    )
    assert await compare_events(told, gaps=gaps, may_have_gaps=True) == []


async def test_release_missing_from_watch_events_is_detected() -> None:
    """The checker must report a lock release that was never announced to the clients that watch lock events, even the last one."""
    told = story_of(range(11, 21))
    del told[2 * 15 + 1], told[2 * 20 + 1]
    assert await compare_events(told) == [
        "token 15 was released, and watchers were not told",
        "token 20 was released, and watchers were not told",
    ]


def story_of(tokens: range) -> dict[int, EventRecord]:
    """Return the grant and release events of `busy_history` for the given tokens, keyed by revision."""
    told = {}
    for token in tokens:
        told[2 * token] = EventRecord(2 * token, "granted", 0, 0, token, ("k",))
        told[2 * token + 1] = EventRecord(
            2 * token + 1, "ended", 0, 0, token, ("k",), ended="released"
        )
    return told


def test_a_double_grant_is_found_in_a_live_history() -> None:
    history = busy_history()
    history.operations.append(Operation("b", "acquire", ("k",), "b", 1, 2, "ok", token=1))
    judge.check_history(result := LiveResult(history=history))
    assert result.verdict == "invalid"
    assert "key k: token 1 was granted twice" in result.violations


def test_invalid_live_run_gives_only_its_violations_as_reasons() -> None:
    result = LiveResult(violations=["n1 ended by itself"], doubts=["no kill had an effect"])
    assert summarize_live_run(result, 1, "").reasons == ["n1 ended by itself"]


@pytest.mark.slow
@pytest.mark.usefixtures("node_processes")
@pytest.mark.timeout(740)
def test_a_short_run_on_real_processes_is_valid(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    faults = ("--nemesis", "kill-leader,pause,isolate")
    done = live(*faults, "--time", "6", "--seed", "7", out=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    expected = "proxies" if namespaces.unavailable_reason() is not None else "namespaces"
    assert f"network: {expected}" in done.stdout
    with capsys.disabled():
        print(f"\nlive smoke: network {expected}")  # noqa: T201 - whoever runs the tests is told
    assert done.stdout.endswith("valid\n")
    rows = [json.loads(line) for line in (tmp_path / "history.jsonl").read_text().splitlines()]
    assert any(row["type"] == "operation" and row["result"] == "ok" for row in rows)
    assert "<h1>Live run, seed 7: valid</h1>" in (tmp_path / "report.html").read_text()
    assert not [
        each
        for each in namespaces.RUN_NETNS.glob(f"{namespaces.PREFIX}*")
        if not Path("/proc", each.name.split("-")[2]).exists()
    ]
