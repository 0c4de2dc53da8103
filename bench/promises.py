"""Summary figures of a benchmark run, and the regression targets that the terminal report compares them with."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from failover import TARGETS_MS
from snapshot_pause import PAUSE_MS_MAX

NOT_MEASURED = "not measured"
HELD_LOCKS, HELD_MIB_MAX = 100_000, 100
CYCLE_CPU_US_MAX = 90
COMMIT_CPU_US_MAX = 928
"""The CPU budget of an unbatched commit, summed over all nodes."""
REFUSED_P99_MS_MAX = 500
"""The latency budget of a rejection: no more than the half second of work that a node admits."""
OVERLOAD_MIB_PER_CALLER_MAX = 0.03
"""The memory budget of a node for each additional caller of the cluster. One connection takes about 20 KiB."""
JOINING_ACQUIRE_MS_MAX, JOINING_SHARE_MIN = 250, 0.7
COMMITS_PER_CYCLE = 2
LEADER_FAULTS = {"killed": "killed", "frozen": "frozen", "handed": "stepped down"}


@dataclass(frozen=True, slots=True)
class Figure:
    """A summary figure and its target. `reached` is None without a target or a measurement."""

    what: str
    measured: str
    to_reach: str
    reached: bool | None


def figures(result: dict[str, Any]) -> list[Figure]:
    """Return the summary figures of a run, with a placeholder for each missing measurement."""
    measured = result["measurements"]
    found: list[Figure] = []
    for name, judge in JUDGES.items():
        if name in measured:
            found += judge(measured[name], result)
        else:
            found.append(Figure(name, NOT_MEASURED, "", None))
    return found


def _at_least(what: str, value: float, bound: float, unit: str = " x") -> Figure:
    return Figure(what, f"{value:.2f}{unit}", f"at least {bound:g}{unit}", value >= bound)


def _below(what: str, value: float, bound: float, unit: str) -> Figure:
    return Figure(what, f"{value:,.2f}{unit}", f"under {bound:,.4g}{unit}", value < bound)


def cpu_us(row: dict[str, Any], part: str) -> float:
    """Return the CPU microseconds of one cycle in the client (`cpu_client`) or in all servers (`cpu_server`)."""
    cost: float = row[part] / row["per_second"] * 1e6
    return cost


def _rates(measured: dict[str, Any], figure: str = "per_second") -> dict[tuple[str, int], float]:
    return {(row["contender"], row["workers"]): row[figure] for row in measured["rows"]}


def _cycles(measured: dict[str, Any], result: dict[str, Any]) -> Iterator[Figure]:
    rates = _rates(measured)
    for workers, bound in ((1, 1.3), (64, 5), (256, 7)):
        if ("etcd", workers) in rates:
            ratio = rates["holdfast", workers] / rates["etcd", workers]
            yield _at_least(
                f"lock cycles relative to etcd, {workers} worker{'s' * (workers > 1)}", ratio, bound
            )
    best = max(rates.get((f"zookeeper-{each}", 64), 0.0) for each in ("kazoo", "wire"))
    if best:
        ratio = rates["holdfast", 64] / best
        yield _at_least("lock cycles relative to ZooKeeper's best client, 64 workers", ratio, 2)
    for workers, bound in ((64, 1.2), (256, 2)):
        if ("redis", workers) in rates:
            ratio = rates["holdfast", workers] / rates["redis", workers]
            yield _at_least(
                f"lock cycles relative to one fsyncing Redis, {workers} workers", ratio, bound
            )
    ours = {row["workers"]: row for row in measured["rows"] if row["contender"] == "holdfast"}
    if 64 in ours:
        cost_us = cpu_us(ours[64], "cpu_client") + cpu_us(ours[64], "cpu_server")
        what = "CPU of a lock cycle, 64 workers, client and all nodes"
        yield _below(what, cost_us, CYCLE_CPU_US_MAX, " µs")
    if 1 in ours:
        cost_us = cpu_us(ours[1], "cpu_server") / COMMITS_PER_CYCLE
        what = "CPU of an unbatched commit, all nodes"
        yield _below(what, cost_us, COMMIT_CPU_US_MAX, " µs")
    if ("holdfast", 1) in rates:
        facts = result["machine"]
        limit = 3 * (facts["fdatasync_us"] + 2 * facts["round_trip_us"]) / 1000
        p50 = _rates(measured, "acquire_p50_ms")["holdfast", 1]
        yield _below("acquire p50, 1 worker", p50, max(1.0, limit), " ms")


def _gateway(measured: dict[str, Any], _: dict[str, Any]) -> Iterator[Figure]:
    rates = {row["contender"]: row["per_second"] for row in measured["rows"]}
    if len(rates) == 2:
        ratio = rates["holdfast"] / rates["etcd"]
        yield _at_least("HTTP throughput relative to etcd's gateway, 64 connections", ratio, 1.5)


def _handover(measured: dict[str, Any], _: dict[str, Any]) -> Iterator[Figure]:
    rows = {row["contender"]: row for row in measured["rows"]}
    ours = rows["holdfast"]
    if "etcd" in rows:
        ratio = ours["per_second"] / rows["etcd"]["per_second"]
        yield _at_least("hand-overs relative to etcd, 16 waiters", ratio, 6)
    best = max((row["per_second"] for name, row in rows.items() if "zoo" in name), default=0)
    if best:
        yield _at_least(
            "hand-overs relative to ZooKeeper's best client", ours["per_second"] / best, 1.2
        )
    yield _at_least("hand-overs relative to the serial commit rate", ours["of_limit"], 0.9, "")
    yield _below("hand-over p99", ours["between_grants_p99_ms"], 5, " ms")
    uneven = ours["worker_max"] / max(1, ours["worker_min"]) - 1
    yield _below("hand-over, spread of grants between workers", uneven * 100, 5, " %")


def _idle(measured: dict[str, Any], _: dict[str, Any]) -> Iterator[Figure]:
    for row in measured["rows"]:
        if row["contender"] == "holdfast":
            what = f"{row['sessions']:,} idle sessions of 10 s, CPU of all nodes"
            yield _below(what, row["cpu_server"] * 100, 30, " % of a core")


def _held(measured: dict[str, Any], _: dict[str, Any]) -> Iterator[Figure]:
    locks = measured["memory"]["locks"]
    bound = HELD_MIB_MAX * locks / HELD_LOCKS
    grown = {row["contender"]: row["mib_for_the_locks_max"] for row in measured["memory"]["rows"]}
    yield _below(f"{locks:,} held locks, memory of a node", grown["holdfast"], bound, " MiB")
    if "etcd" in grown:
        yield Figure(
            f"{locks:,} held locks, memory of an etcd node", f"{grown['etcd']:,.2f} MiB", "", None
        )
    first, *_, last = measured["throughput"]
    share = last["per_second"] / first["per_second"]
    what = f"throughput with {last['locks']:,} held locks relative to {first['locks']:,}"
    yield _at_least(what, share, 0.9, "")


def _engine(measured: dict[str, Any], _: dict[str, Any]) -> Iterator[Figure]:
    rates = {(row["who"], row["in_flight"]): row["rate"] for row in measured["rows"]}
    for in_flight in sorted({each for _, each in rates}):
        if ("prototype", in_flight) in rates:
            ratio = rates["engine", in_flight] / rates["prototype", in_flight]
            yield _at_least(f"the log alone to its prototype, {in_flight} in flight", ratio, 0.9)
        ratio = rates["node", in_flight] / rates["engine", in_flight]
        what = f"log throughput with the lock table relative to without, {in_flight} in flight"
        yield Figure(what, f"{ratio:.2f}", "", None)


def _pause(measured: dict[str, Any], _: dict[str, Any]) -> Iterator[Figure]:
    what = f"longest pause while a snapshot is taken, {measured['locks']:,} locks"
    yield _below(what, measured["pause_ms"], PAUSE_MS_MAX, " ms")


def _overload(measured: dict[str, Any], _: dict[str, Any]) -> Iterator[Figure]:
    yield _at_least(
        "goodput under overload relative to the peak", measured["goodput_of_peak"], 0.9, ""
    )
    lost = measured["steady_lost"]
    yield Figure("renewing sessions lost under overload", lost or "none", "none", lost is None)
    rows = {row["load"]: row for row in measured["rows"]}
    peak, over = rows["peak"], rows["overload"]
    if over["refused_p99_ms"] is not None:
        what = "latency of a rejection under overload, p99"
        yield _below(what, over["refused_p99_ms"], REFUSED_P99_MS_MAX, " ms")
    more = over["mib_max"] - peak["mib_max"]
    bound = OVERLOAD_MIB_PER_CALLER_MAX * (over["callers"] - peak["callers"])
    yield _below("extra memory of a node under overload", more, bound, " MiB")


def _failover(measured: dict[str, Any], _: dict[str, Any]) -> Iterator[Figure]:
    for row in measured["rows"]:
        if row["contender"] == "holdfast":
            p50, p99 = TARGETS_MS[row["kind"]]
            # Of fewer than a hundred rounds the longest is the p99.
            summary = f"p50 {row['p50_ms']:,.0f} ms, longest {row['max_ms']:,.0f} ms"
            bounds = f"p50 under {p50:,} ms" + (f", p99 under {p99:,} ms" if p99 else "")
            reached = row["p50_ms"] < p50 and (p99 is None or row["p99_ms"] < p99)
            yield Figure(
                f"time without grants, leader {LEADER_FAULTS[row['kind']]}",
                summary,
                bounds,
                reached,
            )


def _redis_port(measured: dict[str, Any], _: dict[str, Any]) -> Iterator[Figure]:
    rates = _rates(measured)
    for workers, bound in ((1, 0.6), (64, 1.0)):
        if ("redis", workers) in rates:
            ratio = rates["holdfast", workers] / rates["redis", workers]
            what = f"redis-py's lock through the Redis port relative to one fsyncing Redis, {workers} client{'s' * (workers > 1)}"
            yield _at_least(what, ratio, bound)


def _joining(measured: dict[str, Any], _: dict[str, Any]) -> Iterator[Figure]:
    while_ = f"while a node joins a cluster with {measured['locks']:,} held locks"
    longest_ms = measured["acquire_max_ms"]
    yield _below(f"longest acquire {while_}", longest_ms, JOINING_ACQUIRE_MS_MAX, " ms")
    yield _at_least(
        f"lock cycles {while_}, relative to before", measured["share"], JOINING_SHARE_MIN, ""
    )


JUDGES = {
    "cycles": _cycles,
    "gateway": _gateway,
    "handover": _handover,
    "idle_sessions": _idle,
    "held_locks": _held,
    "engine": _engine,
    "snapshot_pause": _pause,
    "snapshot_pause_million": _pause,
    "overload": _overload,
    "failover": _failover,
    "redis_port": _redis_port,
    "joining": _joining,
}
