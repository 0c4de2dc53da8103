"""Checks that a table which cleans up slowly gives the same answers as one that cleans up at once.

The reference model cannot show this, because it follows the same cleanup. Here both sides are the real lock table, and the model
only helps to draw operations. Every outcome is compared, and so are the reads of each key after each operation.

`holdfast.table.cleanup` lists what the cleanup may change. So the operations never wait and reach no limit, a request that meets
a crowded key is repeated, and the fields below are not compared.
"""

from __future__ import annotations

import random
import sys
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from msgspec import Struct, structs

from holdfast.table.formats.levels import HIGHEST_LEVEL
from holdfast.table.limits.definitions import Limits
from holdfast.table.machine import Machine
from holdfast.table.operations import Acquire, CleanUp, Entry, Origin
from holdfast.table.outcomes import Overloaded
from holdfast_jepsen.model.reference.machine import ReferenceModel
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.sim import sizes
from holdfast_jepsen.sim.table import life_cycle, shared_holds
from holdfast_jepsen.sim.table.operations import KEYS
from holdfast_jepsen.sim.table.pair import Mismatch, expect
from holdfast_jepsen.sim.table.walk import catch_violation

if TYPE_CHECKING:
    from holdfast.table.operations import Operation
    from holdfast.table.outcomes import LockView, TableOutcome

DOUBT_AGES: Final = frozenset({"age_ms", "later_age_ms", "doubt_age_ms", "doubt_first_age_ms"})
"""The fields that count from the removal of a hold."""
CROWDED_FIELDS: Final = frozenset({"fence"})
"""The fields that differ only for a reader that joins a crowded key."""

LIMITS: Final = Limits(ttl_ms_min=1)
RUNS: Final = 30
STEPS_PER_RUN: Final = 120
TRIES_MAX: Final = 1_000


class _Step(NamedTuple):
    """An entry with one operation, and what the table that cleans up at once has answered and shown afterwards."""

    operation: Operation
    elapsed_ms: int
    outcome: TableOutcome
    views: tuple[LockView, ...]


class _Table:
    """A lock table that gets one operation in each entry."""

    def __init__(self, level: int) -> None:
        self.machine = Machine(LIMITS)
        self._level = level
        self._sequence = 0

    def build_entry(self, operation: Operation, elapsed_ms: int) -> Entry:
        self._sequence += 1
        return Entry(1, elapsed_ms, ((Origin("n1", 1, self._sequence), operation),), 0, self._level)

    def apply(self, entry: Entry) -> TableOutcome:
        ((_, outcome),) = self.machine.apply(entry)
        return outcome

    def ask_until_decided(self, operation: Operation, elapsed_ms: int) -> TableOutcome:
        for _ in range(TRIES_MAX):
            outcome = self.apply(self.build_entry(operation, elapsed_ms))
            if type(outcome) is not Overloaded:
                return outcome
            elapsed_ms = 0
        raise Mismatch(f"a key stays crowded for {operation}")

    def read_keys(self) -> tuple[LockView, ...]:
        return tuple(self.machine.lock(key) for key in KEYS)


def check_runs(seed: int, runs: int = RUNS, level: int = HIGHEST_LEVEL) -> list[str]:
    """Compare both speeds on `runs` random sequences of operations. Return a list with the first violation, if any."""
    for number in range(runs):
        rng = random.Random(Rng(seed, f"slow cleanup {number}").bits())
        if violation := catch_violation(_compare_speeds, rng, level):
            return [f"slow cleanup {number}: {violation}"]
    return []


def _compare_speeds(rng: random.Random, level: int) -> None:
    with sizes.patch_only(KEYS_PER_ENTRY=sys.maxsize):
        steps = _draw_and_apply_steps(rng, level)
    crowded_keys = rng.choice((2, sizes.SHIPPED))
    ignored = DOUBT_AGES if crowded_keys == sizes.SHIPPED else DOUBT_AGES | CROWDED_FIELDS
    with sizes.patch_only(
        KEYS_PER_ENTRY=rng.choice((1, 1, 5)),
        KEYS_PER_MS=0,
        CLOSE_OVERDRAFT_KEYS=rng.choice((0, 0, 100)),
        CROWDED_KEYS=crowded_keys,
        UNINDEXED_HOLDS_MAX=rng.choice((0, 2, sizes.SHIPPED)),
        ORDERS_PER_SESSION_MAX=rng.choice((1, sizes.SHIPPED)),
        GAP_SESSIONS_MIN=1,
        CHUNK_KEYS_MAX=2,
    ):
        _repeat_steps(rng, _Table(level), steps, ignored)


def _draw_and_apply_steps(rng: random.Random, level: int) -> list[_Step]:
    table = _Table(level)
    model = ReferenceModel(LIMITS)
    life_cycle_share = rng.choice((0, 0.1, 0.5))
    steps = []
    for _ in range(STEPS_PER_RUN):
        if rng.random() < life_cycle_share:
            operation = life_cycle.draw_next_step(rng, model, rng.choice(KEYS))
        else:
            operation = shared_holds.draw_operation(rng, model)
        if type(operation) is Acquire:
            operation = structs.replace(operation, wait_ms=0)
        entry = table.build_entry(operation, rng.choice((0,) * 8 + (1, 100, 100, 200)))
        model.apply(entry)
        model.drop_finished_requests()
        steps.append(_Step(operation, entry.elapsed_ms, table.apply(entry), table.read_keys()))
    return steps


def _repeat_steps(
    rng: random.Random, table: _Table, steps: list[_Step], ignored: frozenset[str]
) -> None:
    for step in steps:
        outcome = table.ask_until_decided(step.operation, step.elapsed_ms)
        if rng.random() < 0.1:
            table.ask_until_decided(CleanUp(), 0)
        if rng.random() < 0.05:
            table.machine = Machine.restore(table.machine.snapshot())
        for slow, prompt in zip(
            (outcome, *table.read_keys()), (step.outcome, *step.views), strict=True
        ):
            if slow != prompt:
                expect(f"after {step.operation}", _omit(slow, ignored), _omit(prompt, ignored))


def _omit(value: Any, names: frozenset[str]) -> Any:
    """Return a copy of an outcome or a view in which the fields `names` are None, at any depth."""
    if not isinstance(value, Struct):
        return value
    fields = structs.asdict(value)
    changed = {name: None if name in names else _omit(fields[name], names) for name in fields}
    return structs.replace(value, **changed)
