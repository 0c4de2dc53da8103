"""The catalog of workloads, and the client loop that runs them. Each seed draws a workload and its parameters."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import TYPE_CHECKING, Any, cast

from holdfast.table.operations import DEFAULT_TERMS, Terms
from holdfast_jepsen.units import MILLISECOND
from holdfast_jepsen.workload import ledger, once, payments
from holdfast_jepsen.workload.careless import CARELESS, disconnect_during_acquire
from holdfast_jepsen.workload.careless import run_round as careless_round
from holdfast_jepsen.workload.client_guarantees import check_reentrancy
from holdfast_jepsen.workload.lock_types import LOCK_TYPES
from holdfast_jepsen.workload.lock_types import run_round as lock_types_round
from holdfast_jepsen.workload.parameters import WorkloadParameters
from holdfast_jepsen.workload.redis_port import REDIS_PORT
from holdfast_jepsen.workload.redis_port import run_round as redis_round

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from holdfast.api.asynchronous import AsyncClient
    from holdfast.locks.sessions.session import Session
    from holdfast.table.operations import OnUnclean
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.workload.client import Client, Hold

    RoundFunction = Callable[[Client, AsyncClient], Awaitable[None]]
    """A function that runs one round of a client task."""

PLAIN_LOCK_WORKLOADS = ("hot-key", "many-keys", "queue", "short-leases", "several-keys")
BASIC_WORKLOADS = (*PLAIN_LOCK_WORKLOADS, "implicit", "readers", "semaphore", "done")

LEDGER_KEYS = {ledger.FENCED: 3, ledger.UNFENCED: 3}
"""The number of customer keys in each ledger workload, small enough that workers contend."""
RENEW_STORM = "renew-storm"
RARE_WORKLOADS = (RENEW_STORM, CARELESS)
"""The workloads that are drawn rarely, from a separate random stream. A renewal storm costs several normal runs."""
LIVE_WORKLOADS = (*BASIC_WORKLOADS, *RARE_WORKLOADS, LOCK_TYPES, *LEDGER_KEYS, *once.NAMES)
PLAIN_HTTP = "plain-http"
"""The workload of `sim.workload.plain_http`. It runs only in the simulator, because its checker reads the log."""
WORKLOADS = (*LIVE_WORKLOADS, REDIS_PORT, PLAIN_HTTP)
STORE_WORKLOADS = (*PLAIN_LOCK_WORKLOADS, LOCK_TYPES, *LEDGER_KEYS, *once.NAMES)
"""The workloads that also run on stores other than a cluster."""
LEDGER_TTL_MS = (400, 1200)
LEDGER_WORK_MS = (60, 400)
"""The provider's latency range. With short leases, it makes stalls hit the provider call and outlast the lease."""


DELAYS_MS = (100, 1500)
STRICT_RUN_SHARE = 0.4
"""The probability that a simulated run has acquires with `on_unclean` or `require_clean`."""
CHECKPOINT_RUN_SHARE = 0.4
"""The probability that a simulated run has holds that store checkpoints."""
PROGRESS_PROBABILITY, REENTRY_PROBABILITY = 0.12, 0.1
"""The probabilities that a hold reports progress and that it re-enters its lock, if these options are enabled."""


def with_rare_options(mix: WorkloadParameters, rng: Rng) -> WorkloadParameters:
    """Return a copy of the workload parameters `mix` in which clients also use the less common lock options.

    Progress reports and reentrant acquires are always enabled. Checkpoints, and the options that restrict a grant after the
    previous holder failed (`on_unclean`, `require_clean`), are each enabled at random.
    """
    return replace(
        mix,
        strict=0.3 if rng.chance(STRICT_RUN_SHARE) else 0.0,
        checkpoints=0.5 if rng.chance(CHECKPOINT_RUN_SHARE) else 0.0,
        options=True,
    )


LEDGER_SHARE = 0.1
"""The share of seeds that run the ledger workload."""
RARE_SHARE = 0.06
"""The share of the remaining seeds that run one of `RARE_WORKLOADS`."""
REDIS_PORT_SHARE = 0.12
"""The share of the remaining seeds that run the Redis workload."""
ONCE_SHARE = 0.1
"""Share of the remaining seeds that run payments through `once`."""
WITH_OPERATOR_SHARE = 0.3
"""The share of the runs with a `once` workload in which an operator, instead of reconcilers, resolves keys in doubt."""
PAYMENT_SHARE = 0.4
"""The share of the runs with reconcilers that use a `payment` handler."""
PLAIN_HTTP_SHARE = 0.15
"""The share of the remaining seeds whose workers use plain HTTP instead of the client library."""
STORM_SESSIONS = 15
"""The extra sessions per process in a renewal storm: about seventy in total, each renewed every second or two."""

