"""The fast path does what `rules.py` does: two machines are told the same, and one of them knows only `rules.py`.

Most of what is told is ordinary, or differs from it in one thing. Few keys, low bounds: so each reason to go the long way comes up
often, and so does what an ordinary operation leaves behind.
"""

from __future__ import annotations

import random
import runpy
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Final
from unittest.mock import Mock, patch

import msgspec
import pytest

from holdfast import wire
from holdfast.table import (
    DEFAULT_TERMS,
    Acquire,
    Attempt,
    Cancel,
    Checkpoint,
    CloseSession,
    Complete,
    Entry,
    ForceRelease,
    Limits,
    Machine,
    OpenSession,
    Operation,
    Origin,
    Quota,
    Release,
    ReleaseWithOutcome,
    RenewSession,
    Terms,
    check_invariants,
    fast_path,
    table,
)
from holdfast.table.levels import ATTEMPTS_LEVEL, HIGHEST_LEVEL
from holdfast.table.limits import INCARNATION_TOKENS_MAX
from holdfast.table.records import Session

SEEDS: Final = 121
ENTRIES: Final = 60
KEYS: Final = ("a", "b", "c", "d", "e")
ODD_KEYS: Final = (
    "",
    "a\n",
    "é" * 60,
    "k" * 129,
    "k" * wire.KEY_BYTES_MAX,
    "é" * wire.KEY_BYTES_MAX,
)
CONTEXTS: Final = ("t1", "t2", "t3", "t4", "t5", None)
ODD_CONTEXTS: Final = ("", "t\n", "é" * 60, "t" * (wire.CONTEXT_BYTES_MAX + 1))
ODD_DIGESTS: Final = ("", "d\n", "other", "é" * 60, "é" * 65)
SESSIONS: Final = ("s1", "s2")
OWNERS: Final = {"s2": "o2"}
ANEW: Final = Limits(ttl_ms_min=1, ended_sessions_max=1)
"""The sessions of a walk can be opened again soon after they have ended."""
LIMITS: Final = (
    Limits(ttl_ms_min=1),
    ANEW,
    replace(ANEW, previous_max=3, endings_max=4),
    replace(ANEW, waiters_max=1),
    replace(ANEW, waiters_per_key_max=1),
    replace(ANEW, keys_held_max=4),
    replace(ANEW, sessions_max=3),
    replace(ANEW, done_max=1),
    replace(ANEW, done_bytes_max=wire.RESULT_BYTES_MAX),
    replace(ANEW, request_ids_per_session_max=3),
    replace(ANEW, quotas=(Quota(prefix="a", holds=1), Quota(owner="o2", holds=2))),
)
SHORT: Final = (Acquire, Release, CloseSession)
"""These have a short way."""


