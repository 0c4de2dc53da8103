"""Tests that `holdfast doctor` reports a stalled node and a remedy, both directly and through a proxy."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from types import SimpleNamespace

import pytest

import holdfast
from holdfast.cli.cluster.proxied_poll import DIRECT_POLLS, poll_all_members
from holdfast.monitoring.health.cluster_poll import ClusterPoll
from holdfast.monitoring.health.diagnosis import diagnose
from holdfast.monitoring.health.stalled_nodes import explain_stalls
from holdfast.protocol.cluster.stalls import Stall, StallCause, format_stall, parse_stall
from holdfast_coordinator.stalls.responder import encode_http_refusal

from .test_doctor import NOW_MS, raw, report


def stalled(node: str, cause: StallCause = StallCause.DISK) -> holdfast.HoldfastError:
    return holdfast.Unreachable(f"no_leader: {format_stall(Stall(node, cause, 12.5))}")


def report_without_n3(node: str):
    peers = [peer | {"connected": peer["name"] != "n3"} for peer in raw(node)["peers"]]
    return report(node, 0.0, peers=peers)


def find_problems(poll: ClusterPoll):
    findings = explain_stalls(diagnose(poll, poll, now_ms=NOW_MS), poll)
    return [each for each in findings if each.severity == "bad"]


class ProxiedClient:
    """A fake client with a single endpoint that cycles through `responses`, like a load balancer."""

    def __init__(self, *responses, n3_url: str | None = None) -> None:
        self._responses = itertools.cycle(responses)
        self._n3_url = n3_url
        self.polls = 0

    async def reports(self):
        self.polls += 1
        return {"http://proxy": next(self._responses)}

    async def statuses(self):
        n3 = SimpleNamespace(name="n3", http=self._n3_url)
        return {"http://proxy": SimpleNamespace(nodes=[n3])}


@pytest.mark.parametrize("cause", StallCause)
def test_each_stall_cause_is_reported_with_remedy(cause):
    assert parse_stall(str(stalled("n3", cause))) == Stall("n3", cause, 12.5)
    reports = (report_without_n3("n1"), report_without_n3("n2"))
    first, *others = find_problems(ClusterPoll(reports, {"http://n3": stalled("n3", cause)}))
    assert (first.nodes, cause in first.seen, "check" in first.advice) == (("n3",), True, True)
    assert [(each.check, "start" in each.advice) for each in others] == [("majority", False)]


def test_doctor_reports_a_stalled_node_as_severe_even_if_its_peers_have_not_noticed():
    poll = ClusterPoll((report("n1", 0.0), report("n2", 0.0)), {"http://n3": stalled("n3")})
    findings = explain_stalls(diagnose(poll, poll, now_ms=NOW_MS), poll)
    named = [each for each in findings if each.check in ("disk", "lag", "majority")]
    assert [each.severity for each in named] == ["bad"]


def test_hung_disks_on_all_nodes_are_reported_as_disk_problems():
    errors = {f"http://{name}": stalled(name) for name in ("n1", "n2", "n3")}
    assert [each.check for each in find_problems(ClusterPoll((), errors))] == ["disk"] * 3


async def test_doctor_polls_a_proxy_repeatedly_until_every_node_has_responded():
    client = ProxiedClient(*(report(name, 0.0) for name in ("n2", "n2", "n1", "n3")))
    poll = await poll_all_members(client)
    assert (sorted(poll.by_node), client.polls, find_problems(poll)) == (["n1", "n2", "n3"], 4, [])


async def test_doctor_reports_the_stalled_disk_of_a_node_behind_a_proxy():
    client = ProxiedClient(report_without_n3("n1"), stalled("n3"), report_without_n3("n2"))
    first, *_ = find_problems(await poll_all_members(client))
    assert (first.check, first.nodes) == ("disk", ("n3",))
    assert "holdfast replace-node n3" in first.advice


async def test_stalled_node_hidden_by_proxy_is_polled_directly():
    async def refuse(reader, writer):
        with contextlib.closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(encode_http_refusal(format_stall(Stall("n3", StallCause.DISK, 5.0))))

    async with await asyncio.start_server(refuse, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        client = ProxiedClient(report_without_n3("n1"), report_without_n3("n2"), n3_url=url)
        first, *_ = find_problems(await poll_all_members(client))
    assert (first.check, first.nodes) == ("disk", ("n3",))


async def test_doctor_stops_polling_early_if_the_endpoint_is_a_single_node_or_unreachable():
    direct, failed = ProxiedClient(report("n1", 0.0)), ProxiedClient(holdfast.Unreachable("down"))
    await poll_all_members(direct)
    await poll_all_members(failed)
    assert (direct.polls, failed.polls) == (DIRECT_POLLS, 1)
