"""Render benchmark results as Markdown tables, for the terminal, the performance page, RESULTS.md and the README.

    python bench/report.py     rewrite the figures of these files from bench/results/published.json

A result maps the name of each part to its measurements. Each part has one pair of markers, on the page or in RESULTS.md.
CPU times appear only in the terminal.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import published
from measuring import DISTURBED_CORES, FOLDER
from published import Part, Runs
from rounds import STOLEN_CORES_MAX, compute_ratio

PAGE = FOLDER.parent / "docs" / "internals" / "performance.md"
RESULTS = FOLDER / "RESULTS.md"
README = FOLDER.parent / "README.md"
BEGIN, END = "<!-- {}: written by bench/report.py -->", "<!-- end of {} -->"
PAGE_COLUMNS: Final = 140
CPU_TIMES: Final = re.compile(r" \([\d,]+ \+ [\d,]+\)")
"""What `format_rate_and_cpu` adds to a rate."""
SYSTEMS: Final = {"holdfast": "Holdfast", "etcd": "etcd", "redis": "one fsyncing Redis"}
SUSTAINED_SYSTEMS: Final = ("Holdfast", "etcd")
SETTINGS: Final = {"restricted": "prefix rights and a quota", "tls": "the same with TLS"}
PAYMENTS: Final = {
    "cluster-payment": "`payment` on three nodes",
    "cluster-once": "`once` on three nodes",
    "cluster-keep": "the same with `keep=True` and `verify=True`",
    "postgres-payment": "`payment` on PostgreSQL",
    "postgres-once": "`once` on PostgreSQL",
    "postgres-keep": "the same with `keep=True` and `verify=True`",
}
MYSQL_SERVERS: Final = {"mysql-once": "MySQL", "mariadb-once": "MariaDB"}
TYPESCRIPT_CLIENTS: Final = {
    "typescript": "the TypeScript client",
    "python": "Python's asynchronous client",
    "etcd3": "etcd3, two transactions under one lease",
    "etcd3-lock": "etcd3's `lock()`",
}
SHORT_LIVED_PROCESSES: Final = {
    "redis-script": "a script on Redis",
    "redis-command": "`holdfast lock` on Redis",
    "cluster-script": "a script on three nodes",
    "cluster-command": "`holdfast lock` on three nodes",
    "peer": "a script with redis-py's `Lock`",
}
FAST_PATH_ROWS: Final = {
    "client": ("first try on the WebSocket, in an asynchronous client", "256 tasks"),
    "direct-stream": ("direct call to a cluster", "32 processes"),
    "short-frames": ("short frames", "32 processes"),
    "sql-pipeline": ("pipeline on PostgreSQL", "`once`, 16 processes"),
    "mysql-pipeline": ("pipeline on MySQL", "`once`, 16 processes"),
    "sql-direct": ("direct call to a SQL store", "`once` on PostgreSQL, 16 processes"),
    "postgres-uncontended": ("uncontended transaction on PostgreSQL", "8 processes"),
    "postgres-caller": ("the same, sent by the calling thread", "8 processes"),
    "sqlite-uncontended": ("uncontended transaction on SQLite", "1 process"),
    "mysql-uncontended": ("uncontended transaction on MySQL", "8 processes"),
    "postgres-batches": ("batches on PostgreSQL", "64 tasks"),
    "sqlite-batches": ("batches on SQLite", "16 threads"),
    "store-first-try": ("first try on a store, in an asynchronous client", "PostgreSQL, 64 tasks"),
    "postgres-attempts": ("uncontended attempt on PostgreSQL", "`payment`, 16 processes"),
    "sqlite-wakeups": ("wake-up on SQLite", "8 processes on one key"),
    "redis-direct": ("direct call to Redis", "8 processes"),
    "redis-batches": ("batches on Redis", "64 tasks"),
    "duplicates": ("duplicate without a log entry", "`payment`, 1 process"),
    "http": ("plain HTTP handler", "wrk, 64 connections"),
}
"""The label and the load of each fast path. The page defines the terms."""


class DatacenterLoad(NamedTuple):
    """A row of the part `datacenter`: the median latency at `rate` arrivals a second, or without a rate, the cycles a second."""

    processes: int
    rate: int | None

    def divide_by_etcd(self, row: Part) -> float:
        """Return the quotient of Holdfast's figure and etcd's."""
        figure = "p50_ms" if self.rate else "per_second"
        return row["holdfast"][figure] / row["etcd"][figure]


DATACENTER_LOADS: Final = {
    "acquire, p50, at 50 a second": DatacenterLoad(8, 50),
    "acquire, p50, at 200 a second": DatacenterLoad(16, 200),
    "acquire, p50, at 400 a second": DatacenterLoad(32, 400),
    "lock cycles a second, 1 process": DatacenterLoad(1, None),
    "lock cycles a second, 4 processes": DatacenterLoad(4, None),
    "lock cycles a second, 32 processes": DatacenterLoad(32, None),
}
SECONDARY_PARTS: Final = (
    "payments",
    "duplicates",
    "production",
    "once",
    "latency",
    "reconnect",
    "semaphores",
    "fast-paths",
)
"""The parts whose tables are in RESULTS.md. All others are on the performance page, whichever system wins them."""
README_PARTS: Final = ("datacenter", "shapes", "sustained", "hand-over", "failover")
"""The parts whose figures share the table of the README. They are published only together, so that they come from the same runs."""
README_LATENCY: Final = "acquire, p50, at 200 a second"
README_SHAPES: Final = ("256 tasks", "1 process")
README_STORES: Final = ("PostgreSQL", "MySQL", "SQLite")
README_FAULTS: Final = {
    "killed": "pause when the leader's process is killed",
    "silent": "pause when the leader falls silent, as when its machine dies",
    "dying": "pause while the leader's disk dies",
}
HAND_OVER: Final = "three nodes beside etcd's lock, 8 processes on one key"

RECONNECT_EVENTS: Final = {
    "kill": "leader killed",
    "step-down": "leader steps down",
    "restart": "all nodes restart in turn",
    "silence": "leader silent",
}
QUIET_ACQUIRES: Final = {"first": "the very first acquire", "rare": "a later, rare acquire"}


def format_table(head: Sequence[str], rows: Iterable[Sequence[str]], labels: int = 1) -> str:
    """Format a table whose first `labels` columns are text, and whose others are figures."""
    rule = ["---"] * labels + ["---:"] * (len(head) - labels)
    return "\n".join(f"| {' | '.join(row)} |" for row in (head, rule, *rows))


def format_rate(summary: Part) -> str:
    return f"{summary['per_second']:,.0f}"


def format_rate_and_cpu(summary: Part) -> str:
    return f"{format_rate(summary)} ({summary['client_us']:,.0f} + {summary['server_us']:,.0f})"


def format_ratio(ours: Part, theirs: Part) -> str:
    low, median, high = compute_ratio(ours, theirs)
    return f"{median:.2f} ({low:.2f} to {high:.2f})"


def render_datacenter(part: Part) -> str:
    rows = []
    for title, row in part["comparisons"].items():
        load = DATACENTER_LOADS[title]
        format_cell = "{p50_ms:.1f}".format_map if load.rate else format_rate
        cells = (format_cell(row[name]) for name in SYSTEMS)
        unit = ", ms" if load.rate else ""
        rows.append([title + unit, *cells, f"{load.divide_by_etcd(row):.2f}"])
        if load.rate:
            rows.append(["p99", *(f"{row[name]['p99_ms']:.1f}" for name in SYSTEMS), ""])
    head = ["1 ms between nodes, 2 ms more for each sync", *SYSTEMS.values(), "Holdfast to etcd"]
    return format_table(head, rows)


def list_shape_rows(part: Part) -> Iterator[tuple[str, Part, Part, Part]]:
    """Yield the label and the summaries of Holdfast, etcd and Redis: first with Holdfast's client, then on its Redis port."""
    for client, suffix in (("holdfast", ""), ("redis-port", ", redis-py on the Redis port")):
        for shape, row in part["comparisons"].items():
            if client in row:
                yield shape + suffix, row[client], row["etcd"], row["redis"]