QUEUE_WAITS_MS, MIXED_WAITS_MS = (300, 1000, 2000), (0, 500, 1500)
VARIATIONS: dict[str, dict[str, Any]] = {
    "hot-key": {"keys": 1},
    "many-keys": {"keys": 8},
    "queue": {"keys": 1, "ttl_ms": (700, 3000), "waits_ms": QUEUE_WAITS_MS},
    "short-leases": {"ttl_ms": (300, 1200)},
    "several-keys": {"keys": 3, "waits_ms": MIXED_WAITS_MS, "several": 0.6, "shared": 0.7},
    "implicit": {"implicit": 0.5},
    "readers": {"shared": 0.7},
    "done": {"keys": 4, "complete": 0.4},
    LOCK_TYPES: {"keys": 4, "ttl_ms": (1000, 2500), "waits_ms": (0, 300, 1000), "several": 0.25},
    RENEW_STORM: {"ttl_ms": (300, 2000), "crowd": STORM_SESSIONS},
    CARELESS: {"keys": 1, "ttl_ms": (300, 1200), "waits_ms": QUEUE_WAITS_MS},
    PLAIN_HTTP: {"waits_ms": MIXED_WAITS_MS, "several": 0.15, "implicit": 0.5, "complete": 0.05},
    **{name: {"keys": count, "ttl_ms": LEDGER_TTL_MS} for name, count in LEDGER_KEYS.items()},
    **{it: {"keys": 4, "ttl_ms": LEDGER_TTL_MS, "waits_ms": MIXED_WAITS_MS} for it in once.NAMES},
}
"""The fixed parameters in which each workload differs from `USUAL`. `keys` is the number of keys."""
USUAL = {"keys": 2, "ttl_ms": (800, 4000), "waits_ms": (0, 0, 0, 500), "implicit": 0.05}


def draw(rng: Rng, ledgers: Rng) -> WorkloadParameters:
    """Choose a random workload, and return its parameters.

    `rng` picks a basic workload and the parameters. `ledgers` decides whether a special workload (such as the ledger or Redis one)
    replaces the basic one. It is a separate generator, so that adding a special workload does not change what other seeds run.
    """
    name = rng.choice(BASIC_WORKLOADS)
    if ledgers.chance(LEDGER_SHARE):
        name = ledger.FENCED
    elif ledgers.chance(RARE_SHARE):
        name = ledgers.choice(RARE_WORKLOADS)
    elif ledgers.chance(REDIS_PORT_SHARE):
        name = REDIS_PORT
    elif ledgers.chance(ONCE_SHARE):
        name = once.WITH_OPERATOR if ledgers.chance(WITH_OPERATOR_SHARE) else once.ONCE
        if name == once.ONCE and ledgers.chance(PAYMENT_SHARE):
            name = once.PAYMENT
    elif ledgers.chance(PLAIN_HTTP_SHARE):
        name = PLAIN_HTTP
    return make(name, rng)


def make(name: str, rng: Rng) -> WorkloadParameters:
    """Return the parameters of the named workload, with its variable ones drawn from `rng`.

    Raises:
        ValueError: No workload has this name.
    """
    if name not in WORKLOADS:
        raise ValueError(f"no workload {name!r}; there are {', '.join(WORKLOADS)}")
    fixed: dict[str, Any] = USUAL | VARIATIONS.get(name, {})
    fixed["keys"] = tuple(f"k{number}" for number in range(fixed["keys"]))
    pace = 1 if name in (PLAIN_HTTP, *once.NAMES) else rng.choice((1, 3, 10))
    return WorkloadParameters(
        name,
        clients=rng.between(3, 6),
        limit=rng.choice((1, 2, 3)) if name == "semaphore" else 0,
        think_ms=(5 * pace, 150 * pace),
        work_ms=LEDGER_WORK_MS if name in LEDGER_KEYS else (5 * pace, 120 * pace),
        timeout_ns=rng.choice((300, 1000, 2500)) * MILLISECOND,
        **fixed,
    )


async def run_workload(client: Client) -> None:
    """Run a client's workload until its process ends, along with any background sessions that each hold one uncontended lock."""
    ttl_ms = client.mix.ttl_ms[1]
    crowd = [_hold_forever(client, ttl_ms, f"{client.name}-{n}") for n in range(client.mix.crowd)]
    await asyncio.gather(_run_sessions(client), *crowd)


async def _hold_forever(client: Client, ttl_ms: int, key: str) -> None:
    """Hold an uncontended lock in a separate session forever, and reacquire it after each loss."""
    library = client.connect(ttl_ms)
    while True:
        await client.hold(library, (key,), lambda _: asyncio.Future(), wait_ms=0)
        await asyncio.sleep(client.mix.think_ms[1] / 1000)


