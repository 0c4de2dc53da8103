"""The renderer of the report's timeline: rows of bars over shaded fault intervals, as inline SVG.

The row names stay fixed while the timeline scrolls. The functions are pure and know nothing about locks.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from html import escape
from typing import TYPE_CHECKING, Final

from holdfast_jepsen.report.lanes import Bar, pack_lanes
from holdfast_jepsen.units import MILLISECOND, SECOND

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast_jepsen.report.run_summary import RunSummary

LANE_HEIGHT_PIXELS: Final = 13
BAR_HEIGHT_PIXELS: Final = 9
ROW_GAP_PIXELS: Final = 7
PIXELS_PER_SECOND: Final = 120.0
EXCERPT_WIDTH_PIXELS: Final = 1100.0
"""The width of a timeline excerpt, which fills a browser window however short its interval is."""
CHARACTER_WIDTH_PIXELS: Final = 7.0
"""The approximate width of one character of a label."""
TICK_INTERVALS_MS: Final = (1, 5, 10, 50, 100, 500, 1000, 5000, 20_000)
"""The candidate intervals between ticks on the time axis. The smallest that keeps ticks `TICK_PIXELS_MIN` apart is used."""
TICK_PIXELS_MIN: Final = 70.0


@dataclass(frozen=True, slots=True)
class Row:
    """A named row of the timeline. Overlapping bars in it are stacked into lanes."""

    name: str
    bars: list[Bar]


@dataclass(frozen=True, slots=True)
class _Scale:
    begin: int
    end: int
    pixels_per_second: float

    def x(self, at: int) -> float:
        return (min(max(at, self.begin), self.end) - self.begin) / SECOND * self.pixels_per_second

    @property
    def width(self) -> float:
        return self.x(self.end) + 50


def render_timeline(
    rows: Sequence[Row], run: RunSummary, *, begin: int = 0, end: int | None = None
) -> str:
    """Render a timeline from `begin` to `end`, in nanoseconds, as HTML. Without `end`, render the whole run at a fixed scale."""
    scale = _choose_scale(rows, run, begin, end)
    seen = [each for each in run.bands if each.end >= scale.begin and each.begin <= scale.end]
    faults = [_widen_for_label(each, scale) for each in seen]
    body, names, top = "", "", LANE_HEIGHT_PIXELS + ROW_GAP_PIXELS
    for row in ([Row("faults", faults)] if faults else []) + list(rows):
        placed, lanes = pack_lanes(row.bars, int(2 / scale.pixels_per_second * SECOND))
        names += f"<text x='4' y='{top + BAR_HEIGHT_PIXELS}'>{escape(row.name)}</text>"
        body += "".join(
            _render_bar(bar, top + lane * LANE_HEIGHT_PIXELS, scale) for bar, lane in placed
        )
        top += max(lanes, 1) * LANE_HEIGHT_PIXELS + ROW_GAP_PIXELS
        body += f"<path class='rule' d='M0 {top - ROW_GAP_PIXELS / 2}H{scale.width:.0f}'/>"
    if (at := run.first_violation_at) is not None and scale.begin <= at <= scale.end:
        body += f"<path class='first' d='M{scale.x(at):.1f} 0V{top}'/>"
    names_width = max([len("faults"), *(len(row.name) for row in rows)]) * CHARACTER_WIDTH_PIXELS
    behind = "".join(_render_band(each, top, scale) for each in seen) + _render_ticks(scale, top)
    return (
        f"<div class='picture'><svg class='names' width='{names_width:.0f}' height='{top}'>{names}</svg>"
        f"<div class='scroll'><svg width='{scale.width:.0f}' height='{top}'>{behind}{body}</svg></div></div>"
    )


def _choose_scale(rows: Sequence[Row], run: RunSummary, begin: int, end: int | None) -> _Scale:
    if end is not None:
        return _Scale(begin, end, EXCERPT_WIDTH_PIXELS / max((end - begin) / SECOND, 1e-6))
    bars = [bar for row in rows for bar in row.bars]
    ends = [each.end for each in bars] + [band.end for band in run.bands]
    ends.append(run.first_violation_at or 0)
    # Nodes and clients take a while to start: the timeline begins at the second in which the first operation is called.
    first = min((bar.begin for bar in bars), default=0) // SECOND * SECOND
    return _Scale(max(begin, first), max([*ends, first + SECOND]), PIXELS_PER_SECOND / run.pace)


def _widen_for_label(bar: Bar, scale: _Scale) -> Bar:
    label_ns = int(len(bar.label) * CHARACTER_WIDTH_PIXELS / scale.pixels_per_second * SECOND)
    return replace(bar, end=max(bar.end, bar.begin + label_ns))


def _render_bar(bar: Bar, top: int, scale: _Scale) -> str:
    left = scale.x(bar.begin)
    width = max(scale.x(bar.end) - left, 4.0)
    drawn = (
        f"<rect class='{escape(bar.classes)}' x='{left:.1f}' y='{top}' width='{width:.1f}' height='{BAR_HEIGHT_PIXELS}'>"
        f"<title>{escape(bar.tooltip)}</title></rect>"
    )
    if bar.label and (width >= len(bar.label) * 5 or bar.classes.startswith("fault")):
        drawn += (
            f"<text x='{left + 2:.1f}' y='{top + BAR_HEIGHT_PIXELS - 1}'>{escape(bar.label)}</text>"
        )
    if bar.point is not None and scale.begin <= bar.point <= scale.end:
        drawn += (
            f"<path class='point' d='M{scale.x(bar.point):.1f} {top + BAR_HEIGHT_PIXELS - 3}v6'/>"
        )
    return drawn


def _render_band(band: Bar, height: int, scale: _Scale) -> str:
    left = scale.x(band.begin)
    width = max(scale.x(band.end) - left, 2.0)
    return (
        f"<rect class='band' x='{left:.1f}' y='0' width='{width:.1f}' height='{height}'>"
        f"<title>{escape(band.tooltip)}</title></rect>"
    )


def _render_ticks(scale: _Scale, height: int) -> str:
    least_ms = 1000 * TICK_PIXELS_MIN / scale.pixels_per_second
    step_ms = next((each for each in TICK_INTERVALS_MS if each >= least_ms), TICK_INTERVALS_MS[-1])
    step, drawn = step_ms * MILLISECOND, ""
    for at in range(-(-scale.begin // step) * step, scale.end + 1, step):
        x = scale.x(at)
        label = f"{at / SECOND:.3f}" if step < SECOND else f"{at // SECOND}"
        drawn += f"<path class='tick' d='M{x:.1f} 0V{height}'/><text class='time' x='{x + 2:.1f}' y='10'>{label} s</text>"
    return drawn