def render_shapes(part: Part) -> str:
    rows = [
        [
            label,
            *map(format_rate_and_cpu, (ours, *peers)),
            *(format_ratio(ours, peer) for peer in peers),
        ]
        for label, ours, *peers in list_shape_rows(part)
    ]
    table = format_table(["workers", *SYSTEMS.values(), "to etcd", "to Redis"], rows)
    row = next(iter(part["comparisons"].values()))
    memory = ", ".join(
        f"{row[name]['client_mib']:.0f} MiB for {title}" for name, title in SYSTEMS.items()
    )
    return f"{table}\n\nA client process uses {memory}."


def render_production(part: Part) -> str:
    rows = [
        [title, shape, format_ratio(row[name], row["default"])]
        for name, title in SETTINGS.items()
        for shape, row in part["comparisons"].items()
    ]
    return format_table(["settings", "workers", "to the default settings"], rows, labels=2)


def format_cpu_ratio(ours: Part, theirs: Part) -> str:
    """Format their CPU time for a cycle, in clients and servers, divided by ours. As with rates, more is better for us."""
    our_us = ours["client_us"] + ours["server_us"]
    their_us = theirs["client_us"] + theirs["server_us"]
    return f"{their_us / our_us:.2f}"


def render_pairs(part: Part, head: Sequence[str], base: str, other: str) -> str:
    rows = [
        [
            title,
            format_rate_and_cpu(row[base]),
            format_rate_and_cpu(row[other]),
            format_ratio(row[other], row[base]),
            format_cpu_ratio(row[other], row[base]),
        ]
        for title, row in part["comparisons"].items()
    ]
    return format_table([*head, "ratio", "CPU ratio"], rows)


