"""Plot parts of bench/results/published.json as SVG, in the light colours of pictures.py."""

from __future__ import annotations

import io
from itertools import pairwise
from typing import Any, Final

import matplotlib as mpl
from matplotlib.axes import Axes
from matplotlib.figure import Figure

COLOURS: Final = {"Holdfast": "#0969da", "etcd": "#bc4c00"}
TEXT, LINES = "#1f2328", "#656d76"
FAILOVER_FROM_MS: Final = -500
FAULT_TITLES: Final = {
    "killed": "The leader's process is killed",
    "silent": "The leader is silent, like a dead machine",
}
STYLE: Final = {
    "axes.edgecolor": LINES,
    "axes.grid": True,
    "axes.grid.axis": "y",
    "axes.labelcolor": TEXT,
    "axes.spines.right": False,
    "axes.spines.top": False,
    "axes.titlelocation": "left",
    "axes.titlesize": 11,
    "figure.constrained_layout.use": True,
    "figure.constrained_layout.h_pad": 0.12,
    "figure.constrained_layout.w_pad": 0.12,
    "grid.alpha": 0.2,
    "grid.color": LINES,
    "legend.frameon": False,
    "svg.hashsalt": "holdfast",  # the same results give the same file
    "text.color": TEXT,
    "xtick.color": LINES,
    "ytick.color": LINES,
}

Part = dict[str, Any]


def plot_grants(axes: Axes, name: str, row: Part) -> None:
    """Plot the running total of one service's grants, and mark its longest pause."""
    colour = COLOURS[name]
    times = [at / 1000 for at in row["grants_ms"] if at >= FAILOVER_FROM_MS]
    label = f"{name}: {row['p50_ms']:,.0f} ms without grants"
    axes.step(times, range(1, len(times) + 1), where="post", color=colour, label=label)
    count, pause = max(enumerate(pairwise(times), 1), key=lambda each: each[1][1] - each[1][0])
    axes.hlines(count, *pause, color=colour, linewidth=8, alpha=0.35)


def plot_failover(part: Part) -> Figure:
    """Plot both services' grants in their median rounds, for each of `FAULT_TITLES`."""
    figure = Figure(figsize=(8.4, 3.8))
    panels = figure.subplots(ncols=len(FAULT_TITLES), sharex=True, sharey=True)
    rows = {(row["kind"], row["contender"]): row for row in part["rows"]}
    for axes, (kind, title) in zip(panels, FAULT_TITLES.items(), strict=True):
        for name in COLOURS:
            plot_grants(axes, name, rows[kind, name.lower()])
        axes.axvline(0, color=LINES, linestyle="--", linewidth=1)
        axes.set(title=title, xlabel="seconds since the fault")
        axes.legend(loc="upper center", bbox_to_anchor=(0.5, -0.22))
    panels[0].set(
        ylabel="one client's grants so far", xlim=(FAILOVER_FROM_MS / 1000, None), ylim=(0, None)
    )
    return figure


def shade_snapshots(axes: Axes, load: Part) -> None:
    """Shade the periods of a load in which a Holdfast node takes a snapshot."""
    for number, (start, end) in enumerate(load["snapshot_spans"]):
        label = "a Holdfast node\ntakes a snapshot" if number == 0 else None
        axes.axvspan(start, end, color=LINES, alpha=0.18, linewidth=0, label=label)


def plot_sustained(part: Part) -> Figure:
    """Plot each second's rate at saturation, and each second's latency at the fixed rate."""
    figure = Figure(figsize=(8.4, 5.6))
    rates, latencies = figure.subplots(2)
    for name, colour in COLOURS.items():
        fixed = part[name]["fixed"]
        each_second = part[name]["saturation"]["each_second"]
        middles = [second + 0.5 for second in range(len(each_second))]
        rates.plot(middles, each_second, color=colour, label=name)
        latencies.plot(middles, fixed["each_p50_ms"], color=colour, label=f"{name}, p50")
        latencies.plot(middles, fixed["each_p99_ms"], ":", color=colour, label=f"{name}, p99")
    shade_snapshots(rates, part["Holdfast"]["saturation"])
    shade_snapshots(latencies, part["Holdfast"]["fixed"])
    rates.set(title="Lock cycles a second, at saturation", ylim=(0, 1.05 * rates.get_ylim()[1]))
    title = f"Milliseconds for a cycle, at {fixed['rate']:,.0f} cycles a second (logarithmic)"
    latencies.set(title=title, yscale="log", ylim=(1, None))
    for axes in (rates, latencies):
        axes.set(xlabel="seconds", xlim=(0, len(middles)))
        axes.yaxis.set_major_formatter("{x:,.0f}")
        axes.legend(loc="upper left", bbox_to_anchor=(1, 1))
    return figure


def draw(name: str, part: Part) -> str:
    svg = io.StringIO()
    with mpl.rc_context(STYLE):
        figure = {"failover": plot_failover, "sustained": plot_sustained}[name](part)
        figure.savefig(svg, format="svg", metadata={"Date": None})
    return svg.getvalue()
