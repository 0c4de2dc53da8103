"""Checks that the work of a log entry stays bounded when the table is ten times as large, in holds, readers, sessions and waiters.

A run draws a few populations of records, of which some end, and applies the same requests to a small and a large table.
It counts the lines of Python that each entry executes, so that every visit of a record counts, whatever it finds. An entry
fails if the large table needs one more line for each further record of a population.

Three kinds of work do grow, and no run has them:

* An entry answers all waiters of a key that it frees or closes, and all ended ones at the head of that key's queue. It also reads
  a whole queue for a repeated acquire, or in a search for a deadlock. `waiters_per_key_max` bounds these.
* An entry passes the outdated deadlines of waiters and Redis keys, each once and in steps (`deadlines.py`).
* If a key has many wide readers, and many wide sessions of other keys have ended, the first search of that key visits the smaller
  of these two groups (`wide_readers.py`). Later searches are bounded again.

A copy that the interpreter makes in one line, such as the list of tokens in the answer to a close, is not seen.
"""

from __future__ import annotations

import random
import sys
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, get_args

from holdfast.table.formats.levels import HIGHEST_LEVEL
from holdfast.table.machine import Machine
from holdfast.table.operations import (
    Acquire,
    CleanUp,
    CloseSession,
    Entry,
    ForceRelease,
    OpenSession,
    Origin,
    RedisRead,
    RedisTransaction,
    RedisWrite,
    Release,
    RenewSession,
    Terms,
)
from holdfast.table.outcomes import Refused
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.sim import sizes
from holdfast_jepsen.sim.table.pair import Mismatch, expect
from holdfast_jepsen.sim.table.walk import catch_violation

if TYPE_CHECKING:
    from collections.abc import Iterator

    from holdfast.table.operations import Operation

SMALL: Final = 150
"""The records of each population in the small table: more than a refusal lists, and more than a run cleans up."""
LARGE: Final = 10 * SMALL
RUNS: Final = 6
TTL_MS: Final = 1_000
WAIT_MS: Final = 30_000
READ: Final = Terms("shared")
PERMIT: Final = Terms("shared", limit=10_000)

Kind = Literal["readers", "permits", "holds", "waiters"]
Fate = Literal["renewed", "expired", "closed"]


class Population(NamedTuple):
    """Many records of one kind: readers of "config", permits of "pool", or holds of, or waiters for, keys of their own."""

    kind: Kind
    fate: Fate
    has_one_session: bool


REQUESTS: Final[tuple[Operation, ...]] = (
    Acquire(("config",), "caller", terms=READ),
    Acquire(("config",), "caller", terms=Terms("shared", require_clean=True)),
    Acquire(("config", "taken"), "caller", terms=READ),
    Acquire(("config",), "caller"),
    Acquire(("pool",), "caller", terms=PERMIT),
    Acquire(("pool",), "caller", wait_ms=WAIT_MS, terms=PERMIT),
    Acquire(("free",), "caller"),
    Release("caller", 1),
    ForceRelease("pool", 2, "stuck", "olga"),
    RedisTransaction((RedisWrite("other", b"v"),), (RedisRead("config", (0, 0)),)),
    RenewSession("caller"),
    CleanUp(),
)
"""The requests that a run sends in random order. The tokens are those of the caller's first holds."""
WRITER: Final = Acquire(("config",), "caller", wait_ms=WAIT_MS, context="task")


class _LineCounter:
    """A trace function that counts executed lines."""

    def __init__(self) -> None:
        self.lines = 0

    def trace(self, _frame: object, event: str, _argument: object) -> Any:
        if event == "line":
            self.lines += 1
        return self.trace


class MeasuredTable:
    """A lock table, and the lines that its measured entries have executed."""

    def __init__(self, level: int) -> None:
        self.machine = Machine()
        self.work: list[tuple[str, int]] = []
        self._level = level
        self._sequence = 0

    def prepare(self, *operations: Operation) -> None:
        """Apply an entry without measuring it. None of its operations may be refused."""
        outcomes = self.machine.apply(self._build_entry(operations, 0))
        expect("the refusals", [each for _, each in outcomes if type(each) is Refused][:1], [])

    def measure(self, *operations: Operation, elapsed_ms: int = 0) -> None:
        """Apply an entry, and append its description and its lines to `work`."""
        entry = self._build_entry(operations, elapsed_ms)
        counter = _LineCounter()
        outer_trace = sys.gettrace()
        sys.settrace(counter.trace)
        try:
            self.machine.apply(entry)
        finally:
            sys.settrace(outer_trace)
        self.work.append((f"{operations} at {self.machine.cluster_time_ms} ms", counter.lines))

    def _build_entry(self, operations: tuple[Operation, ...], elapsed_ms: int) -> Entry:
        numbered = enumerate(operations, self._sequence + 1)
        addressed = tuple((Origin("n1", 1, number), each) for number, each in numbered)
        self._sequence += len(operations)
        return Entry(1, elapsed_ms, addressed, 0, self._level)