def render_once(part: Part) -> str:
    rows = [
        [f"{shape}, {part['records']:,} records on disk", format_ratio(row["once"], row["cycle"])]
        for shape, row in part["comparisons"].items()
    ]
    return format_table(["workers", "`once` to a lock cycle"], rows)


def render_payments(part: Part) -> str:
    ((shape, row),) = part["comparisons"].items()
    rows = [
        [title, format_rate_and_cpu(row[name]), format_ratio(row[name], row["dbos"])]
        for name, title in PAYMENTS.items()
    ]
    peer = "a DBOS {DBOS} workflow with one step, on the same PostgreSQL {PostgreSQL}"
    rows.append([peer.format_map(part["versions"]), format_rate_and_cpu(row["dbos"]), ""])
    head = [shape, "first calls a second", "to DBOS"]
    mysql_rows = [
        [
            f"`once` on {title} {part['versions'][title]}",
            format_rate_and_cpu(row[name]),
            *(format_ratio(row[name], row[base]) for base in ("dbos", "postgres-once")),
        ]
        for name, title in MYSQL_SERVERS.items()
        if name in row
    ]
    tables = [format_table(head, rows)]
    if mysql_rows:
        tables.append(format_table([*head, "to `once` on PostgreSQL"], mysql_rows))
    return "\n\n".join(tables)


def render_stores(part: Part) -> str:
    return render_pairs(part, ["store and workers", "peer", "Holdfast"], "peer", "holdfast")


def render_hand_over(part: Part) -> str:
    return render_pairs(part, ["service and workers", "etcd", "Holdfast"], "peer", "holdfast")


def render_duplicates(part: Part) -> str:
    head = ["store", "first calls a second", "duplicates a second"]
    return render_pairs(part, head, "first", "duplicate")


def render_start(part: Part) -> str:
    (row,) = part["comparisons"].values()
    rows = [
        [
            title,
            f"{1000 / row[name]['per_second']:,.0f}",
            "" if name == "peer" else format_ratio(row[name], row["peer"]),
        ]
        for name, title in SHORT_LIVED_PROCESSES.items()
    ]
    return format_table(["process", "ms from start to exit", "speed to redis-py"], rows)


def render_poolers(part: Part) -> str:
    return render_pairs(part, ["pooler and workers", "peer", "Holdfast"], "peer", "holdfast")


def render_semaphores(part: Part) -> str:
    return render_pairs(
        part, ["workers and limit", "py-redis-semaphore", "Holdfast"], "peer", "holdfast"
    )


