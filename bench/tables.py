"""Tables of benchmark results, shared by the terminal report and the performance page."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from peers import CONTENDERS
from promises import LEADER_FAULTS, cpu_us


@dataclass(frozen=True, slots=True)
class Table:
    """A table of text cells. `columns` and `rows` are (key, label) pairs; unmeasured cells are empty."""

    title: str
    columns: list[tuple[Any, str]]
    rows: list[tuple[str, str]]
    cells: dict[tuple[str, Any], str]

    def grid(self) -> list[list[str]]:
        """Return the header row and all rows that have a measurement."""
        lines = [["", *(label for _, label in self.columns)]]
        for name, label in self.rows:
            cells = [self.cells.get((name, column), "") for column, _ in self.columns]
            if any(cells):
                lines.append([label, *cells])
        return lines


TITLES = [(each.name, each.title) for each in CONTENDERS]
ENGINES = [
    ("prototype", "the throw-away prototype"),
    ("engine", "the engine with an empty state machine"),
    ("node", "the engine with the lock table"),
]


def tables(result: dict[str, Any]) -> Iterator[Table]:
    measured = result["measurements"]
    if "cycles" in measured:
        rows = {(row["contender"], row["workers"]): row for row in measured["cycles"]["rows"]}
        yield _by_count(
            "Lock cycles a second (acquire p50 in ms), by number of workers",
            TITLES,
            {
                at: f"{row['per_second']:,.0f} ({row['acquire_p50_ms']:.2f})"
                for at, row in rows.items()
            },
        )
        yield _by_count(
            "Microseconds of CPU that one cycle costs (client + all servers), by number of workers",
            TITLES,
            {
                at: f"{_cost(row, 'cpu_client')} + {_cost(row, 'cpu_server')}"
                for at, row in rows.items()
            },
        )
    if "redis_port" in measured:
        yield _redis_port_table(measured["redis_port"]["rows"])
    if "calls" in measured:
        yield _calls_table(measured["calls"]["rows"])
    if "engine" in measured:
        rows = {(row["who"], row["in_flight"]): row for row in measured["engine"]["rows"]}
        yield _by_count(
            "Operations a second of the log alone (p50 in ms), in the leader's process, by operations in flight",
            ENGINES,
            {at: f"{row['rate']:,.0f} ({row['p50_ms']:.2f})" for at, row in rows.items()},
        )
        yield _by_count(
            "Milliseconds per sync of the leader's journal in those runs",
            ENGINES,
            {at: f"{row['sync_ms']:.2f}" for at, row in rows.items()},
        )
    if "overload" in measured:
        yield _overload_table(measured["overload"])
    if "failover" in measured:
        rows = {(row["contender"], row["kind"]): row for row in measured["failover"]["rows"]}
        yield Table(
            "Milliseconds without grants, p50 (longest), by what happened to the leader",
            list(LEADER_FAULTS.items()),
            [(each.name, each.service) for each in CONTENDERS],
            {at: f"{row['p50_ms']:,.0f} ({row['max_ms']:,.0f})" for at, row in rows.items()},
        )


def _by_count(title: str, rows: list[tuple[str, str]], cells: dict[tuple[str, Any], str]) -> Table:
    return Table(title, [(n, str(n)) for n in sorted({n for _, n in cells})], rows, cells)


def _cost(row: dict[str, Any], part: str) -> str:
    return f"{cpu_us(row, part):,.0f}"


def _calls_table(rows: list[dict[str, Any]]) -> Table:
    texts = {"leader": "the leader", "follower": "a follower", "client": "the client"}
    return _by_count(
        "Function calls per lock cycle (Python + C), by number of workers",
        list(texts.items()),
        {
            (row["process"], row["workers"]): f"{row['python']:,.0f} + {row['c']:,.0f}"
            for row in rows
        },
    )


def _redis_port_table(rows: list[dict[str, Any]]) -> Table:
    return _by_count(
        "Lock cycles a second of redis-py's `Lock` (acquire p50 in ms), by number of clients",
        [("holdfast", "three nodes of Holdfast, Redis port"), ("redis", "one fsyncing Redis")],
        {
            (
                row["contender"],
                row["workers"],
            ): f"{row['per_second']:,.0f} ({row['acquire_p50_ms']:.2f})"
            for row in rows
        },
    )


def grid_of_headline(result: dict[str, Any]) -> list[list[str]]:
    """Return the README's table, which compares a few figures with etcd and Redis."""
    measured = result["measurements"]
    rows = {(row["contender"], row["workers"]): row for row in measured["cycles"]["rows"]}
    failovers = measured.get("failover", {}).get("rows", [])
    killed = {row["contender"]: row["p50_ms"] for row in failovers if row["kind"] == "killed"}
    peers = {"holdfast": "Holdfast", "etcd": "etcd", "redis": "one fsyncing Redis"}
    grid = [["", *peers.values()]]
    for workers in sorted({workers for _, workers in rows} & {64, 256}):
        # One redis-py process saturates long before Redis does, so its rate says little about the server.
        cells = [None if name == "redis" else rows.get((name, workers)) for name in peers]
        texts = ["" if each is None else f"{each['per_second']:,.0f}" for each in cells]
        grid.append([f"lock cycles a second, {workers} workers", *texts])
    alone = [rows.get((name, 1)) for name in peers]
    texts = ["" if each is None else f"{each['acquire_p50_ms']:.2f} ms" for each in alone]
    grid.append(["acquire, p50, one worker", *texts])
    texts = [f"{killed[name]:,.0f} ms" if name in killed else "" for name in peers]
    grid.append(["time without grants after the leader is killed, p50", *texts])
    return [line for line in grid if any(line[1:])]


OVERLOAD_COLUMNS = {
    "callers": ("callers", "{:,}"),
    "per_second": ("cycles/s", "{:,.0f}"),
    "acquire_p99_ms": ("acquire p99, ms", "{:,.0f}"),
    "refused_per_second": ("refused/s", "{:,.0f}"),
    "refused_p99_ms": ("refused p99, ms", "{:,.0f}"),
    "mib_max": ("MiB of a node", "{:,.0f}"),
}


def _overload_table(measured: dict[str, Any]) -> Table:
    cells = {
        (row["load"], key): form.format(row[key])
        for row in measured["rows"]
        for key, (_, form) in OVERLOAD_COLUMNS.items()
        if row[key] is not None
    }
    columns = [(key, head) for key, (head, _) in OVERLOAD_COLUMNS.items()]
    return Table(
        "Overload", columns, [(row["load"], row["load"]) for row in measured["rows"]], cells
    )
