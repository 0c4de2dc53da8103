"""The verdict of a live run, from the simulator's history checkers and a final comparison of the nodes.

A violation by the product makes the run `invalid`. Otherwise, anything that makes the test inconclusive, such as a fault without
effect, makes it `unknown`. A run with neither is `valid`.
"""

from __future__ import annotations

import asyncio
import itertools
import sys
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from holdfast.table.event_log import EventRecord
from holdfast_jepsen.checker import linearizability, ordering, watches
from holdfast_jepsen.history import History
from holdfast_jepsen.units import SECOND

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Mapping, Sequence

    import aiohttp

    from holdfast_jepsen.history.history import Operation
    from holdfast_jepsen.live.cluster import LiveCluster

RESPONSES_PER_SECOND_MIN = 1.0
"""The throughput below which a phase makes the run `unknown`. An idle machine reaches hundreds, a busy one tens."""
CONVERGENCE_TIMEOUT_SECONDS = 30.0
"""The time for all nodes to reach the same applied index after the last request."""
POLL_SECONDS = 0.2
EVENTS_PER_PAGE = 1_000


@dataclass(frozen=True, slots=True)
class FinalStateReport:
    """The result of the final comparison of the nodes: violations, reasons why it was inconclusive, and the lock events."""

    failures: Sequence[str] = ()
    doubts: Sequence[str] = ()
    events: Mapping[int, EventRecord] = field(default_factory=dict)
    last_lost_revision: int = 0
    """The revision after which some node reports no gap in its history."""

    @property
    def events_after_gaps(self) -> dict[int, EventRecord]:
        """The events after the last gap that damage has left in the nodes' histories. No event can be missing among them."""
        return {at: each for at, each in self.events.items() if at > self.last_lost_revision}


@dataclass(frozen=True, slots=True)
class DamageReport:
    """The result of a live run's bit flips: counts of flips, repairs and done records, and the violations of the final audit."""

    flips: int
    repairs: int
    salvages: int
    records: int
    """The acknowledged done records that were looked up on every node."""
    may_have_lost_events: bool = False
    failures: Sequence[str] = ()

    @property
    def doubts(self) -> list[str]:
        """The reasons why the run's test of repairs is inconclusive, for example that no bit was flipped."""
        counts = {
            "no bit was flipped": self.flips,
            "no node was repaired from a peer": self.repairs,
            "no done record was written during the damage": self.records,
        }
        return [doubt for doubt, count in counts.items() if not count]

    def __str__(self) -> str:
        return (
            f"flipped bits: {self.flips}; repairs from a peer: {self.repairs}; salvaged histories: {self.salvages}; "
            f"done records checked on every node: {self.records}"
        )


@dataclass(slots=True)
class LiveVerdict:
    """The verdict of a live run (valid, invalid or unknown) with its reasons."""

    verdict: str
    reasons: list[str]
    rates: tuple[float, float, float]
    """The responses per second before, during and after the faults."""
    culprits: tuple[Operation, ...] = ()


def check_run(
    history: History,
    *,
    events: Mapping[int, EventRecord],
    failures: Sequence[str],
    missing: Sequence[str],
    planned: Counter[str],
    fired: Counter[str],
    phases: tuple[int, int, int],
    harness_errors: Sequence[str],
    tokens_rise: bool = True,
    keeps_locks: bool = True,
) -> LiveVerdict:
    """Run all checkers on the history of a live run, and return the verdict.

    Args:
        history: The merged history of all clients.
        events: The events that the nodes report, by revision.
        failures: The violations that other checks have already found.
        missing: The keys that the final check could not acquire.
        planned: The number of scheduled faults of each kind.
        fired: The number of faults of each kind that had an effect.
        phases: When the faults began, the healing began and the clients stopped, in nanoseconds since the run began.
        harness_errors: Problems of the harness, which make the run `unknown`.
        tokens_rise: Whether fencing tokens must increase across keys. The order within each key is always checked.
        keeps_locks: False if a fault has deleted the locks, sessions and done records, so that nothing is promised of them.
    """
    locks = history if keeps_locks else History()
    found = [*failures, *ordering.check_mutual_exclusion(locks)]
    found += ordering.check_token_order(history) if tokens_rise else []
    found += ordering.check_session_lifetimes(locks)
    if events:  # other stores have none; a cluster's were read after the last response
        caught_up = watches.CaughtUp(sys.maxsize, max(events))
        covered = _covered_by_event_log(history, events)
        found += watches.check(covered, events, caught_up=caught_up, has_gaps=False)
    illegal, doubts, culprits = linearizability.judge(locks)
    found += illegal
    doubts += harness_errors
    if missing:
        found.append(f"after the heal not every key could be had: {', '.join(missing)}")
    rates = response_rates(history, phases)
    for name, rate in zip(("before", "during", "after"), rates, strict=True):
        if rate < RESPONSES_PER_SECOND_MIN:
            doubts.append(f"only {rate:.1f} answers a second {name} the faults")
    doubts += [f"no {kind} had an effect" for kind in sorted(planned) if not fired[kind]]
    if not planned:
        doubts.append("the time was too short for any fault")
    answer = "invalid" if found else "unknown" if doubts else "valid"
    return LiveVerdict(answer, found or doubts, rates, culprits)


