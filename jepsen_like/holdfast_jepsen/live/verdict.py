"""The verdict of a live run, from the simulator's history checkers and a final comparison of the nodes.

A violation by the product makes the run `invalid`. Otherwise, anything that makes the test inconclusive, such as a fault without
effect, makes it `unknown`. A run with neither is `valid`.
"""

from __future__ import annotations

import asyncio
import itertools
import sys
from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from holdfast.table.event_log import EventRecord
from holdfast_jepsen.checker import linearizability, ordering, watches
from holdfast_jepsen.history import History
from holdfast_jepsen.live import older_clients
from holdfast_jepsen.live.processes import POLL_SECONDS
from holdfast_jepsen.nemesis.live_schedule import DROP_TABLES
from holdfast_jepsen.units import SECOND

if TYPE_CHECKING:
    from holdfast_jepsen.history.history import Operation
    from holdfast_jepsen.live.cluster import LiveCluster
    from holdfast_jepsen.nemesis.schedule import Fault

RESPONSES_PER_SECOND_MIN = 1.0
"""The throughput below which a phase makes the run `unknown`. An idle machine reaches hundreds, a busy one tens."""
CONVERGENCE_TIMEOUT_SECONDS = 30.0
"""The time for all nodes to reach the same applied index after the last request."""
EVENTS_PER_PAGE = 1_000


@dataclass(slots=True)
class LiveResult:
    """What a live run has done and found. Its phases, its nemesis and its checks all add to it.

    Attributes:
        command_options: The command-line options that select the tested cluster or store.
        facts: Lines for the report.
        acts: The nemesis's actions, as (fault, nanoseconds since the run began, description).
        fired: The number of faults of each kind that had an effect.
        payments: The counts of `checker.payments`, under a payment workload.
        doubts: The reasons why the run is inconclusive, which include errors of the harness.
    """

    command_options: str = ""
    facts: list[str] = field(default_factory=list)
    acts: list[tuple[Fault, int, str]] = field(default_factory=list)
    fired: Counter[str] = field(default_factory=Counter)
    payments: Counter[str] = field(default_factory=Counter)
    history: History = field(default_factory=History)
    violations: list[str] = field(default_factory=list)
    doubts: list[str] = field(default_factory=list)
    culprits: tuple[Operation, ...] = ()

    @property
    def verdict(self) -> str:
        """Return `valid`, `invalid` or `unknown`."""
        return "invalid" if self.violations else "unknown" if self.doubts else "valid"


def check_history(
    result: LiveResult, *, tokens_rise: bool = True, keeps_locks: bool = True
) -> None:
    """Run the checkers of locks. With `tokens_rise`, fencing tokens must increase across keys, and not only within each key.

    Without `keeps_locks`, and if the tables were dropped, nothing is promised of locks and sessions, so only tokens are checked.
    """
    locks = result.history if keeps_locks and not result.fired[DROP_TABLES] else History()
    result.violations += ordering.check_mutual_exclusion(locks)
    result.violations += ordering.check_permit_limits(locks)
    result.violations += ordering.check_token_order(result.history) if tokens_rise else []
    result.violations += ordering.check_session_lifetimes(locks)
    illegal, doubts, result.culprits = linearizability.judge(locks)
    result.violations += illegal
    result.doubts += doubts


def check_activity(
    result: LiveResult,
    planned: set[str],
    phases: tuple[int, int, int],
    *,
    has_one_server: bool = False,
) -> None:
    """Mark a run as inconclusive unless each `planned` kind of fault had an effect, and clients were served in every phase.

    `phases` says when the faults began, the healing began and the clients stopped, in nanoseconds since the run began.
    A run that only kills its one server needs no answers during the faults, because the restarts can fill that whole phase.
    """
    is_outage = has_one_server and planned == {"kill"}
    answered, rates = result.history.answer_times(), []
    periods = itertools.pairwise((min(answered, default=0), *phases))
    for name, (low, high) in zip(("before", "during", "after"), periods, strict=True):
        rate = sum(low <= at < high for at in answered) / max((high - low) / SECOND, 0.001)
        rates.append(f"{rate:.0f} {name}")
        if rate < RESPONSES_PER_SECOND_MIN and not (is_outage and name == "during"):
            result.doubts.append(f"only {rate:.1f} answers a second {name} the faults")
    result.facts.append(f"faults from {phases[0] / SECOND:.1f} s to {phases[1] / SECOND:.1f} s")
    result.facts.append(f"answers a second: {', '.join(rates)} the faults")
    missed = [kind for kind in sorted(planned) if not result.fired[kind]]
    result.doubts += [f"no {kind} had an effect" for kind in missed]
    if not planned:
        result.doubts.append("the time was too short for any fault")


