"""The machine and the model, told the same things, and everything about them that must agree."""

from __future__ import annotations

import dataclasses
from collections import Counter

import msgspec

from holdfast.table import (
    Completed,
    Entry,
    Granted,
    Limits,
    Machine,
    OpenSession,
    Operation,
    Origin,
    Outcome,
    Refused,
    check_invariants,
    decode_entry,
    done_records,
    encode_entry,
)
from holdfast_jepsen.model.reference.machine import ReferenceModel
from holdfast_jepsen.model.reference.views import (
    compute_statistics,
    explanation,
    group_outcomes,
    lock,
    usage,
)
from holdfast_jepsen.model.reference.wait_graph import is_valid_cycle

from .drawing import KEYS, OWNERS, SESSIONS, Aimed, aim
from .memory_store import MemoryRecordStore

Sends = list[tuple[str, str, Operation | Aimed]]


def kinds_of(outcome: Outcome) -> list[str]:
    """What a walk has met with: the outcome, and what was worth telling about it."""
    kinds = [type(outcome).__name__]
    if isinstance(outcome, Refused):
        kinds = [f"refused {outcome.code}"]
        kinds += [f"limit {outcome.limit}"] * (outcome.limit is not None)
        kinds += [f"ended {outcome.ended}"] * (outcome.ended is not None)
    elif isinstance(outcome, Granted):
        kinds.append(f"granted {outcome.mode}{' of a few' * (outcome.limit is not None)}")
        kinds += ["granted with notes"] * bool(outcome.checkpoints)
        kinds += ["granted with several fences"] * isinstance(outcome.fence, tuple)
        kinds += ["granted into a phase"] * (outcome.fence not in (None, outcome.token))
        known = [each for each in outcome.previous if each is not None]
        kinds += [f"granted after {each.ended}" for each in known]
        kinds += ["granted after a floor" for each in known if each.floor is not None]
        kinds += ["granted after a resolution" for each in known if each.resolved]
        kinds += ["granted after a failure" for each in known if each.failed]
        kinds += ["granted to recover"] * (outcome.recovering is not None)
        kinds += ["granted past the horizon"] * (outcome.previous_horizon > 0)
    elif isinstance(outcome, Completed) and outcome.remaining_ms == 0:
        kinds.append("completed, and forgotten")
    else:
        flags = {"resolved", "removed", "released", "created", "forced"}
        for each in msgspec.structs.fields(outcome):
            if each.name in flags:
                kinds.append(f"{kinds[0]} {each.name} {bool(getattr(outcome, each.name))}")
    return kinds


