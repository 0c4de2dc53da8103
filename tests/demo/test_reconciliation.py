"""Tests that the demo's final reconciliation detects each kind of error in the ledger."""

from __future__ import annotations

import io
import re
from dataclasses import replace

import pytest
from rich.console import Console

from holdfast_demo.messages.message_store import Entry, Message
from holdfast_demo.output.report import show_summary
from holdfast_demo.output.summary import Summary
from holdfast_demo.provider.provider_rules import ProviderStatement
from holdfast_demo.reconciliation import Status, compute_totals, reconcile
from holdfast_demo.state import DemoState, FrozenWorker

ONE = Message("[b]p-1", "1", "collect", 500, "EUR")
WRONG = replace(ONE, amount=501)
REFUND = replace(ONE, action="refund", amount=200, refund_id="r1")
FROZEN = FrozenWorker("w1", 1, ONE.order, ONE.lock_key, overtaken_by="w2", late_write="stale")
BOUNCED = Entry(ONE, "psp-1", reversed=True)


def as_entries(rows):
    return [each if isinstance(each, Entry) else Entry(each, "psp-1") for each in rows]


def judge(messages, provider, ledger, in_doubt=(), declined=(), **changes):
    keys = {each.order.key for each in in_doubt}
    statement = ProviderStatement(as_entries(provider), list(declined))
    findings = reconcile(messages, statement, as_entries(ledger), keys)
    state = DemoState(
        {}, {}, 1, acknowledged=1, leader_killed="n1", leader_back=True, frozen=FROZEN
    )
    return Summary(replace(state, **changes), findings, True, statement, 0, len(keys))


@pytest.mark.parametrize(
    ("provider", "ledger", "in_doubt", "declined", "status", "ok"),
    [
        ([ONE], [ONE], [], [], Status.ONCE, True),
        ([], [], [], [ONE], Status.DECLINED, True),
        ([ONE], [], [ONE], [], Status.IN_DOUBT, False),
        ([], [], [ONE], [], Status.IN_DOUBT, False),
        ([ONE], [ONE], [ONE], [], Status.IN_DOUBT, False),
        ([BOUNCED], [BOUNCED], [], [], Status.BOUNCED, True),
        ([BOUNCED], [], [], [], Status.BOUNCED_UNBOOKED, True),
        ([BOUNCED], [], [ONE], [], Status.IN_DOUBT, False),
        ([BOUNCED], [ONE], [], [], Status.MISMATCH, False),
        ([ONE], [BOUNCED], [], [], Status.MISMATCH, False),
        ([ONE], [Entry(ONE, "psp-2")], [], [], Status.MISMATCH, False),
        ([ONE], [Entry(ONE, None)], [], [], Status.MISMATCH, False),
        ([], [Entry(ONE, None)], [], [ONE], Status.MISMATCH, False),
        ([], [], [], [], Status.LOST, False),
        ([ONE, ONE], [ONE], [], [], Status.REPEATED, False),
        ([ONE], [ONE, ONE], [], [], Status.REPEATED, False),
        ([ONE, ONE], [], [ONE], [], Status.REPEATED, False),
        ([ONE], [], [], [], Status.MISMATCH, False),
        ([ONE], [], [], [ONE], Status.MISMATCH, False),
        ([], [ONE], [ONE], [], Status.MISMATCH, False),
        ([ONE], [WRONG], [], [], Status.MISMATCH, False),
        ([WRONG], [WRONG], [], [], Status.MISMATCH, False),
    ],
)
def test_order_status_is_derived_from_provider_and_ledger_records(
    provider, ledger, in_doubt, declined, status, ok
):
    summary = judge([ONE, ONE], provider, ledger, in_doubt, declined)
    assert [each.status for each in summary.findings] == [status]
    assert summary.as_json()["ok"] is ok


def test_money_movement_without_order_is_violation():
    assert not judge([ONE], [ONE, REFUND], [ONE, REFUND]).ok


def test_unprocessed_refund_passes_reconciliation_only_if_too_little_is_left_to_refund():
    assert judge([REFUND], [], []).ok
    assert judge([ONE, REFUND], [BOUNCED], [BOUNCED]).ok
    assert judge([ONE, replace(REFUND, amount=501)], [ONE], [ONE]).ok
    assert not judge([ONE, replace(REFUND, amount=500)], [ONE], [ONE]).ok
    assert not judge([ONE, REFUND], [ONE], [ONE]).ok


def test_second_refund_of_the_same_amount_missing_from_the_ledger_is_a_violation():
    orders = [ONE, REFUND, replace(REFUND, refund_id="r2")]
    assert [each.message for each in judge(orders, orders, orders[:2]).violations] == orders[2:]


def test_demo_fails_if_a_recoverable_order_ends_with_an_unknown_outcome():
    assert not judge([ONE], [ONE], [], [ONE]).ok


def test_demo_fails_if_a_key_that_belongs_to_no_order_stays_in_doubt():
    checks = judge([ONE], [ONE], [ONE], [REFUND]).checks
    assert [text for text, kept in checks.items() if not kept] == [
        "no key stays in doubt or pending"
    ]


@pytest.mark.parametrize(
    ("change", "broken"),
    [
        ({"acknowledged": 0}, "no message is left over"),
        ({"leader_back": False}, "the leader was killed, and came back"),
        ({"frozen": replace(FROZEN, overtaken_by=None)}, "a frozen worker was overtaken"),
        ({"frozen": replace(FROZEN, late_write="died")}, "its late write was refused as stale"),
    ],
)
def test_demo_fails_if_a_scenario_step_did_not_happen_even_when_provider_and_ledger_agree(
    change, broken
):
    summary = judge([ONE], [ONE], [ONE], **change)
    assert [text for text, kept in summary.checks.items() if not kept] == [broken]


def test_report_shows_provider_and_ledger_totals_and_names_each_difference():
    doubtful = replace(ONE, payment="p-2", amount=30)
    out = io.StringIO()
    show_summary(
        Console(file=out, width=80), judge([ONE, doubtful], [ONE, ONE, doubtful], [ONE], [doubtful])
    )
    text = re.sub(" +", " ", out.getvalue())
    assert "charges EUR 1030 (3) 500 (1) 30 (1) 500" in text
    assert "collect [b]p-1 (amount 500, EUR): 2 at the provider, 1 in the ledger" in text
    assert "collect p-2 (amount 30, EUR): 1 at the provider, 0 in the ledger" in text
    assert "BROKEN provider and ledger agree" in text


def test_report_shows_a_bounce_that_the_ledger_lacks():
    out = io.StringIO()
    show_summary(Console(file=out, width=120), judge([ONE], [BOUNCED], [ONE]))
    text = re.sub(" +", " ", out.getvalue())
    assert "bounces EUR 500 (1) - - 500" in text
    assert "1 in the ledger; bounced, not reversed" in text


def test_refund_in_doubt_that_is_booked_but_not_yet_paid_is_not_unexplained():
    summary = judge([ONE, REFUND], [ONE], [ONE, Entry(REFUND, None)], [REFUND])
    assert [each.unexplained_amount for each in compute_totals(summary.findings)] == [0, 0]
    assert (summary.ok, summary.violations) == (False, [])
