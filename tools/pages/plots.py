"""Plot parts of bench/results/published.json as SVG, in the light colours of pictures.py."""

from __future__ import annotations

import io
from itertools import pairwise
from typing import Any, Final

import matplotlib as mpl
from matplotlib.figure import Figure

COLOURS: Final = {"Holdfast": "#0969da", "etcd": "#bc4c00"}
TEXT, LINES = "#1f2328", "#656d76"
FAILOVER_FROM_MS: Final = -500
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


def plot_failover(part: Part) -> Figure:
    """Plot the running total of each service's grants, and label its longest pause."""
    figure = Figure(figsize=(8.4, 3.6))
    axes = figure.subplots()
    rows = {row["contender"]: row for row in part["rows"] if row["kind"] == "killed"}
    for name, colour in COLOURS.items():
        row = rows[name.lower()]
        times = [at / 1000 for at in row["grants_ms"] if at >= FAILOVER_FROM_MS]
        label = f"{name}: {row['p50_ms']:,.0f} ms without grants"
        axes.step(times, range(1, len(times) + 1), where="post", color=colour, label=label)
        count, pause = max(enumerate(pairwise(times), 1), key=lambda each: each[1][1] - each[1][0])
        axes.hlines(count, *pause, color=colour, linewidth=8, alpha=0.35)
    axes.axvline(0, color=LINES, linestyle="--", linewidth=1)
    axes.set(
        title="One client's grants through a leader kill, in the median round",
        ylabel="grants so far",
    )
    axes.set(xlabel="seconds since the kill", xlim=(FAILOVER_FROM_MS / 1000, None), ylim=(0, None))
    figure.legend(loc="outside lower center", ncols=2)
    return figure


def plot_sustained(part: Part) -> Figure:
    """Plot each second's rate at saturation, and each second's latency at the fixed rate."""
    figure = Figure(figsize=(8.4, 5.6))
    rates, latencies = figure.subplots(2)
    for name, colour in COLOURS.items():
        fixed = part[name]["fixed"]
        rates.plot(part[name]["saturation"]["each_second"], color=colour, label=name)
        latencies.plot(fixed["each_p50_ms"], color=colour, label=f"{name}, p50")
        latencies.plot(fixed["each_p99_ms"], ":", color=colour, label=f"{name}, p99")
    rates.set(title="Lock cycles a second, at saturation", ylim=(0, 1.05 * rates.get_ylim()[1]))
    title = f"Milliseconds for a cycle, at {fixed['rate']:,.0f} cycles a second (logarithmic)"
    latencies.set(title=title, yscale="log", ylim=(1, None))
    for axes in (rates, latencies):
        axes.set(xlabel="seconds", xmargin=0)
        axes.yaxis.set_major_formatter("{x:,.0f}")
        axes.legend(loc="upper left", bbox_to_anchor=(1, 1))
    return figure


def draw(name: str, part: Part) -> str:
    svg = io.StringIO()
    with mpl.rc_context(STYLE):
        figure = {"failover": plot_failover, "sustained": plot_sustained}[name](part)
        figure.savefig(svg, format="svg", metadata={"Date": None})
    return svg.getvalue()
