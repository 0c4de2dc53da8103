"""The result of a demo: the checks that decide its exit code, and the object that `--json` prints."""

from __future__ import annotations

from collections import Counter
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from holdfast_demo.provider import IN_DOUBT_CUSTOMER
from holdfast_demo.reconciliation import Status, compute_totals

if TYPE_CHECKING:
    from holdfast_demo.reconciliation import ReconciledOrder
    from holdfast_demo.state import DemoState


@dataclass(frozen=True)
class Summary:
    """The results of a finished demo run."""

    state: DemoState
    findings: list[ReconciledOrder]
    ledger_balanced: bool
    provider_timeouts: int
    malformed_lines: int

    @property
    def violations(self) -> list[ReconciledOrder]:
        """The orders that were repeated, lost or booked incorrectly."""
        return [each for each in self.findings if each.status.is_violation]

    @property
    def in_doubt(self) -> list[ReconciledOrder]:
        """The orders whose outcome is still in doubt."""
        return [each for each in self.findings if each.status is Status.IN_DOUBT]

    @property
    def checks(self) -> dict[str, bool]:
        """The pass or fail result of each demo check, keyed by its description."""
        state, frozen = self.state, self.state.frozen
        agree = all(
            each.provider == each.ledger or each.status is Status.IN_DOUBT for each in self.findings
        )
        # Without this check, a `recover` that never works would pass by leaving every interrupted order in doubt.
        recovered = all(each.message.customer == IN_DOUBT_CUSTOMER for each in self.in_doubt)
        overtaken = frozen is not None and frozen.overtaken_by is not None
        refused = frozen is not None and frozen.late_write == "stale"
        return {
            "provider and ledger agree on every order that is not in doubt": agree,
            "each order happened once, was declined, or is listed as in doubt": not self.violations,
            "an order is in doubt only if the provider cannot look it up": recovered,
            "no message is left over": state.settled == state.messages,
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
        """Return the result as one object for scripts."""
        state, frozen = self.state, self.state.frozen
        counts = Counter(each.status for each in self.findings)
        due = [
            each for each in self.findings if each.status is Status.ONCE or each.status.is_violation
        ]
        return {
            "ok": self.ok,
            "messages": state.messages,
            "malformed_lines": self.malformed_lines,
            "orders": len(self.findings),
            "payments": len(due),
            "captured_once": counts[Status.ONCE],
            "captured_more_than_once": counts[Status.REPEATED],
            "not_captured": sum(not each.ledger for each in due),
            "declined": counts[Status.DECLINED] + counts[Status.NOTHING_TO_REFUND],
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
            "provider_timeouts": self.provider_timeouts,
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
