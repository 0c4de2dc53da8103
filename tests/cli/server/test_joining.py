"""Tests that `holdfast members add` names the address that does not respond."""

from __future__ import annotations

from collections.abc import AsyncIterator
from unittest.mock import AsyncMock

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from holdfast.cli.cluster import address_probe
from holdfast.protocol.views import ClusterView, MemberView
from holdfast.stores.connection.credentials import Credentials
from holdfast_coordinator.cli import catch_up, joining
from holdfast_coordinator.local_cluster import find_free_ports


@pytest.fixture
async def addresses(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[dict[str, str]]:
    """Serve the status of a member and of a new node; `raft` accepts connections and `closed` does not."""
    monkeypatch.setattr(address_probe, "load_credentials", Credentials)
    monkeypatch.setattr(joining, "STARTUP_SECONDS", 0)

    async def get_status(request: web.Request) -> web.Response:
        name = request.match_info["name"]
        nodes = [{"name": name, "raft": request.host}]
        return web.json_response({"cluster": "c", "node": name, "nodes": nodes})

    async def get_readiness(request: web.Request) -> web.Response:
        detail = f"not ready: token {request.headers.get('Authorization')}"
        return web.json_response({"detail": detail}, status=503)

    app = web.Application()
    app.router.add_get("/readyz", get_readiness)
    app.router.add_get("/{name}/v1/cluster", get_status)
    async with TestServer(app) as server:
        raft, closed = f"127.0.0.1:{server.port}", f"127.0.0.1:{find_free_ports(1)[0]}"
        yield {"raft": raft, "closed": closed}


@pytest.mark.parametrize(
    ("member", "http", "raft", "expected"),
    [
        ("{raft}/n1", "{raft}/n4", "{raft}", None),
        ("{raft}/n1", "{raft}/n4", "{closed}", "{closed} of n4 does not answer; n4 listens at {raft}"),
        ("{raft}/n1", "{closed}", "{raft}", "http://{closed} of n4 does not answer"),
        ("{raft}/n1", "{raft}/n5", "{raft}", "belongs to node n5 of cluster c"),
        ("{raft}/n1", "{raft}", "{raft}", "is not a node's HTTP port"),
        ("{raft}/n1", "{closed}", "{closed}", None),  # n4 may not have started
        ("{closed}", "{closed}", "{raft}", None),  # no node's HTTP address answers from here
    ],
)  # fmt: skip
async def test_member_add_rejects_an_address_only_if_a_connection_check_shows_it_is_wrong(
    addresses: dict[str, str], member: str, http: str, raft: str, expected: str | None
) -> None:
    nodes = [MemberView("n1", f"http://{member}".format(**addresses))]
    given = f"http://{http}".format(**addresses), raft.format(**addresses)
    async with aiohttp.ClientSession() as session:
        view = ClusterView(cluster="c", node="n1", nodes=nodes)
        fault = await joining.find_wrong_address(session, view, "n4", *given)
    assert fault is None if expected is None else str(fault).endswith(expected.format(**addresses))


@pytest.mark.parametrize(
    ("states", "polls", "expected"),
    [
        (["unreachable"], joining.UNREACHABLE_POLLS_MAX, "not connected at its Raft address host:22199"),
        (["unreachable", "follower"], 100, "still catching up"),
        (["follower", *["unreachable"] * 30, "voter"], 32, None),  # a restart while it catches up
    ],
)  # fmt: skip
async def test_member_add_stops_waiting_for_learner_that_never_connects(
    states: list[str], polls: int, expected: str | None
) -> None:
    seen: list[str] = []

    async def fetch_view() -> ClusterView:
        seen.append(state := states[min(len(seen), len(states) - 1)])
        member = MemberView("n4", raft="host:22199", state=state, votes=state == "voter")
        return ClusterView(cluster="c", node="n1", nodes=[member])

    async def wait_for_next_poll() -> bool:
        return len(seen) < 100

    progress: list[str] = []
    reason = await joining.wait_for_promotion(
        "n4", fetch_view, wait_for_next_poll, progress.append, AsyncMock(return_value="")
    )
    assert reason is None if expected is None else expected in str(reason)
    assert (len(seen), len(progress)) == (polls, "follower" in states)


async def test_member_add_shows_the_progress_of_the_learner() -> None:
    members = [MemberView("n4", state="follower", votes=votes) for votes in [False] * 11 + [True]]
    views = [ClusterView(node="n1", nodes=[each]) for each in members]
    reasons = [f"copying the leader's snapshot: {done} of 11 MiB" for done in range(11)]
    said: list[str] = []
    fetch_view, ask_learner = AsyncMock(side_effect=views), AsyncMock(side_effect=reasons)
    wait = AsyncMock(return_value=True)
    assert not await joining.wait_for_promotion("n4", fetch_view, wait, said.append, ask_learner)
    assert said[1:] == [f"n4 is {reasons[0]}", f"n4 is {reasons[10]}"]


@pytest.mark.parametrize(
    ("url", "expected"), [("{raft}", "token None"), ("{closed}", ""), ("{raft}/elsewhere", "")]
)
async def test_learner_is_asked_without_the_token_and_need_not_answer(
    addresses, monkeypatch, url, expected
) -> None:
    monkeypatch.setattr(address_probe, "load_credentials", lambda: Credentials(token="x" * 32))
    assert await catch_up.fetch_why_not_ready(f"http://{url}".format(**addresses)) == expected
