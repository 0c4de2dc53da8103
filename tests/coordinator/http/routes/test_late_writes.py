"""Tests of late-write reports, from the guard that rejects a stale fencing token to the views of the lock."""

from __future__ import annotations

import asyncio

import pytest

import holdfast
from holdfast.fencing import MemoryGuard, Stale
from holdfast_coordinator.http.routes.late_writes import (
    REPORTS_PER_RESPONSE_MAX,
    STORED_REPORTS_MAX,
)

from ..access import access_of, bearer, grant, identity

WHERE = {
    "explain": ("/v1/locks/explain", {"key": "k"}),
    "history": ("/v1/history/read", {"key": "k"}),
    "top": ("/v1/locks/top", {"prefix": "k"}),
}


async def fences_seen(caller, where="explain"):
    path, body = WHERE[where]
    answer = await caller.post(path, body)
    return [(each["key"], each["fence"], each["highest"]) for each in answer.body["late_writes"]]


@pytest.fixture
async def nodes(serve, make_node):
    return [await serve(make_node()) for _ in range(2)]


async def test_write_rejected_for_a_stale_fencing_token_is_reported_to_every_node(nodes):
    """When a resource rejects a write for its stale fencing token, the client must report that to every node.

    This must work even if the rejection happens in another thread, as with database drivers, and the client is closed
    right afterwards.
    """
    async with holdfast.connect([each.url for each in nodes], stream=False) as hf:
        guard = MemoryGuard(on_refused=hf.report_late_write)
        guard.raise_floor("k", 42)
        for _ in range(3):  # a writer that does not give up
            with pytest.raises(Stale):
                await asyncio.to_thread(guard.raise_floor, "k", 41)
    for node in nodes:
        for where in WHERE:
            assert await fences_seen(node, where) == [("k", 41, 42)]


async def test_sync_client_reports_a_stale_token_write_and_reads_it_back_from_history(nodes):
    def work():
        with holdfast.connect_sync(nodes[0].url) as hf:
            hf.report_late_write(Stale("k", 41, 42))
        hf.report_late_write(Stale("k", 40, 42))  # closed: nothing happens
        with holdfast.connect_sync(nodes[0].url) as hf:
            return hf.explain("k").late_writes, hf.history_page("k").late_writes

    explained, past = await asyncio.to_thread(work)
    assert explained == past
    assert [(late.key, late.fence, late.highest) for late in past] == [("k", 41, 42)]


async def test_stale_write_report_reaches_live_nodes_although_one_node_is_unreachable(
    nodes, unused_tcp_port
):
    gone = f"http://127.0.0.1:{unused_tcp_port}"
    for where in ([gone, nodes[0].url], "memory://late"):
        async with holdfast.connect(where) as hf:
            guard = MemoryGuard(on_refused=hf.report_late_write)
            guard.raise_floor("k", 42)
            with pytest.raises(Stale):
                guard.raise_floor("k", 41)
    assert await fences_seen(nodes[0]) == [("k", 41, 42)]


@pytest.mark.slow
async def test_node_returns_only_the_most_recent_reports_of_stale_token_writes(caller):
    for fence in range(1, STORED_REPORTS_MAX + 2):
        body = {"key": f"k{fence % 2}", "fence": fence, "highest": STORED_REPORTS_MAX + 2}
        assert (await caller.post("/v1/locks/late-write", body)).body == {"noted": True}
    seen = await fences_seen(caller, "top")
    assert [fence for _, fence, _ in seen] == list(
        range(STORED_REPORTS_MAX + 2 - REPORTS_PER_RESPONSE_MAX, STORED_REPORTS_MAX + 2)
    )


@pytest.mark.parametrize(
    ("fence", "highest", "field"),
    [(2, 2, "fence"), (3, 2, "fence"), (0, 2, "fence"), (1, 1, "highest")],
)
async def test_stale_write_report_with_a_token_that_is_not_stale_is_a_bad_request(
    caller, fence, highest, field
):
    body = {"key": "k", "fence": fence, "highest": highest}
    refused = await caller.post("/v1/locks/late-write", body)
    assert (refused.code, refused.body["field"]) == ("bad_request", field)


async def test_stale_write_reports_need_read_permission_to_view_and_acquire_permission_to_send(
    serve, node
):
    everybody = identity("all", grant("read"), grant("acquire"))
    caller = await serve(node, access=access_of(everybody, identity("me", grant("read", "mine/"))))

    async def post(who, path, body):
        return await caller.send("POST", path, json=body, headers=bearer(who))

    for key in ("mine/1", "secret/1"):
        report = {"key": key, "fence": 1, "highest": 2}
        assert (await post("me", "/v1/locks/late-write", report)).code == "forbidden"
        assert (await post("all", "/v1/locks/late-write", report)).status == 200
    seen = await post("me", "/v1/locks/top", {})
    assert [each["key"] for each in seen.body["late_writes"]] == ["mine/1"]
