"""Coverage counters for rare situations in the client library, and the simulator presets that provoke them.

They cover hedged requests, requests that the blocking client's threads send without the event loop, grants that are released before
they reach their caller, and recovery in the `once` API, by duplicates, `settle` and `reconcile`, and after a restore.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from holdfast.api.blocking import driver
from holdfast.locks.sessions import cleanup
from holdfast.locks.sessions.hold import ClientHold
from holdfast.locks.sessions.lease_keeper import LeaseKeeper
from holdfast.locks.sessions.session import Session
from holdfast.once import OnceFunction, commits
from holdfast.once.flow import OnceCall
from holdfast.once.reconcile import KeyLookup
from holdfast.once.serialization.errors import FinalErrorCodec
from holdfast.protocol import bodies
from holdfast.stores.connection.failures import RetryState
from holdfast.stores.connection.hedger import Hedger
from holdfast.stores.connection.open_tries import OpenTries
from holdfast.stores.connection.requester import ACKNOWLEDGED, Requester
from holdfast.stores.connection.stream.stream_transport import StreamTransport
from holdfast.stores.connection.transport import UnansweredTry
from holdfast.table.once import doubts, succession
from holdfast.table.rules import holder_rules, lock_rules, repeats
from holdfast.wire import Code
from holdfast_jepsen.history.payments import PREFIX
from holdfast_jepsen.nemesis.schedule import Fault
from holdfast_jepsen.sim.nemesis.requests import RequestNemesis, VerificationNemesis
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.probes import Probe
from holdfast_jepsen.sim.replacement import check_replacements
from holdfast_jepsen.sim.workload.operator import Operator
from holdfast_jepsen.threads.workload import check_seeds
from holdfast_jepsen.units import MILLISECOND, SECOND
from holdfast_jepsen.workload.once import ONCE
from holdfast_jepsen.workload.once.handlers import Declined

if TYPE_CHECKING:
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.cluster import Cluster
    from holdfast_jepsen.workload.parameters import WorkloadParameters

THREADS: Final = "blocking-threads"
THREAD_SEEDS: Final = 150
"""The number of seeds of `holdfast_jepsen.threads` that one seed of its scenario runs."""
CLUSTER_FAULTS: Final = (
    Fault(2_200 * MILLISECOND, "pause", 600 * MILLISECOND, 0),
    Fault(7 * SECOND, "hand-over", 0, 0),
    Fault(11 * SECOND, "pause-client", 2 * SECOND, 0),
    Fault(16 * SECOND, "kill-leader", SECOND, 0),
)
"""The faults beside those of `RequestNemesis`. They are few, because a hedge needs a cluster that commits."""


def _start_request_faults_and_forces(cluster: Cluster, rng: Rng) -> None:
    RequestNemesis(cluster, rng)
    Operator(cluster, rng, forces=1.0).start()


def _payment_parameters(drawn: WorkloadParameters, rng: Rng) -> WorkloadParameters:
    """Return payment workload parameters in which most faults outlast the request timeout, but not the leases.

    Acquires then time out with an unknown outcome, and the client must cancel them.
    """
    return replace(
        drawn,
        clients=6,
        keys=tuple(f"k{number}" for number in range(12)),
        ttl_ms=(1_500, 5_000),
        waits_ms=(0, 0, 500),
        pairs=0.7,
        attempts=1,
        timeout_ns=rng.between(800, 1_200) * MILLISECOND,
    )


def _lock_parameters(drawn: WorkloadParameters, rng: Rng) -> WorkloadParameters:
    """Return lock workload parameters with leases that expire during some faults, and a long request timeout.

    The timeout exceeds the time for which a client keeps waiting for one node after another has refused a copy of the request.
    """
    return replace(
        drawn,
        clients=12,
        ttl_ms=(700, 9_000),
        waits_ms=(0, 0, 500, 2_000),
        implicit=0.0,
        extra_renewals=0.05,
        pairs=0.7,
        attempts=1,
        timeout_ns=rng.between(3_800, 5_000) * MILLISECOND,
    )


def _check_thread_seeds(seed: int) -> list[str]:
    return check_seeds(range(seed * THREAD_SEEDS, (seed + 1) * THREAD_SEEDS))


def _is_unused_recovery(
    _state: Any, hold: Any, ended: Any, _changed: Any, _out: Any, outcome: Any = None
) -> bool:
    return "unused" in (ended, outcome) and hold.doubt is not None


def _is_no_effect_under_doubt(
    _state: Any, hold: Any, _ended: Any, _changed: Any, _out: Any, outcome: Any = None
) -> bool:
    return outcome == "no_effect" and hold.stage == "body" and hold.doubt is not None


def _was_pending(call: OnceCall) -> bool:
    return call.hold.response.attempt.doubt_check_after_ms is not None


def _is_verifying(hold: Any) -> bool:
    """Return whether a hold is looking up an order that has no record, while the store may have lost records."""
    if hold is None or hold.verification is None or not hold.keys[0].startswith(PREFIX):
        return False
    return hold.stage == "lookup" and hold.doubt is None


def _probe_failed_verification(situation: str, ending: str) -> Probe:
    """Return a probe that counts first attempts which end with `ending` during their verifying lookup, and leave the key free."""
    return Probe(
        situation,
        doubts,
        "find_doubt_after_attempt",
        before=lambda _, hold, ended, outcome: ending in (ended, outcome) and _is_verifying(hold),
        after=lambda doubt, *_: doubt is None,
    )


def _probe_lookup(situation: str, *outcomes: str) -> Probe:
    """Return a probe for the lookups of `reconcile` that end with one of `outcomes`."""
    return Probe(situation, KeyLookup, "_report", lambda _, outcome, *__: outcome in outcomes)


# fmt: off
PROBES: Final[tuple[Probe, ...]] = (
    Probe("a cluster refuses an attempt because it has replaced another", succession, "check_attempt",
          after=lambda refusal, _, session, __: refusal is not None and not (session and session.is_stray)),
    Probe("a cluster refuses the attempt of a stray client", succession, "check_attempt",
          after=lambda refusal, _, session, __: refusal is not None and session and session.is_stray),
    Probe("a request is hedged a second time", Hedger, "try_hedge",
          after=lambda is_hedged, _, tries, since: is_hedged and tries.state.hedges == 2),
    Probe("an earlier try responds after its hedge was sent", Requester, "_conclude",
          before=lambda _, tries, response: tries.state.hedges and response.endpoint != tries.endpoint),
    Probe("a node refuses a hedge while an earlier try is open", Requester, "_conclude",
          before=lambda _, tries, response: response.code == Code.LIMIT_REACHED and len(tries)),
    Probe("a node refuses a retry after a try with an unknown outcome", Requester, "_conclude",
          before=lambda _, tries, response: response.code == Code.LIMIT_REACHED and tries.state.may_have_acted),
    Probe("a superseded try fails with an unknown outcome", OpenTries, "_take_outcome",
          before=lambda tries: not tries.state.may_have_acted,
          after=lambda outcome, tries: outcome is None and tries.state.may_have_acted),
    Probe("a request times out with an unknown outcome", RetryState, "build_error",
          before=lambda state: state.may_have_acted),
    Probe("a distrusted stream responds again", StreamTransport, "_reinstate"),
    Probe("a renewal try fails", LeaseKeeper, "_record_renewal_failure"),
    Probe("an extra renewal is sent after an unanswered one", LeaseKeeper, "_send_extra_renewal",
          before=lambda keeper, _: keeper._clock.now() >= keeper.lease.renewal_due_at()),
    Probe("a lease runs out at the client", Session, "expire_locally"),
    Probe("only the refusal of a release shows that a lock was lost", ClientHold, "lose_at_release"),
    Probe("an acquire in doubt is cancelled", cleanup, "build_cleanup_request",
          after=lambda request, hold: type(request) is bodies.CancelBody),
    Probe("a grant is given back before its delivery", cleanup, "build_cleanup_request",
          after=lambda request, hold: type(request) is bodies.ReleaseBody and request.outcome == "unused"),
    Probe("once calls recover", OnceFunction, "build_recover_call"),
    Probe("a recovery of once ends unused", lock_rules, "close_keys_after_hold", before=_is_unused_recovery),
    Probe("a body of once has no effect after an attempt in doubt", lock_rules, "close_keys_after_hold",
          before=_is_no_effect_under_doubt),
    Probe("a duplicate of once gets a stored error", FinalErrorCodec, "decode"),
    Probe("a pending key gets its result", OnceCall, "store_result", before=lambda call, _: _was_pending(call)),
    Probe("a pending key gets a final error", OnceCall, "_record_error",
          before=lambda call, error: isinstance(error, Declined) and _was_pending(call)),
    Probe("recover looks up pending work", OnceCall, "run_recover", before=_was_pending),
    Probe("settle finds work that no attempt has begun", OnceCall, "store_result",
          before=lambda call, _: call.options.lookup and call.hold.response.attempt.recovering is None),
    Probe("a result of once is stored after the caller's commit", commits.KeptAttempt, "finish",
          before=lambda attempt: attempt.text is not None),
    Probe("a rollback releases an attempt of once", commits.KeptAttempt, "finish",
          before=lambda attempt: attempt.text is None),
    Probe("the lookup of a first attempt finds the work", holder_rules, "keys_receiving_result",
          before=_is_verifying),
    Probe("the lookup of a first attempt finds nothing, and the body runs", holder_rules, "check_mark_fits",
          before=lambda hold, operation: operation.mark == "body" and _is_verifying(hold)),
    _probe_failed_verification("the lookup of a first attempt fails, and leaves no doubt", "failed"),
    _probe_failed_verification("the lookup of a first attempt loses its lease, and leaves no doubt", "expired"),
    Probe("the grant of a verifying attempt is repeated", repeats, "add_attempt_fields",
          before=lambda _, hold, __: _is_verifying(hold)),
    _probe_lookup("reconcile settles a key", "settled", "declined"),
    _probe_lookup("reconcile waits for a late request", "not_done"),
    _probe_lookup("reconcile meets another call at a key", "busy", "changed"),
    Probe("reconcile reopens a key or runs its body again", KeyLookup, "_report",
          before=lambda _, outcome, detail="": outcome == "reopened" or (outcome == "settled" and detail)),
    Probe("the event loop continues an acquire of a direct stream", driver.BlockingDriver, "_acquire_on_loop",
          before=lambda _, __, takeover: takeover.request and isinstance(takeover.request.direct_outcome, UnansweredTry)),
    Probe("the event loop continues a release or completion of a direct stream", driver.BlockingDriver, "_try_directly",
          after=lambda first, *_: first is not None and first is not ACKNOWLEDGED),
)
# fmt: on

_HEDGED: Final = RunOptions(
    pace=1,
    size=3,
    plan=CLUSTER_FAULTS,
    model_checked_share=0.0,
    on_start=RequestNemesis,
)
SCENARIOS: Final[dict[str, RunOptions]] = {
    "hedged-payments": replace(
        _HEDGED,
        workload=ONCE,
        parameters=_payment_parameters,
        older_backup_share=1.0,
        on_restore=VerificationNemesis,
        also_check=check_replacements,
    ),
    "hedged-locks": replace(
        _HEDGED,
        workload="many-keys",
        parameters=_lock_parameters,
        on_start=_start_request_faults_and_forces,
    ),
    THREADS: RunOptions(
        pace=20,
        size=3,
        plan=CLUSTER_FAULTS[:1],
        model_checked_share=0.0,
        workload="hot-key",
        parameters=lambda drawn, rng: replace(drawn, clients=2),
        also_check=_check_thread_seeds,
    ),
}