class Pair:
    def __init__(self, limits: Limits, level: int = 1) -> None:
        self.level = level
        """The format level of the next entries."""
        self.limits = limits
        self.machine = Machine(limits)
        self.twin = Machine(limits)
        """A replica that never has a store and never loads a snapshot."""
        self.model = ReferenceModel(
            limits,
            deletions_per_entry=done_records.EXPIRIES_PER_ENTRY,
            deletions_per_ms=done_records.EXPIRIES_PER_MS,
        )
        self.built: MemoryRecordStore | None = None
        """A store that is built and not yet attached."""
        self.sent = {"n1": (1, 0), "n2": (1, 0)}
        self.met: Counter[str] = Counter()
        self.read_up_to = 0
        # Sessions from the start: most invented entries would otherwise only be refused.
        opening: Sends = [
            ("n1", "next", OpenSession(name, 700, OWNERS.get(name))) for name in SESSIONS
        ]
        self.step(opening, 0, 1)

    def origin(self, node: str, step: str) -> Origin:
        boot, last = self.sent[node]
        if step == "seen":
            return Origin(node, boot, max(1, last))
        if step == "gap":
            return Origin(node, boot, last + 2)
        boot, last = (boot + 1, 1) if step == "boot" else (boot, last + 1)
        self.sent[node] = (boot, last)
        return Origin(node, boot, last)

    def step(self, sends: Sends, elapsed_ms: int, term: int) -> None:
        addressed = tuple(
            (self.origin(node, step), aim(self.model, op) if isinstance(op, Aimed) else op)
            for node, step, op in sends
        )
        entry = Entry(term, elapsed_ms, addressed, 1_700_000_000_000 - self.model.now, self.level)
        assert decode_entry(encode_entry(entry)) == entry
        outcomes = self.machine.apply(entry)
        assert outcomes == self.twin.apply(entry)
        assert group_outcomes(outcomes) == group_outcomes(self.model.apply(entry))
        now = {origin for origin, _ in addressed}
        for origin, outcome in outcomes:
            kinds = kinds_of(outcome)
            self.met.update(kinds)
            self.met.update([f"later {kinds[0]}"] * (origin not in now))
            if isinstance(outcome, Refused) and origin in self.model.deadlocks:
                relation, asked = self.model.deadlocks[origin]
                assert is_valid_cycle(relation, asked, outcome.cycle)
                self.met[f"circle of {min(len(outcome.cycle), 3)}"] += 1
                places = any(step.token is None for step in outcome.cycle)
                self.met["circle through a queue"] += places

    def restore(self) -> None:
        """From here on it is another machine, made of the snapshot of the first."""
        restored = Machine.restore(self.machine.snapshot(), self.limits)
        assert restored.state_hash() == self.machine.state_hash()
        self.machine, self.built = restored, None

    def build_store(self) -> None:
        """Write the next store from the current one and the changes, as the snapshot process does."""
        records = self.machine.state.records
        if records.is_enabled:
            records.expects_store = True
            self.built = MemoryRecordStore.build(records)

    def attach_store(self) -> None:
        """Switch to the store that was built last, which may lack later entries."""
        if self.built is not None:
            is_late = self.built.writes < self.machine.state.records.writes
            self.met["store attached late" if is_late else "store attached"] += 1
            self.machine.attach_store(self.built)
            self.built = None

    def restore_beside_store(self) -> None:
        """Continue with a machine that is loaded from a snapshot without the records of its store."""
        records = self.machine.state.records
        if records.store is not None:
            self.met["restored beside a store"] += 1
            self.machine = Machine.restore(self.machine.snapshot_beside_store(), self.limits)
            self.machine.attach_store(records.store)

    # --- what must agree ----------------------------------------------------------------------------------------------

    def agree(self) -> None:
        machine, model = self.machine, self.model
        check_invariants(machine)
        assert machine.state_hash() == self.twin.state_hash()
        assert machine.next_deadline_ms is not None or not model.lapsed
        assert (machine.limits, machine.limits_revision) == (model.limits, model.limits_revision)
        used = usage(model)
        assert {name: machine.usage()[name] for name in used} == used
        self.met.update(
            f"above {name}" for name in used if used[name] > getattr(model.limits, name)
        )
        assert machine.last_token == model.token
        assert machine.cluster_time_ms == model.now
        assert list(machine.state.evictable) == model.evictable
        assert machine.has_deadlines == model.has_deadlines()
        for key in KEYS:
            assert machine.lock(key) == lock(model, key)
        closed = [
            model.build_closed_key_view(each)
            for each in sorted(model.closures, key=lambda c: c.key)
        ]
        assert machine.closures("", None, None, 10) == (closed, None)
        assert machine.event_log.last_revision == len(model.event_log)
        fresh = machine.event_log.read(self.read_up_to, len(model.event_log))
        assert fresh == model.event_log[self.read_up_to :]
        self.read_up_to = len(model.event_log)

    def agree_on_reads(self) -> None:
        """What is too dear to compare after every entry."""
        machine, model = self.machine, self.model
        assert machine.snapshot() == self.twin.snapshot()
        done = sorted(each.key for each in model.closures if each.by == "done")
        for after in ("", *KEYS):
            rest = [key for key in done if key > after]
            page, following = machine.closures("", "done", after, 1)
            assert [each.key for each in page] == rest[:1]
            assert following == (rest[0] if rest[1:] else None)
        first = machine.event_log.first_revision
        assert (
            machine.event_log.read(first - 1, len(model.event_log)) == model.event_log[first - 1 :]
        )
        for key in KEYS:
            assert machine.explain(key) == explanation(model, key)
            named = [each for each in model.event_log[first - 1 :] if key in each.keys]
            assert list(machine.event_log.events_of_key(key, first - 1)) == named
        used = {key for r in [*model.held(), *model.waiting()] for key in r.keys}
        assert machine.locks("", None, 10) == ([lock(model, key) for key in sorted(used)], None)
        assert compute_statistics(model) == {
            name: value
            for name, value in dataclasses.asdict(machine.counts()).items()
            if name in compute_statistics(model)
        }