class Both:
    """The two machines, and what is told to them."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)  # noqa: S311 - a seeded walk
        limits = LIMITS[seed % len(LIMITS)]
        self.short, self.long = Machine(limits), Machine(limits)
        self.level = HIGHEST_LEVEL if seed % 4 else ATTEMPTS_LEVEL - 1
        if seed % 7 == 0:
            for each in (self.short, self.long):
                each.state.last_token = INCARNATION_TOKENS_MAX - 10
        self.last_id = Counter(dict.fromkeys(SESSIONS, -1))
        self.sent = {"n1": Origin("n1", 1, 0), "n2": Origin("n2", 1, 0)}

    def origin(self) -> Origin:
        """The next of a node; at times one that was seen before, one behind a gap, or the first of another boot."""
        draw = self.random
        origin = self.sent[draw.choice(("n1", "n1", "n2"))]
        node, boot, sequence = origin
        odd = draw.random()
        if odd < 0.04:
            gap, torn = Origin(node, boot, sequence + 2), Origin(node, boot + 1, sequence + 1)
            return draw.choice((origin, gap, torn, Origin("", 0, 1)))
        self.sent[node] = (
            Origin(node, boot + 1, 1) if odd < 0.05 else Origin(node, boot, sequence + 1)
        )
        return self.sent[node]

    def tell(self, *operations: Operation, elapsed_ms: int = 0) -> None:
        addressed = tuple((self.origin(), operation) for operation in operations)
        entry = Entry(1, elapsed_ms, addressed, 1_700_000_000_000 - elapsed_ms, self.level)
        outcomes = self.short.apply(entry)
        with patch.object(fast_path, "apply_or_defer", lambda _, operations, __: operations):
            assert outcomes == self.long.apply(entry), operations
        assert seen(self.short) == seen(self.long), operations
        check_invariants(self.short)

    def operation(self) -> Operation:
        draw = self.random
        gone = [name for name in SESSIONS if name not in self.short.state.sessions]
        if gone and draw.random() < 0.3:
            return OpenSession(gone[0], 900, OWNERS.get(gone[0]))
        held = list(self.short.state.holds.values())
        kind = draw.random()
        if kind < 0.35:
            return self.acquire()
        if kind < 0.45:
            return self.acquire_alone()
        if kind < 0.85 and held:
            hold = draw.choice(held)
            session = hold.session if draw.random() < 0.95 else draw.choice(SESSIONS)
            if session not in SESSIONS and draw.random() < 0.8:
                return CloseSession(session)
            return Release(session, hold.token - (draw.random() < 0.05))
        key, session = draw.choice(KEYS), draw.choice(SESSIONS)
        token = 0
        if held:
            hold = draw.choice(held)
            token, session, key = hold.token, hold.session, hold.keys[0]
        others: tuple[Operation, ...] = (
            *(OpenSession(name, 900, OWNERS.get(name)) for name in SESSIONS),
            *(RenewSession(name) for name in SESSIONS),
            CloseSession(session),
            CloseSession(draw.choice((session, *self.short.state.sessions))),
            Cancel(session, self.last_id[session] + draw.randrange(-2, 3)),
            *(Checkpoint(session, token, "half"),) * 3,
            ReleaseWithOutcome(session, token, draw.choice(("failed", "unclean", "unused"))),
            Acquire((key,), session, wait_ms=300, terms=Terms(attempt=Attempt(key, "d", True))),
            Complete(session, token, "done", wire.RETAIN_MS_MIN),
            *(ForceRelease(key, None, "hung", "olga"),) * 2,
            *(Acquire((name,), "implicit", 900, request_id=0, context="t1") for name in KEYS),
            Acquire(tuple(draw.sample(KEYS, 2)), session, wait_ms=300),
            Acquire(tuple(draw.sample(KEYS, 2)), session, wait_ms=300),
            *(Acquire((key,), name, wait_ms=300, terms=Terms("shared")) for name in SESSIONS * 3),
        )
        return draw.choice(others)

    def acquire(self) -> Acquire:
        """An ordinary one, in which at times one thing is odd."""
        draw = self.random
        session = draw.choice(SESSIONS)
        self.last_id[session] += 1
        request_id = self.last_id[session]
        settled = draw.choice((None, request_id - 1, request_id - 2, request_id - 4))
        fields: dict[str, Any] = {
            "keys": (draw.choice(KEYS),),
            "session": session,
            "wait_ms": draw.choice((0, 300)),
            "request_id": request_id,
            "settled": None if settled is None or settled < 0 else settled,
            "context": draw.choice(CONTEXTS),
        }
        odd: dict[str, tuple[Any, ...]] = {
            "keys": (*((each,) for each in ODD_KEYS), (), ("a", "b"), ("c", "c")),
            "session": (*("implicit",) * 9, "nobody"),
            "ttl_ms": (500,),
            "wait_ms": (-1, wire.WAIT_MS_MAX, wire.WAIT_MS_MAX + 1),
            "request_id": (None, "x", -1, wire.INTEGER_MAX + 1, request_id - 1, request_id - 3),
            "settled": (-1, request_id, request_id + 1, wire.INTEGER_MAX + 1),
            "owner": ("o1", "o\n"),
            "context": ODD_CONTEXTS,
            "terms": (
                Terms(require_clean=True),
                Terms("shared"),
                Terms("shared", 2),
                DEFAULT_TERMS,
            ),
        }
        return self.perhaps_odd(fields, odd)

    def acquire_alone(self) -> Acquire:
        """The same with a session of its own."""
        draw = self.random
        self.last_id["alone"] += 1
        fields: dict[str, Any] = {
            "keys": (draw.choice(KEYS),),
            "session": f"alone {self.last_id['alone']}",
            "ttl_ms": draw.choice((1, 60, wire.TTL_MS_MAX)),
            "wait_ms": draw.choice((0, 0, 300)),
            "owner": draw.choice((None, "o1", "o2")),
            "context": draw.choice(CONTEXTS),
        }
        odd: dict[str, tuple[Any, ...]] = {
            "session": ("", "a\n", "é" * 60, "s" * 500, "alone 1", *SESSIONS),
            "ttl_ms": (None, 0, wire.TTL_MS_MAX + 1),
            "request_id": (1, "x", "x\n"),
            "settled": (1, -1),
            "owner": ("", "o\n", "é" * 60, "o" * (wire.OWNER_BYTES_MAX + 1)),
        }
        return self.perhaps_odd(fields, odd)

    def perhaps_odd(self, fields: dict[str, Any], odd: dict[str, tuple[Any, ...]]) -> Acquire:
        if self.random.random() < 0.15:
            [key] = fields["keys"]
            attempt = Attempt(key, "d", recover=self.random.random() < 0.8)
            odd_terms = (
                *(Terms(attempt=Attempt(key, digest)) for digest in ODD_DIGESTS),
                Terms(attempt=Attempt("another", "d")),
                Terms(require_clean=True, attempt=attempt),
            )
            is_odd = self.random.random() < 0.5
            fields["terms"] = self.random.choice(odd_terms) if is_odd else Terms(attempt=attempt)
        if self.random.random() < 0.4:
            name = self.random.choice(list(odd))
            fields[name] = self.random.choice(odd[name])
        return Acquire(**fields)


def seen(machine: Machine) -> object:
    """The snapshot, and what a restored machine would find out again."""
    state = machine.state
    return (
        machine.snapshot(),
        [(each.tasks or None, ids_of(each)) for each in state.sessions.values()],
        machine.counts(),
        state.tally.keys_waited,
        state.next_waiter,
    )


def ids_of(session: Session) -> list[int]:
    return session.requests.integer_ids if session.requests else []


def test_both_ways_lead_to_the_same(monkeypatch: pytest.MonkeyPatch) -> None:
    asked, unusual = Counter[type](), Counter[type]()
    applying = fast_path.apply_or_defer

    def counted(*arguments: Any) -> Iterator[tuple[Origin, Operation]]:
        for addressed in applying(*arguments):
            unusual[type(addressed[1])] += 1
            yield addressed

    monkeypatch.setattr(fast_path, "apply_or_defer", counted)
    queued, handed_over = Mock(wraps=table.enqueue), Mock(wraps=table.dequeue)
    monkeypatch.setattr(fast_path, "enqueue", queued)
    monkeypatch.setattr(fast_path, "dequeue", handed_over)
    for seed in range(SEEDS):
        both = Both(seed)
        both.tell(*(OpenSession(name, 900, OWNERS.get(name)) for name in SESSIONS))
        for _ in range(ENTRIES):
            told = [both.operation() for _ in range(both.random.choice((1, 1, 2, 5)))]
            asked.update(map(type, told))
            both.tell(*told, elapsed_ms=both.random.choice((0, 0, 1, 100)))
    short = [asked[kind] - unusual[kind] for kind in SHORT]
    short += [queued.call_count, handed_over.call_count]
    long = [unusual[kind] for kind in SHORT]
    assert min(*short, *long) > 90, (short, long)


def test_the_fast_path_handles_every_field() -> None:
    assert fast_path.IS_ENABLED, "handle the new field in fast_path.py, and list it there"


@pytest.mark.parametrize("kind", [Acquire, Attempt, Release, CloseSession])
def test_a_new_operation_field_takes_the_general_path(kind: type) -> None:
    extended = msgspec.defstruct(kind.__name__, [("priority", int, 0)], bases=(kind,))
    with patch(f"holdfast.table.operations.{kind.__name__}", extended):
        reloaded = runpy.run_path(fast_path.__file__)
    origin = Origin("n1", 1, 1)
    usual = [(origin, Acquire(("a",), "s", 5_000))]
    assert list(fast_path.apply_or_defer(Machine().state, usual, [])) == []
    batch = [(origin, reloaded["Acquire"](("a",), "s", 5_000))]
    machine = Machine()
    assert list(reloaded[fast_path.apply_or_defer.__name__](machine.state, batch, [])) == batch
    assert machine.snapshot() == Machine().snapshot()


@pytest.mark.parametrize("attempt", [None, Attempt("a", "d")])
def test_a_new_lock_option_takes_the_general_path(attempt: Attempt | None) -> None:
    extended = msgspec.defstruct("Terms", [("priority", int, 0)], bases=(Terms,))
    state = Machine().state
    state.level = HIGHEST_LEVEL
    terms = extended(attempt=attempt, priority=1)
    batch = [(Origin("n1", 1, 1), Acquire(("a",), "s", 5_000, terms=terms))]
    with patch.object(fast_path, "Terms", extended):
        assert list(fast_path.apply_or_defer(state, batch, [])) == batch


def test_a_client_may_give_up_its_very_first_wait() -> None:
    """Its request id is 0, which is a number like any other: nobody waits any more once it is settled."""
    both = Both(1)
    both.tell(OpenSession("s1", 900), OpenSession("s2", 900), Acquire(("a",), "s2", request_id=0))
    both.tell(Acquire(("a",), "s1", wait_ms=300, request_id=0))
    assert both.short.counts().waiters == 1
    both.tell(Acquire(("b",), "s1", request_id=1, settled=0))
    assert both.short.counts().waiters == 0
    assert "b" in both.short.state.occupants
