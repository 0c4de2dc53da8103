"""Tests of `holdfast limits` and `holdfast reload` against the real HTTP routes."""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import json
import socket
from typing import TYPE_CHECKING, Any

import pytest
import structlog
import yaml
from aiohttp import web
from aiohttp.test_utils import TestServer
from click.testing import CliRunner, Result

from holdfast.cli.app import command
from holdfast.cli.cluster import admin_api
from holdfast.table.limits.definitions import Limits, Quota
from holdfast.table.outcomes import Refused
from holdfast_coordinator.cli.commands import limits
from holdfast_coordinator.node.types import AdminRefused, Unknown

if TYPE_CHECKING:
    from pathlib import Path

NO_LEADER = Refused("no_leader", "no leader is known")


@pytest.fixture(autouse=True)
def short_election(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admin_api, "LEADER_WAIT_SECONDS", 0.001)
    monkeypatch.setattr(admin_api, "RETRY_INTERVAL_SECONDS", 0.001)


@pytest.fixture
def terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "has_terminal", lambda: True)


async def run(endpoints: str, *words: str, typed: str | None = None) -> Result:
    arguments = [*words, "--endpoints", endpoints]
    with structlog.testing.capture_logs():  # the node's log would mix with the command's output
        return await asyncio.to_thread(CliRunner().invoke, command, arguments, input=typed)


def rows(result: Result) -> list[list[str]]:
    return [line.split() for line in result.stdout.splitlines()]


def write_config(directory: Path, **settings: Any) -> str:
    nodes = [{"name": "n1", "http": "127.0.0.1:24201", "raft": "127.0.0.1:24202"}]
    file = directory / "cluster.yml"
    file.write_text(yaml.safe_dump({"cluster": "test", "data_dir": ".", "nodes": nodes} | settings))
    return str(file)


async def test_limits_command_shows_usage_and_escapes_control_characters_in_quota_prefixes(
    serve: Any, make_node: Any
) -> None:
    caller = await serve(make_node(Limits(keys_held_max=4, quotas=(Quota("a\x1b[2J", holds=2),))))
    await caller.acquire("k")
    result = await run(caller.url, "limits")
    assert ["keys_held_max", "4", "1", "25"] in rows(result)
    assert rows(result)[-1][-1] == "quota.holds:@1"
    assert "\x1b" not in result.stdout
    assert json.loads((await run(caller.url, "limits", "--json")).stdout)["revision"] == 0


@pytest.mark.usefixtures("terminal")
@pytest.mark.parametrize(("typed", "exit_code", "value"), [("y\n", 0, 1), ("\n", 1, 1_000_000)])
async def test_limits_set_shows_diff_before_confirmation_prompt(
    caller: Any, node: Any, typed: str, exit_code: int, value: int
) -> None:
    await caller.acquire("a")
    await caller.acquire("b")
    result = await run(caller.url, "limits", "set", "keys_held_max=1", typed=typed)
    assert (result.exit_code, node.machine.limits.keys_held_max) == (exit_code, value)
    assert ["keys_held_max", "1,000,000", "1", "2"] in rows(result)
    assert "below the usage of 2. Nothing is dropped" in result.output.partition("Change these")[0]
    assert ("into cluster.yml" in result.stderr) == (exit_code == 0)


@pytest.mark.parametrize(
    ("words", "exit_code", "outcome", "value"),
    [
        (["done_max=1_000", "--yes"], 0, "changed", 1_000),
        (["done_max=7", "--yes", "--dry-run"], 0, "dry_run", 50_000_000),
        (["done_max=7"], 1, "not_confirmed", 50_000_000),
        (["done_max=50000000"], 0, "unchanged", 50_000_000),
    ],
)
async def test_limits_change_without_terminal_requires_yes_flag(
    caller: Any, node: Any, words: list[str], exit_code: int, outcome: str, value: int
) -> None:
    result = await run(caller.url, "limits", "set", *words, "--json", typed="y\n")
    assert (result.exit_code, json.loads(result.stdout)["outcome"]) == (exit_code, outcome)
    assert node.machine.limits.done_max == value
    assert ("pass --yes" in result.stderr) == (exit_code == 1)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["set", "done_max"], "is not NAME=VALUE"),
        (["set", "done_max=1", "done_max=2"], "given twice"),
        (["set", "done_max=1,000"], "write 1000"),
        (["set", "don_max=1"], "did you mean 'done_max'?"),
        (["--json", "set", "done_max=1"], "--json must follow the subcommand"),
    ],
)
async def test_invalid_arguments_exit_2_with_explanation(
    caller: Any, node: Any, words: list[str], message: str
) -> None:
    result = await run(caller.url, "limits", *words, "--yes")
    assert (result.exit_code, node.submitted) == (2, [])
    assert message in result.stderr


