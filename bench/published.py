"""The published results, which keep every run of the same code, so that nobody can choose the better one.

The file maps the name of each part to its runs. A run that repeats them is added, and the pages show the median of all.
A run of other code or on another kind of machine replaces them. A partial run replaces only the comparisons that it has measured.
"""

from __future__ import annotations

import datetime
import hashlib
import json
import statistics
from collections.abc import Iterator, Sequence
from itertools import chain
from pathlib import Path
from typing import Any, Final

from measuring import FOLDER, machine_facts

PATH = FOLDER / "results" / "published.json"
MEASURED_FOLDERS: Final = ("bench", "client/holdfast", "coordinator")
MEASURED_OTHER_FILES: Final = (
    "client/typescript/src/**/*.ts",
    "bench/drivers/*.mjs",
    "bench/drivers/*.go",
)
MACHINE_FACTS: Final = ("cpu", "cores", "file_system", "python", "python_build")
TOTALS: Final = ("rounds", "samples", "locks_lost", "locks_held")
WORST_CASES: Final = ("max_ms", "stolen_cores", "other_cores")

Part = dict[str, Any]
"""The measurements of one part in one run, with the facts about that run."""
Runs = dict[str, list[Part]]


def read() -> Runs:
    return json.loads(PATH.read_text()) if PATH.exists() else {}


def add_run(results: dict[str, Part]) -> None:
    """Store each part of a run, beside the earlier runs that it repeats."""
    runs = read()
    for name, part in results.items():
        runs[name] = [*keep_earlier_runs(runs.get(name, []), part), part]
    PATH.write_text(json.dumps(runs, indent=1) + "\n")


def keep_earlier_runs(earlier_runs: list[Part], part: Part) -> Iterator[Part]:
    """Yield what remains of the earlier runs of a part after a new one."""
    for earlier in earlier_runs:
        if is_repetition(part, earlier):
            yield earlier
        elif part.get("is_partial"):
            rows = earlier["comparisons"].items()
            if others := {title: row for title, row in rows if title not in part["comparisons"]}:
                yield earlier | {"comparisons": others}


def collect_facts(directory: Path, *, is_quick: bool) -> Part:
    """Return the facts about a run that begins now, with its data in `directory`."""
    return {
        "at": datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
        "quick": is_quick,
        "code": digest_code(),
        "machine": machine_facts(directory),
    }


def digest_code() -> str:
    """Return a digest of the product and the benchmark. Unlike the commit, it stays the same when figures are published."""
    digest = hashlib.sha256()
    for folder in MEASURED_FOLDERS:
        for path in sorted((FOLDER.parent / folder).rglob("*.py")):
            if not path.is_relative_to(FOLDER / "scratch"):
                digest.update(path.read_bytes())
    for pattern in MEASURED_OTHER_FILES:
        for path in sorted(FOLDER.parent.glob(pattern)):
            digest.update(path.read_bytes())
    return digest.hexdigest()


def is_repetition(part: Part, earlier: Part) -> bool:
    """Return whether both runs of a part measured the same code, for the same duration, on the same kind of machine.

    Only facts about a whole run count, so that parts which were measured together are kept or replaced together.
    """
    is_same_code = all(part[fact] == earlier[fact] for fact in ("code", "quick"))
    is_same_machine = all(
        part["machine"][fact] == earlier["machine"][fact] for fact in MACHINE_FACTS
    )
    return is_same_code and is_same_machine


def combine_runs(runs: Runs) -> dict[str, Part]:
    """Return one result for each part."""
    return {name: combine(parts) for name, parts in runs.items()}


def combine(values: Sequence[Any], field: str = "") -> Any:
    """Combine the runs of a part, or their values of one field, into one value of the same shape.

    A figure becomes the median of the runs. Counts are added and worst cases are kept, because a median would hide a lost lock.
    The rounds of all runs are joined in order, so that a ratio still compares rates of the same round. So are the trials and
    failures of fleets. Labels and time series are those of the first run.
    """
    first = values[0]
    if isinstance(first, dict):
        keys = dict.fromkeys(chain.from_iterable(values))
        return {key: combine([each[key] for each in values if key in each], key) for key in keys}
    if field == "rows":
        return [combine(rows) for rows in zip(*values, strict=True)]
    if field in ("rates", "failures", "trials"):
        return list(chain.from_iterable(values))
    if field in TOTALS:
        return sum(values)
    if field in WORST_CASES:
        return max(values)
    if isinstance(first, int | float) and len(set(values)) > 1:
        return statistics.median(values)
    return first
