"""Render a benchmark result as a terminal report, charts, the performance page and the README's figures.

    python bench/report.py bench/results/latest.json               print the report; draw into bench/results/charts
    python bench/report.py bench/results/published.json --publish  also update the pages between their markers

Targets and installation hints appear only in the terminal. The page shows every figure and the caveats of the run.
"""

from __future__ import annotations

import argparse
import json
import textwrap
from pathlib import Path
from typing import Any

from measuring import DISTURBED_CORES, FOLDER
from promises import NOT_MEASURED, figures
from tables import grid_of_headline, tables

PAGE = FOLDER.parent / "docs" / "internals" / "performance.md"
README = FOLDER.parent / "README.md"
CHARTS = PAGE.parent / "performance"
PAGE_COLUMNS = 140
BEGIN, END = "<!-- figures: written by bench/report.py -->", "<!-- end of figures -->"
MARKS = {True: "reached", False: "not reached", None: ""}


def collected(result: dict[str, Any], fact: str) -> dict[str, str]:
    """Merge the `missing` or `versions` entries of all measurements."""
    found: dict[str, str] = {}
    for measured in result["measurements"].values():
        found |= measured.get(fact, {})
    return found


def disturbances(result: dict[str, Any]) -> list[str]:
    """Describe the measurements that competed for CPU or needed a retry."""
    found = []
    for name, measured in result["measurements"].items():
        rows = measured.get("rows", measured.get("throughput", []))
        cores = [row.get("cpu_other_max", row.get("cpu_other", 0.0)) for row in rows]
        disturbed = [each for each in cores if each > DISTURBED_CORES]
        if disturbed:
            found.append(
                f"Other programs used up to {max(disturbed):.2f} cores during `{name}`, "
                f"in {len(disturbed)} of {len(rows)} rows."
            )
        found += [
            f"`{name}` needed a second attempt ({why})." for why in measured.get("retried", [])
        ]
    return found


def caveats(result: dict[str, Any]) -> list[str]:
    """Return sentences on the conditions that limit the accuracy of a run."""
    return [
        *disturbances(result),
        *(
            f"`{name}` was measured separately, on {run['at'][:10]} at commit `{run['commit']}`."
            for name, run in result.get("apart", {}).items()
        ),
        *(["This was a quick run, so its figures are approximate."] if result.get("quick") else []),
    ]


def remarks(result: dict[str, Any]) -> list[str]:
    """Return the missing programs, failures and caveats for the terminal report."""
    return [
        *(f"not found: {name}: {why}" for name, why in collected(result, "missing").items()),
        *(f"failed: {name}: {why}" for name, why in result["failed"].items()),
        *caveats(result),
    ]


def text(result: dict[str, Any]) -> str:
    """Return the terminal report, which compares each figure with its target."""
    lines = [
        f"{each.what:84} {each.measured:>24}   {each.to_reach:32} {MARKS[each.reached].upper()}"
        for each in figures(result)
    ]
    for table in tables(result):
        lines += ["", table.title]
        for label, *cells in table.grid():
            lines.append(f"{label:40}" + "".join(f"{cell:>18}" for cell in cells))
    return "\n".join([*lines, "", *remarks(result)])