def render_typescript(part: Part) -> str:
    rows = [
        [
            shape,
            title,
            format_rate_and_cpu(row[name]),
            "" if name == "etcd3" else format_ratio(row[name], row["etcd3"]),
        ]
        for shape, row in part["comparisons"].items()
        for name, title in TYPESCRIPT_CLIENTS.items()
    ]
    head = ["workers", "client", "cycles a second", "to etcd3 under one lease"]
    return format_table(head, rows, labels=2)


def render_baseline(part: Part) -> str:
    if "rate" in part:
        rows = [
            [title, name, f"{each['p50_ms']:.2f}", f"{each['p99_ms']:.2f}", f"{each['samples']:,}"]
            for title, row in part["comparisons"].items()
            for name, each in row.items()
        ]
        return format_table(["load", "tree", "p50, ms", "p99, ms", "samples"], rows, labels=2)
    return render_pairs(part, ["workers", "baseline", "this tree"], "baseline", "this tree")


def render_fast_paths(part: Part) -> str:
    rows = [
        [*labels, format_ratio(row["on"], row["off"])]
        for name, labels in FAST_PATH_ROWS.items()
        if (row := part["comparisons"].get(name))
    ]
    return format_table(["fast path", "load", "on to off"], rows, labels=2)


def render_latency(part: Part) -> str:
    row = part["comparisons"]["local"]
    cells = (
        " / ".join(f"{row[name][p]:.1f}" for p in ("p50_ms", "p99_ms", "p999_ms"))
        for name in SYSTEMS
    )
    head = ["p50 / p99 / p99.9 in ms", *SYSTEMS.values()]
    return format_table(head, [[f"acquire at {part['rate']} a second", *cells]])


def render_sustained(part: Part) -> str:
    rows = [
        [label, *(f"{part[name][load][key]:,.0f}" for name in SUSTAINED_SYSTEMS)]
        for label, load, key in (
            ("cycles a second", "saturation", "per_second"),
            ("a node's peak MiB, with its subprocess", "saturation", "with_subprocess_mib"),
            ("p99 at the fixed rate, ms", "fixed", "p99_ms"),
        )
    ]
    return format_table(["", *SUSTAINED_SYSTEMS], rows)


def render_failover(part: Part) -> str:
    faults = [row["kind"] for row in part["rows"]]
    rows = [
        [
            row["label"],
            SYSTEMS.get(row["contender"], row["contender"]),
            f"{row['p50_ms']:,.0f} ({row['max_ms']:,.0f})",
            str(row["rounds"]),
            f"{row['grants_per_second']:,.0f}",
            f"{row['locks_lost']} of {row['locks_held']}",
        ]
        for row in sorted(part["rows"], key=lambda row: faults.index(row["kind"]))
    ]
    head = [
        "fault",
        "service",
        "ms without grants: median (longest)",
        "rounds",
        "grants a second during the fault",
        "locks lost",
    ]
    return format_table(head, rows, labels=2)


def format_fleet(fleet: Part) -> list[str]:
    """Format the result of one search: the smallest failure, the largest fleet, its ratio and its handshakes."""
    failure = min(fleet["failures"], key=lambda each: each["clients"], default=None)
    bound = "" if failure else "at least "
    return [
        f"{failure['clients']:,}: {failure['why']}" if failure else "none",
        f"{bound}{fleet['clients']:,.0f}" if fleet["clients"] else "none",
        f"{bound}{fleet['to_baseline']:.1f}" if fleet.get("to_baseline") else "",
        f"{fleet['handshakes_per_client']:.1f}" if "handshakes_per_client" in fleet else "",
    ]