async def _run_sessions(client: Client) -> None:
    """Open and close `AsyncClient` instances, each with a random TTL and one or two workload tasks. The last one stays open."""
    mix, rng = client.mix, client.rng
    do = ROUNDS.get(mix.name, _run_default_round)
    while True:
        library = client.connect(rng.between(*mix.ttl_ms))
        tasks = [_run_rounds(client, library, do) for _ in range(2 if rng.chance(mix.pairs) else 1)]
        await asyncio.gather(*tasks)
        if not client.accepts_work():
            return
        await library.aclose()
        admission = library._core.requester.admission
        if taken := admission.capacity.places - admission.places.free:
            client.report(f"a closed client has not given back {taken} places of its admission")


async def _run_rounds(client: Client, library: AsyncClient, do: RoundFunction) -> None:
    """Call `do`, one iteration of the workload, repeatedly with random pauses, and stop at random.

    The other tasks of the client process use the same `library`, and so the same session.
    """
    mix, rng = client.mix, client.rng
    while client.accepts_work():
        await asyncio.sleep(rng.between(*mix.think_ms) / 1000)
        if rng.chance(mix.close):
            return
        await do(client, library)


async def _run_default_round(client: Client, library: AsyncClient) -> None:
    mix, rng = client.mix, client.rng
    if rng.chance(mix.hang_up) and not mix.limit and not mix.shared:
        await disconnect_during_acquire(client, library)
        return
    if rng.chance(mix.implicit):
        await _hold_with_implicit_session(client, library)
        return
    keys = tuple(rng.sample(mix.keys, 2 if rng.chance(mix.several) else 1))
    terms = _draw_strict_terms(client, _draw_terms(client))
    ttl_ms = rng.between(*mix.ttl_ms)

    odds = client.options_rng
    reports = mix.options and odds.chance(PROGRESS_PROBABILITY)

    async def body(hold: Hold) -> None:
        if mix.extra_renewals and odds.chance(mix.extra_renewals):
            session = cast("Session", hold.grant._hold.session)
            session.start_extra_renewals(hold.grant._hold.lease.ttl / 20)
        await client.work()
        while reports and odds.chance(0.7):
            hold.guarantees.report_progress(hold.grant)
            await asyncio.sleep(odds.between(ttl_ms // 4, ttl_ms // 2) / 1000)
        if mix.options and odds.chance(REENTRY_PROBABILITY):
            await check_reentrancy(library, hold.grant, client.clock, client.report)
        if terms.mode == "exclusive":
            while rng.chance(mix.checkpoints):
                await hold.checkpoint()
        if rng.chance(mix.overstay):
            await asyncio.sleep(2 * ttl_ms / 1000)
        if terms.mode == "exclusive" and rng.chance(mix.complete):
            await hold.complete(rng.between(*mix.retain_ms))

    await client.hold(
        library,
        keys,
        body,
        wait_ms=rng.choice(mix.waits_ms),
        terms=terms,
        max_hold_ms=ttl_ms if rng.chance(mix.bounded) else None,
        progress_ms=ttl_ms if reports else None,
    )


def _draw_terms(client: Client) -> Terms:
    mix, rng = client.mix, client.rng
    if mix.limit:
        return Terms(mode="shared", limit=mix.limit)
    return Terms(mode="shared") if rng.chance(mix.shared) else DEFAULT_TERMS


def _draw_strict_terms(client: Client, terms: Terms) -> Terms:
    mix, rng = client.mix, client.rng
    if not mix.strict or not rng.chance(mix.strict):
        return terms
    how = rng.choice(("refuse", "delay", "require_clean"))
    if how == "require_clean":
        return Terms(terms.mode, terms.limit, require_clean=True)
    delay_ms = rng.between(*DELAYS_MS) * mix.pace if how == "delay" else 0
    return Terms(terms.mode, terms.limit, cast("OnUnclean", how), delay_ms)


async def _hold_with_implicit_session(client: Client, library: AsyncClient) -> None:
    """Hold a random lock under a session that the acquire request itself creates, and that is never renewed."""
    mix, rng = client.mix, client.rng
    key, ttl_ms, wait_ms = rng.choice(mix.keys), rng.between(*mix.ttl_ms), rng.choice(mix.waits_ms)
    terms = _draw_terms(client)
    if release := await client.acquire_with_implicit_session(library, key, ttl_ms, wait_ms, terms):
        await client.work()
        if not rng.chance(mix.forget):
            await release()


ROUNDS: dict[str, RoundFunction] = {
    **dict.fromkeys(LEDGER_KEYS, payments.process_message),
    LOCK_TYPES: lock_types_round,
    CARELESS: careless_round,
    REDIS_PORT: redis_round,
}
"""The round function of each workload that does not use the default one."""