def markdown(result: dict[str, Any]) -> str:
    """Return the part of docs/internals/performance.md between its markers."""
    facts = result["machine"]
    versions = ", ".join(
        f"{name} {version}" for name, version in collected(result, "versions").items()
    )
    found = figures(result)
    measured = [[each.what, each.measured] for each in found if each.measured != NOT_MEASURED]
    missing = [each.what for each in found if each.measured == NOT_MEASURED]
    # The prototype of the log is an optional input that is not in the repository.
    missing += sorted({*collected(result, "missing"), *result["failed"]} - {*missing, "prototype"})
    lines = [
        *headline(result),
        _wrapped(
            f"Measured on {result['at'][:10]} at commit `{facts['commit']}`: {facts['cores']} cores of {facts['cpu']}, "
            f"{facts['memory_gib']:.0f} GiB, Linux {facts['kernel']}, {facts['file_system']}; "
            f"before any server ran, one `fdatasync` of 4 KiB took {facts['fdatasync_us']:.0f} µs "
            f"({facts['fdatasync_of_three_us']:.0f} µs when three processes did it at a time, as three nodes do), "
            f"a round trip to another process over loopback {facts['round_trip_us']:.0f} µs, "
            f"and the load average was {facts['load_average']}. {versions}."
        ),
        "",
        _wrapped(describe_python(result)),
        "",
        *_markdown_grid([["figure", "measured"], *measured]),
        "",
    ]
    for table in tables(result):
        lines += [f"{table.title}:", "", *_markdown_grid(table.grid()), ""]
    lines += caveats(result)
    lines += [f"Not measured in this run: {', '.join(missing)}."] if missing else []
    lines += [
        "",
        *(f"![{path.stem}](performance/{path.name})" for path in sorted(CHARTS.glob("*.svg"))),
    ]
    return "\n".join(lines)


def describe_python(result: dict[str, Any]) -> str:
    """Describe the Python build of the run, and the CPU cost of another build."""
    facts = result["machine"]
    sentence = f"Clients and nodes ran on Python {facts['python']}, {facts['python_build']}."
    builds = result["measurements"].get("python_builds")
    if builds is None:
        return sentence
    other = builds["other"]
    share = other["cycle_us"] / builds["this"]["cycle_us"] - 1
    than = "more" if share >= 0 else "less"
    return (
        f"{sentence} With Python {other['python']}, {other['build']}, a lock cycle takes {abs(share):.0%} {than} CPU time "
        f"(64 workers, client and nodes; the median of {builds['rounds']} runs each, in turn)."
    )


def headline(result: dict[str, Any]) -> list[str]:
    """Return one sentence on the throughput relative to etcd. Redis is left out, because its client limits its rate."""
    rows = result["measurements"].get("cycles", {}).get("rows", [])
    rates = {(row["contender"], row["workers"]): row["per_second"] for row in rows}
    workers = max((n for name, n in rates if name == "holdfast"), default=0)
    if ("etcd", workers) not in rates:
        return []
    ratio = rates["holdfast", workers] / rates["etcd", workers]
    return [
        f"**Three nodes do {ratio:.1f} times the lock cycles of etcd ({workers} tasks in one client process).**",
        "",
    ]


def readme(result: dict[str, Any]) -> str:
    """Return the part of README.md between its markers."""
    return "\n".join([*headline(result), *_markdown_grid(grid_of_headline(result))])


def _wrapped(text: str) -> str:
    return textwrap.fill(text, PAGE_COLUMNS, break_long_words=False, break_on_hyphens=False)


def _markdown_grid(grid: list[list[str]]) -> list[str]:
    head, *rows = ["| " + " | ".join(each) + " |" for each in grid]
    return [head, "| --- |" + " ---: |" * (len(grid[0]) - 1), *rows]


def publish(result: dict[str, Any]) -> None:
    """Update the charts and the page, and the README if lock cycles were measured."""
    from charts import draw

    draw(result, CHARTS)
    _replace(PAGE, markdown(result))
    if "cycles" in result["measurements"]:
        _replace(README, readme(result))


def _replace(page: Path, figures_part: str) -> None:
    before, found, rest = page.read_text().partition(BEGIN)
    _, ended, after = rest.partition(END)
    if not found or not ended:
        raise SystemExit(f"{page} lacks the markers {BEGIN} and {END}; restore them")
    page.write_text(f"{before}{BEGIN}\n\n{figures_part}\n\n{END}{after}")


def main() -> None:
    options = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    options.add_argument("result", type=Path)
    options.add_argument("--publish", action="store_true")
    arguments = options.parse_args()
    result = json.loads(arguments.result.read_text())
    print(text(result))
    if arguments.publish:
        publish(result)
    else:
        from charts import draw  # the table needs no matplotlib

        draw(result, FOLDER / "results" / "charts")


if __name__ == "__main__":
    main()
