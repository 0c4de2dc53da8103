"""The lock table and its reference model side by side: both apply the same entries, and every difference raises `Mismatch`."""

from __future__ import annotations

from collections import Counter
from itertools import islice
from typing import get_args

from holdfast import wire
from holdfast.table import refused_acquires
from holdfast.table.entities import VerificationPeriod
from holdfast.table.formats.codec import decode_entry
from holdfast.table.incarnations import begin_incarnation, incarnation_of
from holdfast.table.invariants import check_invariants
from holdfast.table.limits.definitions import Limits
from holdfast.table.machine import Machine
from holdfast.table.once import attempts, generations, verification
from holdfast.table.once.import_rules import WITH_RECORD, read_portable_record
from holdfast.table.operations import Entry, OpenSession, Operation, Origin
from holdfast.table.outcomes import ClosedBy, Completed, Granted, Imported, Refused, TableOutcome
from holdfast.table.portable import PortableRecord
from holdfast_jepsen.checker.reference_model import (
    apply_and_compare,
    compare_state,
    describe_differences,
)
from holdfast_jepsen.doubles.entries import encode_entry
from holdfast_jepsen.doubles.memory_record_store import MemoryRecordStore
from holdfast_jepsen.model.reference import periods, restores, transfer
from holdfast_jepsen.model.reference.cleanup import preview_key
from holdfast_jepsen.model.reference.machine import ReferenceModel
from holdfast_jepsen.model.reference.views import (
    closed_keys,
    due_keys,
    explanation,
    keeps_arguments,
    keeps_notes,
    lock,
    usage,
)
from holdfast_jepsen.sim.table.operations import KEYS, OWNERS, SESSIONS, Aimed, aim

Sends = list[tuple[str, str, Operation | Aimed]]

STEPS_MAX = 100_000
ALL_KEYS = 1_000
"""A page size that covers all keys of a walk."""


class Mismatch(AssertionError):
    """Raised when a result of the real lock table differs from that of the reference model."""


def expect(what: str, shown: object, expected: object) -> None:
    """Raise `Mismatch` unless the two values are equal."""
    if shown != expected:
        raise Mismatch(describe_differences(what, shown, expected))


def kinds_of(outcome: TableOutcome) -> list[str]:
    """Return the labels under which an outcome is counted: its type or error code, and its notable fields."""
    kinds = [type(outcome).__name__]
    if isinstance(outcome, Refused):
        kinds = [f"refused {outcome.code}"]
        kinds += [f"limit {outcome.limit}"] * (outcome.limit is not None)
        kinds += [f"ended {outcome.ended}"] * (outcome.ended is not None)
        if outcome.closed is not None and outcome.closed.by == "pending":
            kinds.insert(0, "refused as pending")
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
        kinds += ["granted to recover"] * (outcome.attempt.recovering is not None)
        kinds += ["granted with a generation"] * (outcome.attempt.generation is not None)
        kinds += ["granted in a period"] * (outcome.attempt.verification is not None)
        kinds += ["granted after later attempts"] * (outcome.attempt.doubt_later_attempts > 0)
        kinds += ["granted while pending"] * bool(outcome.attempt.doubt_check_after_ms)
        kinds += ["granted when overdue"] * (outcome.attempt.doubt_check_after_ms == 0)
        kinds += ["granted with a note"] * bool(outcome.attempt.doubt_note)
        kinds += ["granted with an empty note"] * (outcome.attempt.doubt_note == "")
        kinds += ["granted with a first age"] * bool(outcome.attempt.doubt_first_age_ms)
        kinds += ["granted a doubt in a period"] * bool(
            outcome.attempt.recovering and outcome.attempt.verification
        )
        kinds += ["granted past the horizon"] * (outcome.previous_horizon > 0)
    elif isinstance(outcome, Imported):
        kinds += [f"imported {each}" for each in outcome.outcomes]
    elif isinstance(outcome, Completed) and outcome.remaining_ms == 0:
        kinds.append("completed, and forgotten")
    else:
        flags = {"resolved", "removed", "released", "created", "forced"}
        for name in outcome.__struct_fields__:
            if name in flags:
                kinds.append(f"{kinds[0]} {name} {bool(getattr(outcome, name))}")
    return kinds


def list_periods(machine: Machine) -> dict[str, VerificationPeriod | None]:
    """Return the verification periods that a table lists, by prefix, with None for an exemption."""
    now_ms = machine.cluster_time_ms
    listed = verification.drop_needless_periods(machine.state.periods, now_ms)
    return {prefix: each if each.deadline_ms > now_ms else None for prefix, each in listed.items()}


