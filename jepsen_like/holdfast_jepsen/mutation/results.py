"""The results of mutation testing, in an append-only file with one line for each mutant and detector (tests or simulator seeds).

A record that a mutant was killed stays valid when the sources change. A record that it survived is valid only for the source hash
under which it was written.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from pathlib import Path

TESTS: Final = "tests"
SEEDS: Final = "seeds"
DETECTORS: Final = (TESTS, SEEDS)


@dataclass(frozen=True, slots=True)
class DetectorResult:
    """The result of running one detector (the quick tests or the simulator seeds) against one mutant.

    Attributes:
        found: The failed test or the violation that killed the mutant; empty if it survived.
        asked: The number of tests or seeds that were available.
        met: The number of those tests or seeds that reached the mutated code.
    """

    found: str = ""
    asked: int = 0
    met: int = 0


@dataclass(frozen=True, slots=True)
class MutantResult:
    """One mutant's location, source change and severity, with its results under the quick tests and the simulator seeds so far."""

    name: str
    path: str
    line: int
    before: str
    after: str
    danger: int
    judged: dict[str, DetectorResult] = field(default_factory=dict)

    def killed_by(self, detector: str) -> str:
        """Return the failure with which the detector killed the mutant, or an empty string if it did not."""
        return self.judged.get(detector, DetectorResult()).found

    @property
    def is_killed(self) -> bool:
        """Return whether any detector killed the mutant."""
        return any(each.found for each in self.judged.values())

    @property
    def is_final(self) -> bool:
        """Return whether the mutant needs no more runs: it was killed, or it survived both the tests and the simulator."""
        return self.is_killed or self.judged.keys() >= set(DETECTORS)

    def describe(self, detector: str) -> str:
        """Return a readable summary of one detector's result for the mutant."""
        judgement = self.judged.get(detector)
        if judgement is None:
            return f"{detector}: not asked"
        return (
            judgement.found
            or f"none of {judgement.asked} {detector}, {judgement.met} of which meet it"
        )


class ResultLog:
    """The results file of mutation testing, to which two processes may append concurrently."""

    def __init__(self, store: Path, state: str) -> None:
        self.directory = store
        self.source_hash = state
        self._path = store / "results.jsonl"
        self._rows: dict[tuple[str, str], DetectorResult] = {}

    def read(self) -> None:
        """Reload the results from the file, ignoring records that a mutant survived a different version of the code."""
        self._rows.clear()
        if self._path.exists():
            for line in self._path.read_text(encoding="utf-8").splitlines():
                row = json.loads(line)
                if row["found"] or row["state"] == self.source_hash:
                    judgement = DetectorResult(row["found"], row["asked"], row["met"])
                    self._rows[row["name"], row["judge"]] = judgement

    def results_for(self, name: str) -> dict[str, DetectorResult]:
        """Return the named mutant's results, by detector."""
        return {
            judge: self._rows[name, judge] for judge in DETECTORS if (name, judge) in self._rows
        }

    def add(self, name: str, detector: str, judgement: DetectorResult) -> None:
        """Record one detector's result for a mutant, and append it to the file."""
        self._rows[name, detector] = judgement
        row = {"name": name, "judge": detector, "state": self.source_hash, **asdict(judgement)}
        self.directory.mkdir(exist_ok=True)
        with self._path.open("a", encoding="utf-8") as file:
            file.write(json.dumps(row) + "\n")
