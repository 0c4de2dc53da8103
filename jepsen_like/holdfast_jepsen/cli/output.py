"""The output that simulated and live runs share: progress lines, the files of a run, and its verdict."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from holdfast_jepsen.exit_codes import EXIT_CODES
from holdfast_jepsen.report.page import render_page

if TYPE_CHECKING:
    from pathlib import Path

    from holdfast_jepsen.report.run_summary import RunSummary


def say(line: str) -> None:
    """Print a line at once. One that starts with a carriage return is shown only on a terminal, and the next overwrites it."""
    is_transient = line.startswith("\r")
    if sys.stdout.isatty():
        print(f"\r\x1b[K{line}", end="" if is_transient else "\n", flush=True)
    elif not is_transient:
        print(line, flush=True)


def write_files(run: RunSummary, directory: Path, more: dict[str, str]) -> None:
    """Write the report and the history of a run, and the texts in `more` under their file names."""
    files = {"report.html": render_page(run), "history.jsonl": run.history.to_json_lines(), **more}
    directory.mkdir(parents=True, exist_ok=True)
    for name, text in files.items():
        (directory / name).write_text(text, encoding="utf-8")
    say(f"written: {directory}: {', '.join(files)}")


def print_verdict(run: RunSummary) -> int:
    """Print the facts of a run, its reasons and finally its verdict, and return the exit code."""
    reasons = (f"  {each}" for each in run.summarize_reasons())
    say("\n".join([*run.facts, f"run it again: {run.command}", *reasons, run.verdict]))
    return EXIT_CODES[run.verdict]
