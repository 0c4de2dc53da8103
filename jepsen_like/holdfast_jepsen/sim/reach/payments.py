"""Coverage counters for the rare situations of `payment`, and the simulator preset that provokes them."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from holdfast.payments.flow import NOT_FOUND, PaymentCall
from holdfast.payments.outcomes import Reversed
from holdfast.payments.progress import Progress
from holdfast_jepsen.nemesis.schedule import Fault
from holdfast_jepsen.sim.node.message_engine import MessageEngine
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.probes import Probe
from holdfast_jepsen.units import MILLISECOND, SECOND
from holdfast_jepsen.workload.once import PAYMENT

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.payments.outcomes import Outcome

CHANGING_PAYMENTS: Final = "changing-payments"
CLUSTER_FAULTS: Final = (
    Fault(3 * SECOND, "kill-leader", SECOND, 0),
    Fault(8 * SECOND, "pause-client", 2 * SECOND, 0),
    Fault(13 * SECOND, "kill-all", 1_500 * MILLISECOND, 0),
)
"""The faults beside those of the workers and the provider. They are few, so that many payments run."""


def _probe_advance(
    situation: str, applies: Callable[[Progress, Outcome, Progress], object]
) -> Probe:
    """Return a probe that counts the calls of `Progress.advance` for which `applies(old state, outcome, new state)` is true."""
    return Probe(
        situation, Progress, "advance", after=lambda new, old, found, **_: applies(old, found, new)
    )


# fmt: off
PROBES: Final[tuple[Probe, ...]] = (
    Probe("a payment is sent again", PaymentCall, "_send", before=lambda call: call.hold.response.attempt.recovering),
    Probe("settle finds no news of a finished payment", PaymentCall, "_finish",
          before=lambda call, progress, _: call.options.reopen and not progress.unbooked and not progress.contradiction),
    _probe_advance("an unfound payment is declined", lambda old, found, new: found is NOT_FOUND),
    _probe_advance("the outcome of a finished payment advances",
                   lambda old, found, new: new.unbooked and old.outcome is not None and not old.unbooked),
    _probe_advance("a reversal is booked as a decline",
                   lambda old, found, new: new.unbooked != old.unbooked and isinstance(found, Reversed) and new.was_never_paid),
    _probe_advance("an outcome queues behind an unfinished booking",
                   lambda old, found, new: new.unbooked != old.unbooked and old.unbooked),
)
# fmt: on

SCENARIOS: Final[dict[str, RunOptions]] = {
    CHANGING_PAYMENTS: RunOptions(
        pace=20,
        size=3,
        plan=CLUSTER_FAULTS,
        workload=PAYMENT,
        settings=lambda drawn: replace(drawn, engine_class=MessageEngine),
        parameters=lambda drawn, rng: replace(
            drawn, clients=5, keys=tuple(f"k{n}" for n in range(8))
        ),
        model_checked_share=0.0,
        older_backup_share=0.0,
    ),
}
