"""Tests of the cluster administration routes: their responses, refusals and error codes."""

from __future__ import annotations

from typing import Any

import aiohttp
import pytest

from holdfast_coordinator.http import start_http
from holdfast_coordinator.node.types import AdminRefused

REFUSALS = [
    ("no_leader", 503, "no_leader"),
    ("conflict", 409, "conflict"),
    ("unknown", 504, "unknown_outcome"),
]


async def post(
    node: Any, path: str, body: dict[str, Any] | None = None
) -> tuple[int, dict[str, Any]]:
    server = await start_http(node, "127.0.0.1", 0)
    try:
        async with aiohttp.ClientSession() as http:
            url = f"http://127.0.0.1:{server.port}{path}"
            async with http.post(url, json=body) as response:
                return response.status, await response.json(content_type=None)
    finally:
        await server.close()


async def test_step_down_response_names_the_new_leader(make_node: Any) -> None:
    assert await post(make_node(), "/v1/cluster/step-down") == (200, {"leader": "n2"})


async def test_replace_node_response_names_replaced_node(make_node: Any) -> None:
    body = {"node": "n2"}
    assert await post(make_node(), "/v1/cluster/replace-node", body) == (200, {"node": "n2"})


N4 = {"node": "n4", "raft": "10.0.0.4:7701", "http": "http://10.0.0.4:7601"}


async def test_a_node_is_added_and_removed(make_node: Any) -> None:
    node = make_node()
    assert await post(node, "/v1/cluster/members/add", N4) == (200, {"added": "n4"})
    body = {"node": "n4"}
    assert await post(node, "/v1/cluster/members/remove", body) == (200, {"removed": "n4"})
    assert node.changes == [("n4", ("10.0.0.4", 7701), "http://10.0.0.4:7601"), ("n4",)]


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("node", "n 4"),
        ("node", "n" * 64),
        ("raft", "10.0.0.4"),
        ("raft", "http://10.0.0.4:7701"),
        ("http", "10.0.0.4:7601"),
        ("http", "ftp://10.0.0.4:7601"),
        ("http", "http://anna:secret@10.0.0.4:7601"),
        ("http", "http://10.0.0.4:7601/v1"),
    ],
)
async def test_add_member_refuses_unusable_address(make_node: Any, field: str, value: str) -> None:
    """A request to add a node with an invalid address must be refused before the address enters the Raft log."""
    node = make_node()
    status, problem = await post(node, "/v1/cluster/members/add", N4 | {field: value})
    assert (status, problem["code"], node.changes) == (400, "bad_request", [])
    assert field in problem["detail"]


async def test_config_reload_response_contains_the_version_of_the_member_address_list(
    make_node: Any,
) -> None:
    assert await post(make_node(), "/v1/cluster/reload") == (200, {"epoch": 7})


@pytest.mark.parametrize(("code", "status", "shown"), REFUSALS)
async def test_refused_admin_operation_returns_http_error_with_the_reason(
    make_node: Any, code: Any, status: int, shown: str
) -> None:
    for path, body in (
        ("step-down", None),
        ("replace-node", {"node": "n2"}),
        ("reload", None),
        ("members/add", N4),
        ("members/remove", {"node": "n2"}),
    ):
        node = make_node()
        node.admin_refusal = AdminRefused(code, "because of this")
        answered, problem = await post(node, f"/v1/cluster/{path}", body)
        assert (answered, problem["code"], problem["detail"]) == (status, shown, "because of this")


async def test_replacing_an_unknown_node_returns_400_listing_the_members(make_node: Any) -> None:
    status, problem = await post(make_node(), "/v1/cluster/replace-node", {"node": "n9"})
    assert (status, problem["field"]) == (400, "node")
    assert "n1, n2" in problem["detail"]