def render_reconnect(part: Part) -> str:
    baseline = part["versions"]["the baseline"]
    titles = {"this-tree": "Holdfast", "baseline": f"Holdfast {baseline}", "etcd": "etcd"}
    fleet_rows = [
        [RECONNECT_EVENTS[event], title, *format_fleet(row[name])]
        for event, row in part["fleets"].items()
        for name, title in titles.items()
        if name in row
    ]
    fleet_head = [
        "event",
        "service",
        "smallest fleet that failed",
        "largest fleet that passed",
        f"to {baseline}",
        "its handshakes for each client",
    ]
    cost = part["handshake"]
    notes = [
        "A new TLS connection costs a node {node_cpu_ms:.1f} ms of CPU time here,".format_map(cost),
        "with {openssl} and a key exchange on {group}.".format_map(cost),
        *(f"etcd was not measured, for lack of {why}." for why in part["missing"].values()),
    ]
    quiet_rows = []
    for kind, label in QUIET_ACQUIRES.items():
        ours, theirs = (part["quiet"][kind][name] for name in ("this-tree", "baseline"))
        cells = map("{p50_ms:.1f} / {p90_ms:.1f}".format_map, (ours, theirs))
        quiet_rows.append([label, *cells, f"{ours['p50_ms'] - theirs['p50_ms']:+.1f}"])
    quiet_head = [
        "a quiet client, p50 / p90 in ms",
        "Holdfast",
        titles["baseline"],
        "difference at p50",
    ]
    blocks = [
        format_table(fleet_head, fleet_rows, labels=3),
        wrap(" ".join(notes)),
        format_table(quiet_head, quiet_rows),
    ]
    return "\n\n".join(blocks)


RENDERERS: Final[dict[str, Callable[[Part], str]]] = {
    "datacenter": render_datacenter,
    "shapes": render_shapes,
    "sustained": render_sustained,
    "stores": render_stores,
    "concurrent": render_stores,
    "hand-over": render_hand_over,
    "start": render_start,
    "poolers": render_poolers,
    "semaphores": render_semaphores,
    "production": render_production,
    "once": render_once,
    "payments": render_payments,
    "duplicates": render_duplicates,
    "latency": render_latency,
    "typescript": render_typescript,
    "failover": render_failover,
    "reconnect": render_reconnect,
    "fast-paths": render_fast_paths,
    "baseline": render_baseline,
}


def list_caveats(results: dict[str, Part]) -> Iterator[str]:
    """Yield sentences that name the parts whose accuracy is limited."""
    if quick := [f"`{name}`" for name, part in results.items() if part.get("quick")]:
        yield f"Only a quick, approximate run measured {', '.join(quick)}."
    for name, part in results.items():
        rows = [each for row in part.get("comparisons", {}).values() for each in row.values()]
        if (cores := max((each["stolen_cores"] for each in rows), default=0)) > STOLEN_CORES_MAX:
            yield f"The hypervisor took up to {cores:.2f} cores during `{name}`."
        for why in part.get("missing", {}).values():
            yield f"`{name}` ran without {why}."


def list_disturbances(results: dict[str, Part]) -> Iterator[str]:
    """Yield a warning for each part during which the machine was not idle."""
    for name, part in results.items():
        rows = [each for row in part.get("comparisons", {}).values() for each in row.values()]
        cores = max((each["other_cores"] for each in rows), default=0)
        # With a data centre's delays, the relays and strace count as other programs.
        is_delayed = name == "datacenter" or (name == "baseline" and "rate" in part)
        if cores > DISTURBED_CORES and not is_delayed:
            yield f"Other programs used up to {cores:.2f} cores during `{name}`."


def name_part(name: str, part: Part) -> str:
    """Name a part in the list of runs, with its rows if the run measured only some of them."""
    if part.get("is_partial"):
        return f"`{name}` (only {', '.join(part['comparisons'])})"
    return f"`{name}`"


def describe_run(runs: Runs, is_complete: bool) -> str:
    """Describe the machine and the versions of the parts that were measured together, as an item of a list."""
    parts = published.combine_runs(runs)
    first = next(iter(parts.values()))
    facts = first["machine"]
    versions = {"Python": f"{facts['python']} ({facts['python_build']})"}
    for part in parts.values():
        versions |= part.get("versions", {})
    names = "all parts" if is_complete else ", ".join(name_part(*each) for each in parts.items())
    sentences = [
        f"* {first['at'][:10]}, {names}: {facts['cores']} cores of {facts['cpu']},",
        f"{facts['memory_gib']:.0f} GiB, Linux {facts['kernel']}, {facts['file_system']}.",
        f"An `fdatasync` of 4 KiB took {facts['fdatasync_us']:.0f} µs,",
        f"and a loopback round trip {facts['round_trip_us']:.0f} µs.",
        ", ".join(f"{name} {version}" for name, version in versions.items()) + ".",
        *list_caveats(parts),
    ]
    return wrap(" ".join(sentences), indent="  ")