def export_records(machine: Machine, limit: int) -> list[PortableRecord | None]:
    """Return all records of a table, which are read in pages of `limit`."""
    keys, after = machine.list_keys(WITH_RECORD, "", None, limit)
    while after is not None:
        page, after = machine.list_keys(WITH_RECORD, "", after, limit)
        keys += page
    return [read_portable_record(machine.state, key) for key in keys]


class Pair:
    """A real lock table and its reference model, which apply the same log entries so that their results can be compared.

    Between entries, the table can be reloaded from a snapshot, or move its records from memory to a separate record store.
    """

    def __init__(self, limits: Limits, level: int = 1) -> None:
        self.level = level
        """The format level of the next entries."""
        self.limits = limits
        self.machine = Machine(limits)
        self.twin = Machine(limits)
        """A replica that never has a record store and never loads a snapshot."""
        self.model = ReferenceModel(
            limits,
            generations_per_entry=generations.EXPIRIES_PER_ENTRY,
            generation_ms=generations.RETAIN_MS,
            kept_bytes_min=attempts.KEPT_BYTES_MIN,
            kept_bytes_per_key=attempts.KEPT_BYTES_PER_KEY,
            periods_max=verification.PERIODS_MAX,
            refusals_max=refused_acquires.REFUSALS_MAX,
        )
        self.built: MemoryRecordStore | None = None
        """A record store that is built and not yet attached."""
        self.sent = {"n1": (1, 0), "n2": (1, 0)}
        self.met: Counter[str] = Counter()
        self.read_up_to = 0
        self.outage_ms = 0
        """The offset of the wall time of the next entries. Without it, wall time runs backwards, so no rule can rely on it."""
        self.may_drop_new_events = False
        """Whether the event log is so small that it may drop events before they are compared."""
        # Sessions from the start: most invented entries would otherwise only be refused.
        opening: Sends = [
            ("n1", "next", OpenSession(name, 700, OWNERS.get(name))) for name in SESSIONS
        ]
        self.step(opening, 0, 1)

    def origin(self, node: str, step: str) -> Origin:
        """Return the identifier (node, boot number, sequence number) for an operation that `node` submits.

        `step` selects the sequence number: "next" is the following one, "seen" repeats the last one, "gap" skips one, and "boot"
        starts again at 1 as after a restart.
        """
        boot, last = self.sent[node]
        if step == "seen":
            return Origin(node, boot, max(1, last))
        if step == "gap":
            return Origin(node, boot, last + 2)
        boot, last = (boot + 1, 1) if step == "boot" else (boot, last + 1)
        self.sent[node] = (boot, last)
        return Origin(node, boot, last)

    def step(self, sends: Sends, elapsed_ms: int, term: int) -> None:
        """Apply a log entry with the operations `sends` to the lock table and the reference model, and compare the outcomes."""
        addressed = tuple(
            (self.origin(node, step), aim(self.model, op) if isinstance(op, Aimed) else op)
            for node, step, op in sends
        )
        wall_ms = 1_700_000_000_000 - self.model.now + self.outage_ms
        entry = Entry(term, elapsed_ms, addressed, wall_ms, self.level)
        expect("the decoded entry", decode_entry(encode_entry(entry)), entry)
        outcomes: list[tuple[Origin, TableOutcome]] = []
        steps = list(islice(self.machine.apply_in_steps(entry, outcomes), STEPS_MAX))
        expect("the entry ends", len(steps) < STEPS_MAX, True)
        expect("the outcomes after a snapshot", outcomes, self.twin.apply(entry))
        for comparison in apply_and_compare(self.model, self.machine, entry, outcomes):
            expect(*comparison)
        now = {origin for origin, _ in addressed}
        for origin, outcome in outcomes:
            kinds = kinds_of(outcome)
            self.met.update(kinds)
            self.met.update([f"later {kinds[0]}"] * (origin not in now))
            if isinstance(outcome, Refused) and origin in self.model.deadlocks:
                self.met[f"circle of {min(len(outcome.cycle), 3)}"] += 1
                places = any(step.token is None for step in outcome.cycle)
                self.met["circle through a queue"] += places

    def restore(self) -> None:
        """Replace the lock table with one loaded from its own snapshot, and check that the state hash is unchanged."""
        restored = Machine.restore(self.machine.snapshot(), self.limits)
        expect("the state hash after a snapshot", restored.state_hash(), self.machine.state_hash())
        self.machine, self.built = restored, None
        self.model.wall = 0  # a snapshot has no wall time

    def restore_from_backup(self, *, keep_holds: bool) -> None:
        """Restore the lock table and the reference model from a backup of their current state, which starts a new incarnation."""
        self.restore()
        if self.machine.event_log.last_revision < self.machine.event_log.first_revision:
            self.model.event_log.clear()  # the backup has no event to take a wall time from
        incarnation = incarnation_of(self.machine) + 1
        for machine in (self.machine, self.twin):
            begin_incarnation(machine, incarnation, keep_holds=keep_holds)
        restores.begin_incarnation(self.model, incarnation, keep_holds=keep_holds)
        self.sent = dict.fromkeys(self.sent, (1, 0))
        self.read_up_to = self.model.revisions_skipped

    def build_store(self) -> None:
        """Build a new record store from the lock table's current store and its later changes, as a node does during a snapshot."""
        records = self.machine.state.records
        if records.is_enabled:
            records.expects_store = True
            self.built = MemoryRecordStore.build(records)

    def attach_store(self) -> None:
        """Switch the lock table to the record store from the last `build_store` call, which may lack changes made since then."""
        if self.built is not None:
            is_late = self.built.writes < self.machine.state.records.writes
            self.met["store attached late" if is_late else "store attached"] += 1
            self.machine.attach_store(self.built)
            self.built = None

    def restore_beside_store(self) -> None:
        """Reload the lock table from a snapshot that omits the records in its separate record store, and reattach that store."""
        records = self.machine.state.records
        if records.store is not None:
            self.met["restored beside a store"] += 1
            self.machine = Machine.restore(self.machine.snapshot_beside_store(), self.limits)
            self.machine.attach_store(records.store)
            self.model.wall = 0

    def agree(self) -> None:
        """Check the lock table's invariants, and that its limits, usage, keys and new events equal those of the reference model."""
        machine, model = self.machine, self.model
        check_invariants(machine)
        expect("the state hash", machine.state_hash(), self.twin.state_hash())
        if model.lapsed:
            expect("a deadline is due", machine.next_deadline_ms is not None, True)
        used = usage(model)
        self.met.update(
            f"above {name}" for name in used if used[name] > getattr(model.limits, name)
        )
        expect("the evictable checkpoints", list(machine.state.evictable), model.evictable)
        for key in KEYS:
            expect("a lock", machine.lock(key), lock(model, key))
        expect(
            "the closed keys",
            machine.closures("", None, None, ALL_KEYS),
            (closed_keys(model), None),
        )
        expect("the periods", list_periods(machine), periods.list_periods(model.orders, model.now))
        after = self.read_up_to
        if self.may_drop_new_events:
            after = max(after, machine.event_log.first_revision - 1)
        for comparison in compare_state(model, machine, after):
            expect(*comparison)
        self.read_up_to = model.revision

    def agree_on_listings(self) -> None:
        """Check each kind of listing of closed keys, whole and in pages. Repeated calls test the upkeep of the table's index."""
        machine, model = self.machine, self.model
        listings = {by: closed_keys(model, by) for by in get_args(ClosedBy)}
        listings |= {due: due_keys(model, due) for due in get_args(wire.Due)}
        for by, views in listings.items():
            listed = machine.closures("", by, None, ALL_KEYS)
            expect(f"the keys closed by {by}", listed, (views, None))
            for prefix, after in [it for v in views for it in ((v.key, ""), ("", v.key))]:
                rest = [it for it in views if it.key.startswith(prefix) and it.key > after]
                page = rest[:1], rest[0].key if rest[1:] else None
                expect(f"a page of {by} keys", machine.closures(prefix, by, after, 1), page)

    def agree_on_reads(self) -> None:
        """Check that the lock table and the reference model return the same listings, key explanations and statistics.

        This is too slow to do after every log entry.
        """
        machine, model = self.machine, self.model
        snapshot = machine.snapshot()
        expect("the snapshots are equal", snapshot == self.twin.snapshot(), True)
        if not keeps_arguments(model):
            expect("the snapshot has kept arguments", b"<kept" in snapshot, False)
        if not keeps_notes(model):
            expect("the snapshot has notes", b"<note" in snapshot, False)
        self.agree_on_listings()
        recorded = (each.key for each in transfer.export_records(model))
        keys = {*KEYS, *recorded, *(key for each in model.held() for key in each.keys)}
        shown = [(key, preview_key(model, key)) for key in sorted(keys)]
        exported = [
            each for key, at in shown for each in transfer.export_records(at) if each.key == key
        ]
        expect("the export", export_records(machine, 2), exported)
        log, dropped = machine.event_log, machine.event_log.first_revision - 1
        for comparison in compare_state(model, machine, dropped):
            expect(*comparison)
        for key in KEYS:
            expect(
                "an explanation",
                machine.explain(key),
                explanation(model, key),
            )
            named = [each for each in model.events_after(dropped) if key in each.keys]
            expect("the events of a key", list(log.events_of_key(key, dropped)), named)
        held = [each for each in model.held() if not model.has_ended(each)]
        used = sorted({key for r in [*held, *model.waiting()] for key in r.keys})
        expect(
            "the locks",
            machine.locks("", None, ALL_KEYS),
            ([lock(model, key) for key in used], None),
        )