def check_runs(seed: int, runs: int = RUNS, level: int = HIGHEST_LEVEL) -> list[str]:
    """Compare the work of both sizes for `runs` random tables. Return a list with the first violation, if any."""
    for number in range(runs):
        rng = random.Random(Rng(seed, f"bounded work {number}").bits())
        populations = _draw_populations(rng)
        if violation := catch_violation(compare_sizes, populations, level, rng.getrandbits(32)):
            return [f"bounded work {number}, with {populations}: {violation}"]
    return []


def _draw_populations(rng: random.Random) -> list[Population]:
    kinds: tuple[Kind, ...] = ("readers", *get_args(Kind))
    fate: Fate = rng.choice(("expired", "expired", "closed"))
    populations = [
        Population(rng.choice(kinds), "renewed", rng.random() < 0.3),
        Population(rng.choice(kinds), "renewed", False),
        Population(rng.choice(kinds), fate, fate == "closed" or rng.random() < 0.3),
    ]
    rng.shuffle(populations)
    return populations


def compare_sizes(populations: list[Population], level: int, seed: int = 0) -> None:
    """Raise `Mismatch` if the work of an entry grows with the size of `populations`. The seed orders the requests."""
    rng = random.Random(seed)
    requests = [*rng.sample(REQUESTS, len(REQUESTS)), WRITER, *rng.sample(REQUESTS, 3)]
    with sizes.patch_only(
        KEYS_PER_ENTRY=1,
        KEYS_PER_MS=0,
        CLOSE_OVERDRAFT_KEYS=1,
        CROWDED_KEYS=3,
        WAITED_KEYS_MAX=4,
        DEADLOCK_STEPS_MAX=20,
        UNINDEXED_HOLDS_MAX=4,
    ):
        small = _measure_entries(populations, requests, SMALL, level)
        large = _measure_entries(populations, requests, LARGE, level)
    for (entry, few), (_, many) in zip(small, large, strict=True):
        if many - few >= LARGE - SMALL:
            raise Mismatch(f"{entry} takes {few} lines in a small table and {many} in a large one")


def _measure_entries(
    populations: list[Population], requests: list[Operation], size: int, level: int
) -> list[tuple[str, int]]:
    table = MeasuredTable(level)
    table.prepare(
        OpenSession("caller", 60_000),
        Acquire(("config",), "caller", terms=READ),
        Acquire(("pool",), "caller", terms=PERMIT),
        Acquire(("taken",), "caller", context="task"),
    )
    sessions: dict[Fate, list[str]] = {fate: [] for fate in get_args(Fate)}
    for number, population in enumerate(populations):
        operations = list(_build_population(population, f"p{number}", size))
        sessions[population.fate] += [op.session for op in operations if type(op) is OpenSession]
        table.prepare(*operations)
    table.measure(elapsed_ms=TTL_MS // 2)
    table.measure(*map(RenewSession, sessions["renewed"][:2]))
    table.prepare(*map(RenewSession, sessions["renewed"]))
    table.measure(*map(CloseSession, sessions["closed"]))
    table.measure(elapsed_ms=TTL_MS // 2)
    for request in requests:
        table.measure(request, elapsed_ms=1)
    expect("the cleanup has lasted", table.machine.state.is_behind, True)
    return table.work


def _build_population(population: Population, name: str, size: int) -> Iterator[Operation]:
    for number in range(size):
        own_name = f"{name}-{number:05}"
        session = name if population.has_one_session else own_name
        if number == 0 or not population.has_one_session:
            yield OpenSession(session, TTL_MS)
        match population.kind:
            case "readers" if population.has_one_session:  # it shares ever more keys, and is wide
                yield Acquire(("config", f"{name}/{number // 5}"), session, terms=READ)
            case "readers":
                yield Acquire(("config",), session, terms=READ)
            case "permits":
                yield Acquire(("pool",), session, terms=PERMIT)
            case "holds":
                yield Acquire((own_name,), session)
            case "waiters":
                yield Acquire((own_name,), "caller")
                yield Acquire((own_name,), session, wait_ms=WAIT_MS)