def render_runs(runs: Runs) -> str:
    """List every run that contributes to a table, because the machine's speed differs between them."""
    runs_by_start: dict[str, Runs] = {}
    for name, parts in runs.items():
        for part in parts:
            runs_by_start.setdefault(part["at"], {}).setdefault(name, []).append(part)
    return "\n".join(
        describe_run(together, is_complete=len(together) == len(runs))
        for _, together in sorted(runs_by_start.items())
    )


def render_terminal(results: dict[str, Part]) -> str:
    """Return the tables of all parts, and the caveats."""
    blocks = [
        "Cycles a second (CPU per cycle in µs: clients + servers); ratios are medians (quartiles)."
    ]
    blocks += [RENDERERS[name](part) for name, part in results.items()]
    return "\n\n".join([*blocks, *list_caveats(results), *list_disturbances(results)])


def list_readme_rows(results: dict[str, Part]) -> Iterator[list[str]]:
    """Yield the README's rows for a cluster, etcd and Redis, whichever system wins them."""
    latency = results["datacenter"]["comparisons"][README_LATENCY]
    cells = (f"{latency[name]['p50_ms']:.1f} ms" for name in SYSTEMS)
    yield ["median acquire at 200 a second, with simulated data centre delays", *cells]
    yield ["the p99 of that acquire", *(f"{latency[name]['p99_ms']:.1f} ms" for name in SYSTEMS)]

    for label, *summaries in list_shape_rows(results["shapes"]):
        if label in README_SHAPES:
            yield [f"lock cycles a second, {label}", *map(format_rate, summaries)]

    cells = (format_rate(results["sustained"][name]["saturation"]) for name in SUSTAINED_SYSTEMS)
    yield ["the same, as the mean of a minute with snapshots", *cells, ""]

    hand_over = results["hand-over"]["comparisons"][HAND_OVER]
    cells = (format_rate(hand_over[name]) for name in ("holdfast", "peer"))
    yield ["hand-overs of one key a second, 8 processes", *cells, ""]

    for kind, label in README_FAULTS.items():
        pauses = {
            row["contender"]: f"{row['p50_ms']:,.0f} ms"
            for row in results["failover"]["rows"]
            if row["kind"] == kind
        }
        yield [label, *(pauses.get(name, "") for name in SYSTEMS)]


def render_readme(results: dict[str, Part]) -> str:
    """Return the README's figures: a cluster beside etcd and Redis, and then the SQL stores."""
    table = format_table(["", *SYSTEMS.values()], list_readme_rows(results))
    rates = []
    for name in README_STORES:
        row = results["stores"]["comparisons"][f"{name}, 8 processes"]
        rates.append(f"{format_rate(row['holdfast'])} against {format_rate(row['peer'])} on {name}")
    lead = "On SQL, Holdfast is slower than a plain lock table. Cycles a second, with 8 processes"
    return "\n\n".join([table, wrap(f"{lead}: {', '.join(rates)}.")])


def wrap(text: str, indent: str = "") -> str:
    return textwrap.fill(
        text, PAGE_COLUMNS, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False
    )


def publish(runs: Runs) -> None:
    """Write each part between its markers in the performance page or RESULTS.md, and the headline into the README."""
    results = published.combine_runs(runs)
    for name, part in results.items():
        page = RESULTS if name in SECONDARY_PARTS else PAGE
        replace_block(page, name, CPU_TIMES.sub("", RENDERERS[name](part)))
    replace_block(RESULTS, "runs", render_runs(runs))
    if results.keys() >= {*README_PARTS, "stores"}:
        replace_block(README, "figures", render_readme(results))


def replace_block(page: Path, name: str, text: str) -> None:
    begin, end = BEGIN.format(name), END.format(name)
    before, has_begin, rest = page.read_text().partition(begin)
    _, has_end, after = rest.partition(end)
    if not has_begin or not has_end:
        raise SystemExit(f"{page} lacks the markers {begin} and {end}; restore them")
    page.write_text(f"{before}{begin}\n\n{text}\n\n{end}{after}")


if __name__ == "__main__":
    publish(published.read())