def _covered_by_event_log(history: History, events: Mapping[int, EventRecord]) -> History:
    """Return the operations that the event log still covers. The log is bounded, so a long run evicts its oldest events."""
    first = min((each.token for each in events.values() if each.kind == "granted"), default=0)
    return History([each for each in history.operations if each.token >= first])


def response_rates(history: History, phases: tuple[int, int, int]) -> tuple[float, float, float]:
    """Return the responses per second before, during and after the faults."""
    answered = history.answer_times()
    bounds = (min(answered, default=0), *phases)
    rates = [
        sum(low <= at < high for at in answered) / max((high - low) / SECOND, 0.001)
        for low, high in itertools.pairwise(bounds)
    ]
    return rates[0], rates[1], rates[2]


async def check_final_state(
    cluster: LiveCluster, http: aiohttp.ClientSession, keys: Sequence[str]
) -> FinalStateReport:
    """Check that all nodes have the same state, and report the same events for `keys`."""
    violations, doubts = await check_convergence(cluster, http)
    events, mismatches, last_lost = await read_events(cluster, http, keys)
    if keys and not (events or last_lost):  # `check_run` takes that for a store without events
        doubts.append("no node reports an event, so the events could not be checked")
    return FinalStateReport([*violations, *mismatches], doubts, events, last_lost)


async def check_convergence(
    cluster: LiveCluster, http: aiohttp.ClientSession
) -> tuple[list[str], list[str]]:
    """Wait for the idle nodes to reach the same applied index and state hash.

    Returns:
        Two lists of messages: the violations, and the reasons why the comparison was inconclusive.
    """
    loop = asyncio.get_running_loop()
    end = loop.time() + CONVERGENCE_TIMEOUT_SECONDS
    seen: list[Any] = []
    while loop.time() < end:
        seen = [await cluster.status(name, http, state_hash="true") for name in cluster.names]
        if all(each is not None for each in seen):
            states = {(each["applied_index"], each["state_hash"]) for each in seen}
            indices = {index for index, _ in states}
            if len(indices) < len(states):
                return [f"at one index the nodes have different states: {sorted(states)}"], []
            if len(states) == 1:
                return [], []
        await asyncio.sleep(POLL_SECONDS)
    seen = [await cluster.status(name, http) for name in cluster.names]
    if None not in seen and len({each["applied_index"] for each in seen}) == 1:
        # A node refuses to hash a state with tens of thousands of records, because that would stall it.
        return [], ["the nodes are at one index, and would not say the hash of their states"]
    shown = [each and (each["node"], each["applied_index"], each["leader"]) for each in seen]
    return [
        f"{CONVERGENCE_TIMEOUT_SECONDS:g} s after the last request the nodes do not agree: {shown}"
    ], []


async def read_events(
    cluster: LiveCluster, http: aiohttp.ClientSession, keys: Sequence[str]
) -> tuple[dict[int, EventRecord], list[str], int]:
    """Read the events of `keys` from every node.

    Returns:
        The events by revision, a message for each mismatch or failed read, and the revision after which some node has no gap.
    """
    last_lost = dict.fromkeys(cluster.names, 0)
    events: dict[int, EventRecord] = {}
    found: list[str] = []
    for name in cluster.names:
        for key in keys:
            after = 0
            while True:
                page = await cluster.get(
                    name, http, "/v1/history", key=key, after=str(after), limit=str(EVENTS_PER_PAGE),
                    consistency="local",
                )  # fmt: skip
                if page is None:
                    found.append(f"{name} does not tell the history of {key}")
                    break
                for gap in page.get("gaps", ()):
                    last_lost[name] = max(last_lost[name], gap["last_revision"])
                for row in page["records"]:
                    record = EventRecord(**{**row, "keys": tuple(row["keys"])})
                    known = events.setdefault(record.revision, record)
                    if known != record:
                        found.append(
                            f"{name} says that {record.revision} was {record}, not {known}"
                        )
                if page["next"] is None:
                    break
                after = page["next"]
    return events, found, min(last_lost.values())
