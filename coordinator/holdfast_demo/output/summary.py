"""The result of a demo: the checks that decide its exit code, and the object that `--json` prints."""

from __future__ import annotations

from collections import Counter
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from holdfast_demo.faults import Step
from holdfast_demo.reconciliation import Status, compute_totals

if TYPE_CHECKING:
    from holdfast_demo.provider.provider_rules import ProviderStatement
    from holdfast_demo.reconciliation import ReconciledOrder
    from holdfast_demo.state import DemoState


@dataclass(frozen=True)
class Summary:
    """The results of a finished demo run."""

    state: DemoState
    findings: list[ReconciledOrder]
    ledger_balanced: bool
    statement: ProviderStatement
    malformed_lines: int
    open_keys: int
    """The number of keys that the cluster lists as in doubt or pending."""

    @property
    def violations(self) -> list[ReconciledOrder]:
        """The orders that were repeated, lost or booked incorrectly."""
        return [each for each in self.findings if each.status.is_violation]

    @property
    def in_doubt(self) -> list[ReconciledOrder]:
        """The charges and refunds whose outcome is still unknown, or pending at the provider."""
        return [each for each in self.findings if each.status is Status.IN_DOUBT]

    @property
    def lost_messages(self) -> dict[str, int]:
        """The counts of messages lost in worker crashes, keyed by whether the crash came before or after the provider call."""
        counts = Counter(self.state.lost.values())
        return {
            each.name.lower(): counts[each] for each in (Step.BEFORE_PROVIDER, Step.AFTER_PROVIDER)
        }

    @property
    def early_refunds_paid(self) -> int:
        """The number of refunds that arrived before their charge was booked, and were paid later."""
        return sum(
            each.status is Status.ONCE and each.message.order in self.state.early_refunds
            for each in self.findings
        )

    @property
    def checks(self) -> dict[str, bool]:
        """The pass or fail result of each demo check, keyed by its description."""
        state, frozen = self.state, self.state.frozen
        agree = all(each.provider == each.ledger for each in self.findings)
        overtaken = frozen is not None and frozen.overtaken_by is not None
        refused = frozen is not None and frozen.late_write == "stale"
        return {
            "no key stays in doubt or pending": not self.open_keys,
            "provider and ledger agree to the cent": agree,
            "each order happened once or was refused": not (self.violations or self.in_doubt),
            "no message is left over": state.acknowledged == state.messages,
            "the leader was killed, and came back": state.leader_back,
            "a frozen worker was overtaken": overtaken,
            "its late write was refused as stale": refused,
            "the ledger balances": self.ledger_balanced,
        }

    @property
    def ok(self) -> bool:
        """Whether every check of the demo passed."""
        return all(self.checks.values())

    def as_json(self) -> dict[str, Any]:
        """Return the demo's results as the object that `--json` prints."""
        state, frozen = self.state, self.state.frozen
        counts = Counter(each.status for each in self.findings)
        happened = (Status.ONCE, Status.BOUNCED)
        due = [
            each for each in self.findings if each.status in happened or each.status.is_violation
        ]
        return {
            "ok": self.ok,
            "messages": state.messages,
            "malformed_lines": self.malformed_lines,
            "orders": len(self.findings),
            "payments": len(due),
            "captured_once": counts[Status.ONCE] + counts[Status.BOUNCED],
            "captured_more_than_once": counts[Status.REPEATED],
            "not_captured": sum(not each.ledger for each in due),
            "declined": counts[Status.DECLINED]
            + counts[Status.NOTHING_TO_REFUND]
            + counts[Status.BOUNCED_UNBOOKED],
            "recovered": len(state.recovered),
            "duplicates_ignored": state.duplicates,
            "answered_already_done": state.already_done,
            "conflicting_duplicates": state.conflicting,
            "refused_for_good": state.rejected,
            "delivered_again": state.redelivered,
            "stale_writes_refused": state.stale_writes,
            "frozen_worker": None if frozen is None else frozen.worker,
            "late_write": None if frozen is None else frozen.late_write,
            "leader_killed": state.leader_killed,
            "longest_without_grant_seconds": round(state.gaps.longest_seconds, 2),
            "ledger_balanced": self.ledger_balanced,
            "provider_timeouts": self.statement.timeouts,
            "pending": {
                "succeeded": self.statement.pending_succeeded,
                "failed": self.statement.pending_failed,
            },
            "bounced_and_reversed": counts[Status.BOUNCED],
            "webhooks": asdict(state.webhooks),
            "lost_messages": self.lost_messages,
            "booked_by_webhook": state.booked_by_webhook,
            "booked_by_reconcile": state.booked_by_reconcile,
            "early_refunds_paid": self.early_refunds_paid,
            "open_keys": self.open_keys,
            "faults": [
                {"step": step.name.lower(), "fault": fault.name.lower(), "times": times}
                for (step, fault), times in sorted(state.faults.items())
            ],
            "books": [asdict(total) for total in compute_totals(self.findings)],
            "in_doubt": [_finding_json(each) for each in self.in_doubt],
            "violations": [_finding_json(each) for each in self.violations],
            "recorded_twice": [
                {"payment": str(each.message.order), "times": len(each.ledger)}
                for each in self.findings
                if len(each.ledger) > 1
            ],
            "promises": [{"promise": text, "kept": kept} for text, kept in self.checks.items()],
        }


def _finding_json(finding: ReconciledOrder) -> dict[str, object]:
    return {
        "key": finding.message.order.key,
        "status": finding.status.name.lower(),
        "at_provider": len(finding.provider),
        "in_ledger": len(finding.ledger),
    }
