"""The output of the demo: live tables on a terminal, plain lines elsewhere.

Ids from the message file are printed literally, never interpreted as markup.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Self

from rich.console import Group
from rich.live import Live
from rich.panel import Panel
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

if TYPE_CHECKING:
    from rich.console import Console, RenderableType

    from holdfast_demo.messages.message_file import ParsedMessageFile
    from holdfast_demo.state import DemoState

STYLES: Final = {
    "leader": "bold green",
    "follower": "green",
    "killed": "bold red",
    "no answer": "red",
    "starting": "yellow",
    "working": "green",
    "frozen": "bold cyan",
    "dead": "bold red",
}

MESSAGES_PER_PROGRESS_LINE: Final = 50
"""Number of acknowledged messages between progress lines when the output is not a terminal."""

WORKER_ROWS_MAX: Final = 8
"""Maximum worker rows, so that the event log still fits on an 80 by 24 terminal."""


class ProgressDisplay:
    """The progress display of the demo, used as a context manager; `quiet` suppresses it for `--json`."""

    def __init__(self, console: Console, *, quiet: bool = False) -> None:
        self._console = console
        self._quiet = quiet
        self._live: Live | None = None
        self._events_shown = 0
        self._next_progress = MESSAGES_PER_PROGRESS_LINE

    def __enter__(self) -> Self:
        if self._console.is_terminal and not self._quiet:
            self._live = Live(console=self._console, refresh_per_second=8, transient=False)
            self._live.start()
        return self

    def __exit__(self, *_exc: object) -> None:
        if self._live is not None:
            self._live.stop()
            self._live = None

    def print_line(self, line: str) -> None:
        """Print one line of text, unless the display is quiet."""
        if not self._quiet:
            self._console.print(Text(line), soft_wrap=True)

    def update(self, state: DemoState) -> None:
        """Redraw the live display on a terminal; otherwise print new events and progress."""
        if self._quiet:
            return
        if self._live is not None:
            self._live.update(render(state))
            return
        new = state.event_count - self._events_shown
        for line in list(state.events)[max(0, len(state.events) - new) :] if new else []:
            self.print_line(line)
        self._events_shown = state.event_count
        if state.acknowledged >= self._next_progress:
            self.print_line(_format_progress(state))
            lines_due = state.acknowledged // MESSAGES_PER_PROGRESS_LINE
            self._next_progress = (lines_due + 1) * MESSAGES_PER_PROGRESS_LINE


def _format_progress(state: DemoState) -> str:
    return (
        f"{state.acknowledged}/{state.messages} messages settled, {state.captured} orders done, "
        f"{state.faults.total()} faults"
    )


def render(state: DemoState) -> RenderableType:
    """Render the node and worker tables, the progress bar and the recent events."""
    nodes = Table(title="cluster", title_justify="left", box=None, pad_edge=False)
    for heading in ("node", "state", "term", "applied"):
        nodes.add_column(heading)
    for name, node in state.nodes.items():
        label = Text(node.state, style=STYLES.get(node.state, ""))
        nodes.add_row(name, label, str(node.term or ""), str(node.applied_index or ""))
    workers = Table(title="workers", title_justify="left", box=None, pad_edge=False)
    for heading in ("worker", "state", "doing", "done"):
        workers.add_column(heading, no_wrap=True)
    # Frozen and dead workers come first; the stable sort keeps the rest in order.
    eventful = sorted(
        state.workers.items(), key=lambda item: item[1].state not in ("frozen", "dead")
    )
    shown = (
        state.workers.items() if len(eventful) <= WORKER_ROWS_MAX else eventful[:WORKER_ROWS_MAX]
    )
    for name, worker in shown:
        label = Text(worker.state, style=STYLES.get(worker.state, "dim"))
        workers.add_row(name, label, Text(worker.activity), str(worker.captured))
    if len(eventful) > WORKER_ROWS_MAX:
        workers.add_row("...", "", f"and {len(eventful) - WORKER_ROWS_MAX} more", "")
    both = Table.grid(padding=(0, 3))
    both.add_row(nodes, workers)
    bar = Table.grid(padding=(0, 1))
    bar.add_row(
        ProgressBar(total=max(1, state.messages), completed=state.acknowledged, width=16),
        Text(_format_progress(state)),
    )
    story = Group(*(Text(line, style=_event_style(line)) for line in state.events))
    return Panel(Group(both, Text(), bar, story), title="holdfast demo")


def _event_style(line: str) -> str:
    if "STALE" in line:
        return "bold green"
    if "ACCEPTED" in line or "KILLED" in line or ": died" in line:
        return "bold red"
    return "bold cyan" if "FROZEN" in line else ""


def print_malformed_lines(view: ProgressDisplay, parsed: ParsedMessageFile) -> None:
    """Print the malformed input lines that were skipped."""
    for bad in parsed.malformed:
        view.print_line(f"line {bad.line} skipped: {bad.reason}")
    hidden = parsed.malformed_count - len(parsed.malformed)
    if hidden:
        view.print_line(f"and {hidden} more malformed lines")
