"""Tests of how `doctor` and `status` report keys in doubt with slow listings and non-cluster stores."""

from __future__ import annotations

import asyncio
import json
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

import holdfast
from holdfast.cli.app import command
from holdfast.monitoring.health import doubts
from holdfast.monitoring.health.cluster_poll import ClusterPoll
from holdfast.protocol.cluster.node_report import Heartbeat, ReconcilerSummary
from holdfast.results.reports import parse_node_report

from .test_doctor import raw


def poll_with_two_doubts(leader="n1"):
    body = raw("n1", leader=leader, peers=[], doubts__in_doubt=2)
    return ClusterPoll((parse_node_report(body, 0.0, 0.0),))


def client_that_lists_one_key(then):
    """Return a client whose listing has a key without details, and then awaits `then()`."""
    # Ages are shown in whole hours, so this one is far from both limits of "3 h".
    ended_at = datetime.now(UTC) - timedelta(hours=3, minutes=30)

    async def all_closures(by):
        yield holdfast.Closure("pay/1", by, 1, "expired", None, None, ended_at=ended_at)
        await then()

    return SimpleNamespace(all_closures=all_closures)


async def test_listing_that_is_too_slow_names_the_keys_found_so_far(monkeypatch):
    """`holdfast doctor` lists keys whose work has an unknown outcome, and must show a partial list if time runs out."""
    monkeypatch.setattr(doubts, "LISTING_SECONDS_MAX", 0.01)
    client = client_that_lists_one_key(asyncio.Event().wait)
    found = doubts.build_finding(await doubts.read_cluster_doubts(client, poll_with_two_doubts()))
    assert (found.severity, found.seen) == (
        "warning",
        "2 keys are in doubt, the oldest for 3 h: pay/1 (3 h) and 1 more; 1 of them could be listed",
    )
    assert doubts.format_counts(await doubts.read_store_doubts(client)).startswith("at least 1 key")


@pytest.mark.parametrize(("leader", "note"), [("n1", "connection lost"), (None, "needs a leader")])
async def test_doubts_are_counted_although_they_cannot_be_listed(leader, note):
    async def fail():
        raise holdfast.Unreachable("connection lost")

    found = await doubts.read_cluster_doubts(
        client_that_lists_one_key(fail), poll_with_two_doubts(leader)
    )
    assert found.in_doubt == 2
    assert note in found.note


def test_status_names_the_doubts_of_a_sqlite_store(tmp_path):
    url = f"sqlite:///{tmp_path}/locks.db"

    async def leave_in_doubt():
        async with holdfast.connect(url) as client:

            @client.once("pay/{payment}")
            async def collect(payment: int) -> None:
                raise ConnectionError

            with pytest.raises(ConnectionError):
                await collect(1)

    asyncio.run(leave_in_doubt())
    result = CliRunner().invoke(command, ["status", "--endpoints", url])
    assert result.exit_code == 0
    assert "1 key is in doubt" in result.stdout
    result = CliRunner().invoke(command, ["status", "--json", "--endpoints", url])
    assert [each["key"] for each in json.loads(result.stdout)["doubts"]["oldest"]] == ["pay/1"]


@pytest.mark.parametrize(
    ("ages_ms", "uncovered", "is_advised"),
    [([1000], 0, False), ([1000], 1, True), ([700_000, 1000], 0, True), ([], 0, True)],
)
def test_reconciler_is_advised_only_if_one_is_missing(ages_ms, uncovered, is_advised):
    summary = ReconcilerSummary([Heartbeat("pay/{}", each) for each in ages_ms], uncovered)
    advice = doubts.build_finding(doubts.Doubts(in_doubt=1), summary).advice
    assert ("holdfast reconcile" in advice) == is_advised
