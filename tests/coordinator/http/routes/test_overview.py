"""Tests of the diagnostic routes that help to find out why a lock is stuck."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING, Any

import pytest
import structlog

from holdfast.table.queries import views
from holdfast.table.queries.top import TopKeysSearch, TopSessionsSearch
from holdfast_coordinator.access import Identity
from holdfast_coordinator.http.routes import locks, overview_views, sliced_read
from holdfast_coordinator.http.routes.handler_context import HandlerContext

from ..access import access_of, bearer, grant, identity

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

ALICE = "alice-0123456789abcdef"
BOB = "bob-0123456789abcdef"


@asynccontextmanager
async def waiting(caller: Any, node: Any, key: str, **fields: Any) -> AsyncIterator[None]:
    """Keep one acquire waiting for `key` for the duration of the block."""
    node.queued.clear()
    request = asyncio.create_task(caller.acquire(key, wait_ms=30_000, **fields))
    await node.queued.wait()
    yield
    request.cancel()
    await asyncio.gather(request, return_exceptions=True)


async def test_top_locks_route_lists_contended_lock_first_with_holder_and_remaining_lease(
    caller, node
):
    await caller.open(ALICE)
    await caller.acquire("old", ttl_ms=60_000)
    await caller.acquire("stuck", session=ALICE, owner="worker 7", context="task 1")
    async with waiting(caller, node, "stuck"):
        node.advance(8_000)
        answer = (await caller.post("/v1/locks/top", {"prefix": ""}, "?consistency=local")).body
    assert [lock["key"] for lock in answer["locks"]] == ["stuck", "old"]
    assert answer["locks"][0] == {
        "key": "stuck",
        "holder": {
            "token": 2,
            "session_ref": node.session_ref(ALICE),
            "owner": "worker 7",
            "context": "task 1",
            "mode": "exclusive",
            "held_ms": 8_000,
            "ttl_ms": 10_000,
            "remaining_ms": 2_000,
        },
        "waits_for": [],
        "holder_count": 1,
        "queue_length": 1,
        "waited_ms": 8_000,
    }
    assert (answer["consistency"], answer["age_ms"]) == ("local", 7)


async def test_wait_chain_route_follows_waiting_holders_and_detects_a_cycle(caller, node):
    await caller.open(ALICE)
    await caller.open(BOB)
    await caller.acquire("a", session=ALICE)
    await caller.acquire("b", session=BOB)
    async with waiting(caller, node, "b", session=ALICE):
        chain = (await caller.post("/v1/locks/wait-chain", {"key": "a"})).body
        found = [(link["key"], link["waits_for"]) for link in chain["links"]]
        assert (found, chain["cycle"]) == ([("a", ["b"]), ("b", [])], False)
        async with waiting(caller, node, "a", session=BOB):
            chain = (await caller.post("/v1/locks/wait-chain", {"key": "a"})).body
            assert (len(chain["links"]), chain["cycle"]) == (2, True)


@pytest.mark.parametrize("by", ["ref", "token", "owner"])
async def test_session_is_looked_up_without_revealing_its_id(caller, node, by):
    await caller.post("/v1/sessions", {"session": ALICE, "ttl_ms": 10_000, "owner": "worker 7"})
    await caller.open(BOB)
    await caller.acquire("k", session=ALICE)
    asked = {
        "ref": {"session_ref": node.session_ref(ALICE)},
        "token": {"token": 1},
        "owner": {"owner": "work"},
    }
    answer = await caller.post("/v1/sessions/read", asked[by])
    (session,) = answer.body["sessions"]
    assert ALICE.encode() not in answer.raw
    assert (session["owner"], session["hold_count"], session["wait_count"]) == ("worker 7", 1, 0)
    assert session["holds"][0]["keys"] == ["k"]
    await caller.post("/v1/sessions/close", {"session": ALICE})
    assert (await caller.post("/v1/sessions/read", asked[by])).body["sessions"] == []


async def test_session_lookup_refuses_more_than_one_selector(caller):
    for more in ({"owner": "w"}, {"limit": 3}, {"token": 1}):
        refused = await caller.post("/v1/sessions/read", {"session_ref": "x", **more})
        assert (refused.code, refused.body["field"]) == ("bad_request", *more)


async def test_unreadable_keys_appear_in_no_response(serve, node):
    everybody = identity("all", grant("read"), grant("acquire"))
    mine = identity("me", grant("read", "mine/"))
    caller = await serve(node, access=access_of(everybody, mine))

    async def post(who: str, path: str, body: dict[str, Any]) -> Any:
        return await caller.send("POST", path, json=body, headers=bearer(who))

    await post("all", "/v1/sessions", {"session": ALICE, "ttl_ms": 10_000})
    await post("all", "/v1/locks/acquire", {"session": ALICE, "keys": ["mine/1", "secret/1"]})
    await post("all", "/v1/locks/acquire", {"session": ALICE, "key": "secret/2"})
    for path, body in (
        ("/v1/locks/top", {}),
        ("/v1/sessions/read", {}),
        ("/v1/locks/wait-chain", {"key": "mine/1"}),
    ):
        answer = await post("me", path, body)
        assert b"mine/1" in answer.raw
        assert b"secret" not in answer.raw
    assert (await post("me", "/v1/locks/wait-chain", {"key": "secret/1"})).code == "forbidden"


class Tenants:
    """A worker that may use all keys, and a reader of `mine/`."""

    def __init__(self, caller: Any) -> None:
        self._caller = caller

    async def post(self, who: str, path: str, **body: Any) -> Any:
        return (await self._caller.send("POST", f"/v1/{path}", json=body, headers=bearer(who))).body

    async def acquire(self, keys: str, **fields: Any) -> Any:
        return await self.post("all", "locks/acquire", keys=keys.split(), **fields)

    async def list_owners(self, who: str, **selector: Any) -> list[str | None]:
        found = await self.post(who, "sessions/read", **selector)
        return [row["owner"] for row in found["sessions"]]


@pytest.fixture
async def tenants(serve, node):
    everybody = identity("all", grant("read"), grant("acquire"))
    access = access_of(everybody, identity("me", grant("read", "mine/")))
    tenants = Tenants(await serve(node, access=access))
    for session in (ALICE, BOB):
        await tenants.post("all", "sessions", session=session, ttl_ms=60_000)
    return tenants


async def test_unreadable_hold_neither_names_nor_selects_nor_orders_a_session(tenants):
    hidden = await tenants.acquire("secret/1", session=ALICE, owner="hidden")
    await tenants.acquire("mine/1", session=BOB, owner="bob")
    shown = await tenants.acquire("secret/2 mine/2", session=ALICE, owner="alice")
    await tenants.acquire("secret/3", ttl_ms=60_000, owner="implicit")
    assert await tenants.list_owners("all") == ["hidden", "bob", "implicit"]
    assert await tenants.list_owners("me") == ["bob", "alice"]
    assert await tenants.list_owners("me", owner="hid") == []
    assert await tenants.list_owners("me", owner="ali") == ["alice"]
    assert await tenants.list_owners("me", token=hidden["token"]) == []
    assert await tenants.list_owners("me", token=shown["token"]) == ["alice"]


async def test_unreadable_wait_changes_no_session_ranking_or_wait_chain(tenants, node):
    async def read_all() -> list[Any]:
        return [
            await tenants.post("me", "sessions/read"),
            await tenants.post("me", "locks/top"),
            await tenants.post("me", "locks/wait-chain", key="mine/1"),
        ]

    await tenants.acquire("mine/1", session=ALICE)
    await tenants.acquire("secret/1", session=BOB)
    await tenants.acquire("mine/2", ttl_ms=60_000)
    async with waiting(tenants, node, "mine/1", session=BOB):
        before = await read_all()
        async with waiting(tenants, node, "secret/1", session=ALICE, owner="hidden"):
            assert (await tenants.post("all", "locks/wait-chain", key="mine/1"))["cycle"]
            assert await read_all() == before
            async with waiting(tenants, node, "mine/2", session=ALICE):
                _, top, chain = await read_all()
    assert top["locks"][0]["waits_for"] == ["mine/2"]
    assert [link["key"] for link in chain["links"]] == ["mine/1", "mine/2"]


async def test_unreadable_blocker_displaces_no_readable_one(tenants, node, monkeypatch):
    monkeypatch.setattr(views, "BLOCKERS_MAX", 1)
    await tenants.acquire("mine/1", session=ALICE)
    for key in ("hidden/1", "mine/2"):
        await tenants.acquire(key, session=BOB)
    async with waiting(tenants, node, "hidden/1 mine/2", session=ALICE):
        (waiter,) = (await tenants.post("me", "locks/explain", key="mine/2"))["waiters"]
        chain = await tenants.post("me", "locks/wait-chain", key="mine/1")
    assert [each["key"] for each in waiter["waits_for"]] == ["mine/2"]
    assert [link["key"] for link in chain["links"]] == ["mine/1", "mine/2"]


@pytest.fixture
async def unreadable_waits(tenants, node, monkeypatch):
    """Let the holder of `mine/1` wait for 20 unreadable holds of 8 keys, and then for `mine/2`. A step examines 16 keys."""
    monkeypatch.setattr(sliced_read, "STEP_COST", 16)
    for search in (TopKeysSearch, TopSessionsSearch):
        monkeypatch.setattr(search.__init__, "__defaults__", (16,))
    await tenants.acquire("mine/1", session=ALICE)
    hidden = [" ".join(f"secret/{number}/{part}" for part in range(8)) for number in range(20)]
    async with AsyncExitStack() as stack:
        for keys in (*hidden, "mine/2"):
            await tenants.acquire(keys, session=BOB)
            await stack.enter_async_context(waiting(tenants, node, keys, session=ALICE))
        yield


@pytest.mark.usefixtures("unreadable_waits")
@pytest.mark.parametrize(
    ("path", "body", "field", "count"),
    [
        ("locks/wait-chain", {"key": "mine/1"}, "links", 2),
        ("locks/top", {}, "locks", 2),
        ("sessions/read", {}, "sessions", 2),
        ("locks/explain", {"key": "mine/2"}, "waiters", 1),
    ],
)
async def test_reads_check_few_unreadable_keys_in_each_time_slice(
    tenants, monkeypatch, path, body, field, count
):
    checks = [0]
    can_access = Identity.can_access
    run = HandlerContext.run_in_time_slice

    def count_check(*arguments: Any) -> bool:
        checks[-1] += 1
        return can_access(*arguments)

    def begin_slice(*arguments: Any) -> Any:
        checks.append(0)
        return run(*arguments)

    monkeypatch.setattr(Identity, "can_access", count_check)
    monkeypatch.setattr(HandlerContext, "run_in_time_slice", begin_slice)
    assert len((await tenants.post("me", path, **body))[field]) == count
    assert 0 < max(checks) <= 3 * sliced_read.STEP_COST


@pytest.mark.usefixtures("unreadable_waits")
@pytest.mark.parametrize(
    ("path", "body", "field"),
    [
        ("locks/wait-chain", {"key": "mine/1"}, "links"),
        ("locks/top", {"prefix": "mine/1"}, "locks"),
    ],
)
async def test_holder_that_ends_during_the_search_for_its_wait_is_shown_as_it_was(
    tenants, node, monkeypatch, path, body, field
):
    before = (await tenants.post("me", path, **body))[field][0]
    checked = set()
    can_access = Identity.can_access
    run = HandlerContext.run_in_time_slice

    def record_check(who: Identity, right: Any, key: str) -> bool:
        checked.add(key)
        return can_access(who, right, key)

    def begin_slice(*arguments: Any) -> Any:
        if "secret/0/0" in checked and node.machine.state.sessions:
            node.advance(61_000)
        return run(*arguments)

    monkeypatch.setattr(Identity, "can_access", record_check)
    monkeypatch.setattr(HandlerContext, "run_in_time_slice", begin_slice)
    (row,) = (await tenants.post("me", path, **body))[field]
    assert not node.machine.state.sessions
    assert row["waits_for"] == ["mine/2"]
    assert row["holder"]["remaining_ms"] == before["holder"]["remaining_ms"]


@pytest.mark.parametrize(("who", "count"), [("all", 60), ("me", 30)])
async def test_listings_examine_few_holds_in_each_time_slice(serve, node, monkeypatch, who, count):
    everybody = identity("all", grant("read"), grant("acquire"))
    caller = await serve(node, access=access_of(everybody, identity("me", grant("read", "1/"))))
    calls, run = [0], HandlerContext.run_in_time_slice

    async def post(who: str, path: str, body: dict[str, Any]) -> Any:
        return (await caller.send("POST", f"/v1/{path}", json=body, headers=bearer(who))).body

    def count_calls(owner: Any, name: str) -> None:
        function = getattr(owner, name)

        def counted(*arguments: Any) -> Any:
            calls[-1] += 1
            return function(*arguments)

        monkeypatch.setattr(owner, name, counted)

    def begin_slice(*arguments: Any) -> Any:
        calls.append(0)
        return run(*arguments)

    await post("all", "sessions", {"session": ALICE, "ttl_ms": 10_000})
    for number in range(60):
        await post("all", "locks/acquire", {"session": ALICE, "key": f"{number % 2}/{number}"})
    await post("all", "locks/acquire", {"ttl_ms": 10_000, "key": "1/last"})
    monkeypatch.setattr(sliced_read, "STEP_COST", 10)
    monkeypatch.setattr(locks, "DESCRIPTIONS_PER_SLICE", 10)
    monkeypatch.setattr(TopSessionsSearch.__init__, "__defaults__", (10,))
    monkeypatch.setattr(HandlerContext, "run_in_time_slice", begin_slice)
    count_calls(overview_views, "filter_readable_keys")
    count_calls(overview_views, "find_queued_request_of_holder")
    count_calls(locks, "redact_lock_state")
    rows = (await post(who, "sessions/read", {}))["sessions"]
    assert [(row["hold_count"], len(row["holds"])) for row in rows] == [(count, 5), (1, 1)]
    assert (await post(who, "sessions/read", {"limit": 1}))["sessions"] == rows[:1]
    for path in ("locks/top", "locks/read"):
        assert len((await post(who, path, {"limit": 100}))["locks"]) == count + 1
    assert max(calls) <= 10


async def test_session_without_an_owner_is_found_by_the_first_owner_of_its_holds(caller):
    await caller.open(ALICE)
    await caller.acquire("a", session=ALICE)
    for owner in ("first", "second"):
        await caller.acquire(owner, session=ALICE, owner=owner)
    for prefix, owners in (("fir", ["first"]), ("sec", [])):
        rows = (await caller.post("/v1/sessions/read", {"owner": prefix})).body["sessions"]
        assert [row["owner"] for row in rows] == owners


def test_sliced_read_restarts_when_the_state_is_replaced():
    def read(state):
        yield sliced_read.STEP_COST
        return state

    scan = sliced_read.SlicedRead(read)
    states: list[Any] = ["old", "new", "new"]
    assert ([scan.step(each) for each in states], scan.result) == ([False, False, True], "new")


async def test_health_warnings_include_severity_and_advice(caller, node):
    findings = (await caller.get("/v1/cluster/findings")).body["findings"]
    assert all(each["severity"] in ("warning", "bad") and each["advice"] for each in findings)
    node.leader = None
    worst = (await caller.get("/v1/cluster/findings")).body["findings"][0]
    assert (worst["check"], worst["severity"], worst["nodes"]) == ("leader", "bad", ["n1"])
    assert "open the console of n2" in worst["advice"]


async def test_reason_and_operator_of_a_leadership_transfer_are_logged(caller):
    said = {"reason": "it is slow", "operator": "ada"}
    with structlog.testing.capture_logs() as logs:
        assert (await caller.post("/v1/cluster/step-down", said)).body == {"leader": "n2"}
    assert [(log["operator"], log["reason"]) for log in logs] == [("ada", "it is slow")]
    refused = await caller.post("/v1/cluster/step-down", {"reason": " "})
    assert refused.code == "bad_request"
