"""Tests that an identity that is limited to prefixes learns no count of other keys from a node's report, findings or metrics."""

from __future__ import annotations

import pytest
from prometheus_client.parser import text_string_to_metric_families

from holdfast.table.limits.definitions import Limits, Quota
from holdfast.table.once import doubt_summary
from holdfast.table.operations import Acquire, OpenSession

from ..access import access_of, bearer, credential, grant, identity
from ..conftest import FakeNode
from ..openapi import validator
from .test_doubts import fail, run
from .test_reconcilers import make_pass

pytestmark = pytest.mark.slow

ACCESS = access_of(
    identity("reader", grant("read", "pay/"), grant("acquire")),
    identity("worker", grant("acquire", "pay/")),
    identity("auditor", grant("read"), grant("acquire")),
    identity("administrator", grant("read", "pay/"), grant("admin")),
    identity("scraper"),
)
OF_THE_NODE = tuple(
    f"holdfast_{start}_" for start in ("raft", "log", "journal", "snapshot", "store", "disk")
)


async def fill(node, prefix, count):
    """Leave `count` keys under `prefix` in doubt, as many pending, and as many held, each by a session of its own."""
    for number in range(count):
        await fail(node, f"{prefix}doubt/{number}")
        await fail(node, f"{prefix}pending/{number}", due_ms=60_000)
        session = f"the session of {prefix}{number}"
        await node.submit(OpenSession(session, 60_000))
        await node.submit(Acquire((f"{prefix}held/{number}",), session))


async def read_counts(caller, who):
    """Return the node's report without its own health, its findings, and its metrics that are not about the node."""
    report, findings, metrics = [
        await caller.send("GET", path, headers=bearer(who))
        for path in ("/v1/cluster/node", "/v1/cluster/findings", "/metrics")
    ]
    validator("NodeReport").validate(report.body)
    samples = {
        each.labels.get("by", each.name): each.value
        for family in text_string_to_metric_families(metrics.raw.decode())
        for each in family.samples
        if not each.name.startswith(OF_THE_NODE)
    }
    counts = {name: report.body[name] for name in ("locks", "doubts", "reconcilers", "usage")}
    return counts, [each["seen"] for each in findings.body["findings"]], samples


@pytest.mark.parametrize("who", ["reader", "worker"])
async def test_keys_of_another_prefix_change_nothing_that_a_tenant_reads(serve, who):
    node = FakeNode(Limits(quotas=(Quota("mail/", holds=4), Quota("pay/", holds=100))))
    caller = await serve(node, access=ACCESS)
    await fill(node, "pay/", 2)
    before = counts, _, samples = await read_counts(caller, who)
    await fill(node, "mail/", 4)
    await make_pass(caller, "mail/other/{item}", token=credential("auditor"))
    assert await read_counts(caller, who) == before
    assert [counts["locks"][name] for name in ("in_doubt", "keys", "holds", "sessions")] == [2] * 4
    assert [(each["used"], each["maximum"]) for each in counts["usage"]] == [(2, 100)]
    assert counts["reconcilers"]["uncovered_keys"] == 4
    assert (samples["in_doubt"], samples["pending"], samples["holdfast_locks_held"]) == (2, 2, 2)
    assert "2 keys are in doubt" in (await run(caller, "status", who=who)).stdout


@pytest.mark.parametrize("who", ["auditor", "administrator", "scraper"])
async def test_identity_that_is_no_tenant_gets_the_counts_of_the_whole_cluster(serve, node, who):
    caller = await serve(node, access=ACCESS)
    await fill(node, "pay/", 1)
    await fill(node, "mail/", 2)
    counts, _, samples = await read_counts(caller, who)
    assert (counts["locks"]["in_doubt"], samples["in_doubt"]) == (3, 3)
    assert counts["locks"]["grants_total"] == samples["holdfast_grants_total"] == 9


async def test_tenant_of_a_large_table_gets_the_same_counts_in_steps(serve, node, monkeypatch):
    caller = await serve(node, access=ACCESS)
    await fill(node, "pay/", 3)
    await fill(node, "mail/", 5)
    at_once = await read_counts(caller, "reader")
    monkeypatch.setattr(doubt_summary, "KEYS_PER_STEP", 2)
    assert await read_counts(caller, "reader") == at_once
