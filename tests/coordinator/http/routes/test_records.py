"""Tests of verification periods and of record exports and imports: visibility, audit, limits, errors and findings."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from structlog.testing import capture_logs

from holdfast.protocol import bodies, record_calls
from holdfast.protocol.problems import Problem
from holdfast.table.formats.levels import HIGHEST_LEVEL
from holdfast.table.invariants import check_invariants
from holdfast.table.limits.definitions import Limits
from holdfast.table.machine import Machine
from holdfast.table.operations import Entry, Origin
from holdfast.table.outcomes import Imported
from holdfast_coordinator.config import HttpLimits
from holdfast_coordinator.http.auth import audit
from holdfast_coordinator.node.diagnostics.loss_log import LossLog
from kit.waiting import until

from ..access import EVERYTHING, access_of, bearer, grant, identity
from ..openapi import validator

pytestmark = pytest.mark.slow

PERIODS, READ, IMPORT = "/v1/verification", "/v1/records/read", "/v1/records/import"
START = {"action": "start", "reason": "restored", "operator": "Ada"}
END = START | {"action": "end"}
BATCH = {"records": [], "floor": 0, "operator": "Ada"}
DOUBT = {"key": "k", "digest": "d", "doubt": {"ended": "expired", "arguments": "secret"}}
POSTGRESQL_FLOOR = 18 * 10**12
ACCESS = access_of(
    identity("chief", *EVERYTHING),
    identity("payments", grant("read", "pay/"), grant("force", "pay/")),
    identity("europe", grant("read", "pay/eu/1")),
    identity("mail", grant("read", "mail/")),
)


def done(key, result="secret"):
    return {"key": key, "digest": "d", "result": result, "retain_ms": 60_000}


async def post(caller, path, body, who="chief"):
    return await caller.send("POST", path, json=body, headers=bearer(who))


def audits(logs, *names):
    return [tuple(map(each.get, names)) for each in logs if each["event"] == "audit"]


async def test_identity_sees_only_the_periods_that_decide_for_a_readable_key(serve, node):
    caller = await serve(node, access=ACCESS)

    async def list_reasons(who):
        body = (await caller.send("GET", PERIODS, headers=bearer(who))).body
        validator("Periods").validate(body)
        return [(each["prefix"], each["reason"]) for each in body["periods"]]

    for prefix in ("pay/", "pay/eu/", "pay/us/"):
        await post(caller, PERIODS, START | {"prefix": prefix, "reason": f"of {prefix}"})
    assert [prefix for prefix, _ in await list_reasons("payments")] == [
        "pay/",
        "pay/eu/",
        "pay/us/",
    ]
    assert await list_reasons("europe") == [("pay/eu/", "of pay/eu/")]
    assert await list_reasons("mail") == []
    await post(caller, PERIODS, START)
    assert await list_reasons("mail") == [("", "restored")]
    await post(caller, PERIODS, END | {"prefix": "mail/"})
    assert await list_reasons("mail") == []


@pytest.mark.parametrize("prefix", [None, "", "pay", "mail/"])
async def test_period_beyond_the_prefixes_of_the_force_right_is_forbidden(serve, node, prefix):
    caller = await serve(node, access=ACCESS)
    for body in (START, END):
        assert (await post(caller, PERIODS, body | {"prefix": prefix}, "payments")).status == 403
    assert node.submitted == []


async def test_local_read_of_periods_needs_no_leader(caller, node):
    await caller.post(PERIODS, START)
    node.barrier = None
    body = (await caller.get(PERIODS, consistency="local")).body
    validator("Periods").validate(body)
    assert (len(body["periods"]), body["consistency"], body["age_ms"]) == (1, "local", 7)


async def test_period_for_one_prefix_too_many_is_refused_with_the_name_of_the_limit(caller):
    for number in range(101):
        reply = await caller.post(PERIODS, START | {"prefix": f"{number}/"})
    assert (number, reply.code, reply.body["limit"]) == (
        100,
        "limit_reached",
        "verification_periods",
    )


@pytest.mark.parametrize(
    ("limits", "sizes"), [(None, [5]), (HttpLimits(list_limit_max=2), [2, 2, 1])]
)
async def test_export_returns_the_imported_records_in_pages_within_the_list_limit(
    serve, node, limits, sizes
):
    caller = await serve(node, http_limits=limits)
    records = [*map(done, "abc"), DOUBT, {"key": "renewed", "generation": 7}]
    imported = (await caller.post(IMPORT, BATCH | {"records": records, "floor": 90})).body
    validator("Imported").validate(imported)
    assert imported == {"outcomes": ["added"] * 5, "floor": 91}
    pages, after = [], None
    for _ in sizes:
        page = (await caller.post(READ, {"limit": 5_000, "after": after})).body
        validator("RecordPage").validate(page)
        pages.append(page["records"])
        after = page["next"]
    assert ([*map(len, pages)], after, page["floor"]) == (sizes, None, 91)
    assert [each for page in pages for each in page] == records
    validator("HistoryPage").validate((await caller.get("/v1/history", key="k")).body)


async def test_audit_log_sums_repeated_batches_and_shows_each_refusal(serve, node):
    caller = await serve(node, access=ACCESS)
    with capture_logs() as logs:
        for number in range(20):
            batch = BATCH | {"records": [done(f"k/{number}")], "floor": 19 - number}
            await post(caller, IMPORT, batch)
        await post(caller, IMPORT, BATCH, "payments")
        await post(caller, IMPORT, BATCH | {"operator": "Bob"})
        for _ in range(3):
            await post(caller, READ, {"prefix": "k/"})
        await post(caller, PERIODS, END | {"prefix": "pay/"}, "payments")
        await caller.server.close()
    assert audits(logs, "identity", "outcome", "operator", "prefix", "calls", "records") == [
        ("chief", "done", "Ada", "", 1, 1),
        ("payments", "forbidden", None, None, None, None),
        ("chief", "done", "Ada", "", 19, 19),
        ("chief", "done", "Bob", "", 1, 0),
        ("chief", "done", None, "k/", 1, 20),
        ("payments", "done", "Ada", "pay/", None, None),
        ("chief", "done", None, "k/", 2, 40),
    ]
    assert audits(logs, "floor")[2] == (18,)
    assert "secret" not in str(logs)


async def test_summed_audit_line_is_written_without_a_further_call(monkeypatch):
    monkeypatch.setattr(audit, "SERIES_INTERVAL_SECONDS", 0)
    log = audit.AuditLog()
    with capture_logs() as logs:
        for _ in range(3):
            with log.record_call(ACCESS.identities[0], "call", is_batch=True) as fields:
                fields.update(records=5, floor=1)
        await until(lambda: len(logs) == 2)
    assert audits(logs, "calls", "records") == [(1, 5), (2, 10)]


@pytest.mark.parametrize(
    ("path", "body", "field"),
    [
        (PERIODS, START | {"action": "stop"}, "action"),
        (PERIODS, START | {"reason": " "}, "reason"),
        (PERIODS, START | {"operator": "a\nb"}, "operator"),
        (PERIODS, START | {"prefix": "é" * 257}, "prefix"),
        (PERIODS, START | {"duration_ms": 0}, "duration_ms"),
        (PERIODS, END | {"duration_ms": -1}, "duration_ms"),
        (PERIODS, END | {"duration_ms": 2**63}, "duration_ms"),
        (READ, {"limit": 0}, "limit"),
        (READ, {"limit": 5_001}, "limit"),
        (READ, {"after": ""}, "after"),
        (READ, {"prefix": "\0"}, "prefix"),
        (IMPORT, BATCH | {"floor": -1}, "floor"),
        (IMPORT, BATCH | {"floor": 2**52 + 1}, "floor"),
        (IMPORT, BATCH | {"operator": ""}, "operator"),
        (IMPORT, BATCH | {"records": [done("k"), DOUBT]}, "records"),
        (IMPORT, BATCH | {"records": [done(str(each)) for each in range(501)]}, "records"),
        (IMPORT, BATCH | {"records": [done("a"), {"key": "b"}]}, "records[1]"),
        (IMPORT, BATCH | {"records": [done("a")], "prefix": "b"}, "records[0]"),
        (IMPORT, BATCH | {"records": [done("k") | DOUBT]}, "records[0]"),
        (IMPORT, BATCH | {"records": [done("k", "é" * 2_049)]}, "records[0]"),
        (IMPORT, BATCH | {"records": [done("k") | {"token": 1}]}, "records[0].token"),
    ],
)
async def test_invalid_request_is_refused_before_it_reaches_the_log(
    caller, node, path, body, field
):
    reply = await caller.post(path, body)
    assert (reply.code, reply.body["field"], node.submitted) == ("bad_request", field, [])


async def test_import_that_would_not_fit_a_log_entry_is_refused_despite_a_raised_body_limit(
    serve, node
):
    caller = await serve(node, http_limits=HttpLimits(body_bytes_max=1 << 20))
    records = [done(str(number), "x" * 4_000) for number in range(100)]
    reply = await caller.post(IMPORT, BATCH | {"records": records})
    assert (reply.code, reply.body["field"], node.submitted) == ("bad_request", "records", [])


numbers = st.sampled_from([0, 1, 60_000, 2**52, 2**53 - 1])
texts = st.sampled_from(["x", "é" * 50, "", "\n"])
doubts = st.fixed_dictionaries(
    {"ended": st.sampled_from(["released", "expired", "forced"])},
    optional=dict.fromkeys(("age_ms", "check_after_ms", "later_attempts", "later_age_ms"), numbers)
    | dict.fromkeys(("owner", "error", "arguments"), texts),
)
records = st.fixed_dictionaries(
    {"key": st.just("k")}, optional={"digest": texts, "generation": numbers}
).flatmap(
    lambda record: st.one_of(
        st.builds(lambda doubt: record | {"doubt": doubt}, doubts),
        st.builds(lambda text, ms: record | {"result": text, "retain_ms": ms}, texts, numbers),
    )
)


@settings(
    max_examples=100, deadline=None, derandomize=True, suppress_health_check=list(HealthCheck)
)
@given(st.lists(records, min_size=1, max_size=4), numbers)
def test_random_imports_are_refused_or_leave_a_table_that_survives_a_snapshot(records, floor):
    machine = Machine(Limits())
    for record in records:
        data = msgspec.json.encode(BATCH | {"records": [record], "floor": floor})
        try:
            body = bodies.Decoder(bodies.ImportRecordsBody).decode(data, msgpack=False)
            operation = record_calls.parse_import_request(body)
        except Problem:
            continue
        sequence = machine.last_sequence("n1", 1) + 1
        entry = Entry(1, 5, ((Origin("n1", 1, sequence), operation),), 0, HIGHEST_LEVEL)
        [(_, outcome)] = machine.apply(entry)
        assert isinstance(outcome, Imported)
        check_invariants(machine)
        assert Machine.restore(machine.snapshot()).state_hash() == machine.state_hash()


async def test_log_and_metric_show_each_start_and_end_of_a_period_once(caller, node):
    log = LossLog(0)

    async def observe(*changes, log=log):
        for path, body in changes:
            assert (await caller.post(path, body)).status == 200
        with capture_logs() as logs:
            log.log_changes(node.machine)
        lines = (await caller.get("/metrics")).raw.decode().splitlines()
        [metric] = [each for each in lines if each.startswith("holdfast_verification_remaining")]
        events = [
            (each["event"].rpartition("_")[2], each["prefix"], each["cause"]) for each in logs
        ]
        return events, float(metric.split()[1])

    days_30, imported = 2_592_000, [("running", "", "import")]
    assert await observe() == ([], 0)
    assert await observe((IMPORT, BATCH)) == (imported, days_30)
    node.advance(500)
    assert await observe((IMPORT, BATCH)) == ([], days_30)
    assert await observe(log=LossLog(0)) == (imported, days_30)
    assert await observe((PERIODS, END | {"prefix": "a"})) == ([("ended", "a", "import")], days_30)
    assert await observe((PERIODS, END | {"duration_ms": 1_000})) == ([], 1)
    node.advance(1_000)
    assert await observe() == ([("ended", "", "import")], 0)
    assert await observe(log=LossLog(0)) == ([], 0)
    both = [(PERIODS, START | {"prefix": prefix}) for prefix in ("a", "b")]
    assert await observe(*both) == ([("running", each, "operator") for each in "ab"], days_30)


@pytest.mark.parametrize(("floor", "needed"), [(10**6, []), (POSTGRESQL_FLOOR, [18])])
async def test_log_and_findings_name_the_incarnation_for_a_restore_after_an_import(
    caller, node, floor, needed
):
    await caller.post(IMPORT, BATCH | {"floor": floor})
    log = LossLog(0)
    with capture_logs() as logs:
        log.log_changes(node.machine)
        log.log_changes(node.machine)
    assert [each["next_restore_needs"] for each in logs if "configured" in each] == needed
    validator("NodeReport").validate((await caller.get("/v1/cluster/node")).body)
    findings = (await caller.get("/v1/cluster/findings")).body["findings"]
    advice = [each["advice"] for each in findings if each["check"] == "incarnation"]
    assert [each.split("`")[1] for each in advice] == [f"incarnation: {each}" for each in needed]