def check_lock_types(result: LiveResult, *, has_older_clients: bool) -> None:
    """Count the grants of each type, and mark the run as inconclusive if it lacks a type."""
    grants = result.history.grants()
    counts = {
        "to writers": sum(not each.shared for each in grants),
        "to readers": sum(bool(each.fences) for each in grants),
        "into a group": sum(min(each.fences) < each.token for each in grants if each.fences),
        "of permits": sum(each.limit > 0 for each in grants),
    }
    if has_older_clients:
        sessions = older_clients.list_sessions(result.history)
        counts["to older clients"] = sum(each.session in sessions for each in grants)
    result.facts.append("grants: " + ", ".join(f"{count} {kind}" for kind, count in counts.items()))
    result.doubts += [f"there was no grant {kind}" for kind, count in counts.items() if not count]


def check_fast_grants(result: LiveResult, fast_tokens: set[int], *, is_expected: bool) -> None:
    """Count the grants of each path of a SQL store. A run is inconclusive if the fast path `is_expected`, and granted nothing."""
    tokens = {each.token for each in result.history.grants()}
    fast = len(tokens & fast_tokens)
    result.facts.append(f"grants: {fast} by the fast path, {len(tokens) - fast} by the general one")
    if is_expected and not fast:
        result.doubts.append("there was no grant by the fast path")


async def check_events(result: LiveResult, cluster: LiveCluster, *, may_have_gaps: bool) -> None:
    """Check that all nodes report the same events, and that these match the history. Call this after the last response.

    With `may_have_gaps`, which damage causes, only the events after the last gap are compared with the history.
    """
    events, last_lost = await _read_events(result, cluster)
    if result.history.keys() and not (events or last_lost):
        result.doubts.append("no node reports an event, so the events could not be checked")
    if may_have_gaps:
        events = {at: each for at, each in events.items() if at > last_lost}
    if events:
        # The event log is bounded, so a long run evicts its oldest events.
        first = min((each.token for each in events.values() if each.kind == "granted"), default=0)
        covered = History([each for each in result.history.operations if each.token >= first])
        caught_up = watches.CaughtUp(sys.maxsize, max(events))
        result.violations += watches.check(covered, events, caught_up=caught_up, has_gaps=False)


async def check_convergence(result: LiveResult, cluster: LiveCluster) -> None:
    """Check that the idle nodes reach the same applied index and state hash."""
    loop = asyncio.get_running_loop()
    end = loop.time() + CONVERGENCE_TIMEOUT_SECONDS
    while loop.time() < end:
        seen = [await cluster.status(name, state_hash="true") for name in cluster.names]
        if all(each is not None for each in seen):
            states = {(each["applied_index"], each["state_hash"]) for each in seen}
            indices = {index for index, _ in states}
            if len(indices) < len(states):
                result.violations.append(
                    f"at one index the nodes have different states: {sorted(states)}"
                )
                return
            if len(states) == 1:
                return
        await asyncio.sleep(POLL_SECONDS)
    seen = [await cluster.status(name) for name in cluster.names]
    if None not in seen and len({each["applied_index"] for each in seen}) == 1:
        # A node refuses to hash a state with tens of thousands of records, because that would stall it.
        result.doubts.append(
            "the nodes are at one index, and would not say the hash of their states"
        )
        return
    shown = [each and (each["node"], each["applied_index"], each["leader"]) for each in seen]
    result.violations.append(
        f"{CONVERGENCE_TIMEOUT_SECONDS:g} s after the last request the nodes do not agree: {shown}"
    )


async def _read_events(
    result: LiveResult, cluster: LiveCluster
) -> tuple[dict[int, EventRecord], int]:
    """Compare the events of every key on every node. Return them by revision, and the revision after which some node has no gap."""
    last_lost = dict.fromkeys(cluster.names, 0)
    events: dict[int, EventRecord] = {}
    for name, key in itertools.product(cluster.names, result.history.keys()):
        query, after = {"key": key, "limit": str(EVENTS_PER_PAGE), "consistency": "local"}, 0
        while page := await cluster.get(name, "/v1/history", after=str(after), **query):
            for gap in page.get("gaps", ()):
                last_lost[name] = max(last_lost[name], gap["last_revision"])
            for row in page["records"]:
                record = EventRecord(**{**row, "keys": tuple(row["keys"])})
                if (known := events.setdefault(record.revision, record)) != record:
                    result.violations.append(
                        f"{name} says that {record.revision} was {record}, not {known}"
                    )
            if (after := page["next"]) is None:
                break
        else:
            result.violations.append(f"{name} does not tell the history of {key}")
    return events, min(last_lost.values())