async def test_limits_apply_sets_the_cluster_limits_to_those_in_the_config_file(
    serve: Any, make_node: Any, tmp_path: Path
) -> None:
    node = make_node(Limits(waiters_max=9, quotas=(Quota("old/", holds=2),)))
    caller = await serve(node)
    quotas = [{"owner": "batch", "sessions": 3, "acquires_per_second": 5}]
    words = ("limits", "apply", "--yes", "--config")
    other = await run(caller.url, *words, write_config(tmp_path, cluster="other"))
    assert (other.exit_code, node.submitted) == (2, [])
    assert "describes the cluster other, but the nodes belong to test" in other.stderr
    file = write_config(tmp_path, limits={"done_max": 7}, quotas=quotas)
    result = await run(caller.url, *words, file)
    assert node.machine.limits == Limits(done_max=7, quotas=(Quota(owner="batch", sessions=3),))
    assert ["quota.holds:old/", "2", "none", "0"] in rows(result)
    assert "are not replicated" in result.stderr
    assert "already have these values" in (await run(caller.url, *words, file)).stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    ("answers", "exit_code", "outcome"),
    [
        ([Unknown("lost")], 0, "changed"),
        ([Unknown("lost"), *[NO_LEADER] * 3], 69, "unknown"),
        ([Unknown("lost"), Refused("conflict", "changed")], 69, "unknown"),
        ([RuntimeError("a bug")], 0, "changed"),
        ([RuntimeError("a bug")] * 2, 69, "unknown"),
        ([NO_LEADER] * 4, 69, "refused"),
        ([Refused("conflict", "changed")], 1, "refused"),
    ],
)
async def test_limits_set_reports_unknown_outcome_even_if_its_retry_is_refused(
    serve: Any, node: Any, answers: list[Any], exit_code: int, outcome: str
) -> None:
    node.answers += answers
    two_nodes = ",".join([(await serve(node)).url for _ in range(2)])
    result = await run(two_nodes, "limits", "set", "done_max=7", "--yes", "--json")
    assert (result.exit_code, json.loads(result.stdout)["outcome"]) == (exit_code, outcome)
    assert ("the outcome is unknown" in result.stderr) == (outcome == "unknown")


@pytest.mark.slow
async def test_reload_fails_unless_every_member_confirms(serve: Any, make_node: Any) -> None:
    nodes = [make_node() for _ in range(3)]
    for number, node in enumerate(nodes, 1):
        node.status = functools.partial(dataclasses.replace, node.status(), node=f"n{number}")
    urls = [(await serve(node)).url for node in nodes]
    result = await run(",".join(urls), "reload")
    assert (result.exit_code, result.stdout) == (0, "n1: reloaded\nn2: reloaded\nn3: reloaded\n")
    nodes[0].admin_refusal = AdminRefused("conflict", "the file is wrong")
    result = await run(",".join(urls[:2]), "reload")
    assert result.stdout == "n1: refused: the file is wrong\nn2: reloaded\n"
    assert result.exit_code == 1
    assert "no reload was confirmed by n1, n3" in result.stderr
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        result = await run(f"http://127.0.0.1:{closed.getsockname()[1]}", "reload", "--json")
    assert result.exit_code == 69
    assert json.loads(result.stdout)["nodes"][0]["outcome"] == "unreachable"


async def test_limits_set_sends_back_unknown_fields_in_the_preview_of_a_newer_node() -> None:
    proposed = {"revision": 1, "quotas": [{"prefix": "a", "newer": 1}], "newer": 2}
    change = {"limit": "a", "label": "a", "cache": False, "old": 1, "new": 2, "used": 0}
    received = []

    async def respond(request: web.Request) -> web.Response:
        received.append(await request.json())
        return web.json_response(
            {"cluster": "test", "changes": [change], "request": proposed, "revision": 2}
        )

    app = web.Application()
    app.router.add_post("/{path:.*}", respond)
    async with TestServer(app, host="127.0.0.1") as server:
        result = await run(f"http://127.0.0.1:{server.port}", "limits", "set", "a=2", "--yes")
    assert (result.exit_code, received[-1]) == (0, proposed)
