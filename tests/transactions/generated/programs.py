"""The generated programs: short requests that use one database, each with one disturbance.

A step is the name of an action, or a `Block` of further steps. Every block ends with a step of its own, in which it commits,
releases its savepoint, or leaves Holdfast's lock or function.

| action | what it does |
| --- | --- |
| read, call | a plain query, and one whose text does not tell whether it writes |
| write, hidden write | inserts a row, in the second case by a statement that looks like a query |
| add, flush, attribute | adds an object to the session, flushes, and reads an attribute of the last object |
| fail, add invalid | a statement that fails, and an object whose flush fails |
| deferred | inserts a row that fails the commit |
| commit, rollback, close | ends the transaction of the session, or of the connection without one |
| remove | closes the current session of a scoped session, which then makes a new one |
| callback | adds a commit callback of Django, which catches a failed statement around an `atomic` block of its own |
| repeat | closes the session, and asks for the same keys in a new one on the same connection, as a test's next request does |
| outer commit, outer rollback | ends the transaction of the connection below the session |
"""

from __future__ import annotations

from dataclasses import dataclass

from hypothesis import strategies as st

SESSION, CONNECTION, DJANGO = "session", "connection", "django"
JOINED, IN_SAVEPOINT = "session that joins a connection", "session in a savepoint of a connection"
ROUTED, SCOPED = "session whose get_bind gives a connection", "scoped session"
ON_OUTER_CONNECTION = (JOINED, IN_SAVEPOINT, ROUTED)
"""The owners that the usual rollback fixtures of test suites make."""

LOCKS = ("lock", "second lock")
CALLS = ("once", "unstorable once", "payment", "processing payment")
"""A payment's steps run in `book`, and those of a processing one in its body."""
GUARDS = (*LOCKS, *CALLS)

WRITES = ("write", "hidden write", "add")


@dataclass(frozen=True)
class Block:
    """Steps inside `try`, `begin`, `savepoint`, or one of `GUARDS`."""

    kind: str
    steps: tuple[str | Block, ...]

    def __repr__(self):
        return f"block({', '.join(map(repr, (self.kind, *self.steps)))})"


def block(kind, *steps):
    return Block(kind, steps)


@dataclass(frozen=True)
class Program:
    """A request. After an exception it runs its `handler`, and in any case it closes its session and its connection."""

    owner: str
    steps: tuple[str | Block, ...]
    handler: tuple[str, ...] = ()
    is_slow: bool = False
    """Whether a second passes before each step, so that a release in the background overtakes the request."""

    @property
    def root(self):
        return block("request", block("try", *self.steps), block("try", *self.handler))


@dataclass(frozen=True)
class Disturbance:
    """One event. `step` is a position in `list_steps`, and `count` is the number of requests or awaits that pass from there on.

    | kind | what happens |
    | --- | --- |
    | raise, interrupt | the step raises an `Exception`, or a `BaseException` as gevent's timeout does |
    | lose request, lose reply | the connection breaks before or after the database has run a request |
    | cancel | the task is cancelled at an await; with a `count` of 0, at one of its own before the step |
    | cancel always | the same, and again at every later await, as AnyIO does |
    """

    kind: str
    step: int
    count: int = 0


def list_steps(step):
    """Return the names of `step` and of all steps in it, in the order in which they run."""
    if isinstance(step, str):
        return [step]
    inner = [name for each in step.steps for name in list_steps(each)]
    return [step.kind, *inner, f"end of {step.kind}"]


def _list_actions(owner):
    actions = ["read", "call", "write", "hidden write"] + ["add", "flush"] * ("session" in owner)
    return actions + ["callback"] * 2 * (owner == DJANGO)


def _list_caught_errors(owner):
    errors = [block("try", "fail"), block("try", block("savepoint", "write", "fail"))]
    return errors + [block("try", "add invalid", "flush")] * ("session" in owner)


def _draw_filler(random, owner, *, may_end):
    """Draw up to two steps. They end the transaction only if `may_end`."""
    actions = _list_actions(owner)
    choices = [*actions, *actions, *_list_caught_errors(owner), "deferred"]
    choices += [block("savepoint", "write"), block("try", "read")]
    if may_end:
        choices += ["commit", "rollback"] + ["close", "attribute"] * ("session" in owner)
        choices += ["remove"] * (owner == SCOPED)
    return random.choices(choices, k=random.choice([0, 0, 1, 2]))


def _draw_guard(random, owner, kinds, *, may_end, inner=()):
    """Draw a guarded part. Its last write is followed by no rollback of its own, so a result claims that row."""
    wrappers = random.choice([(), (), ("try",), ("try",), ("savepoint",), ("savepoint", "try")])
    may_end = may_end and "savepoint" not in wrappers
    ends = [(), (), ("read",), ("call",), *((each,) for each in _list_caught_errors(owner))]
    ends += [("commit",), ("commit", "attribute"), (block("try", "commit"),)] * may_end
    ends += [("commit", "read")] * 3 * (may_end and owner in ON_OUTER_CONNECTION)
    write = random.choice([each for each in _list_actions(owner) if each in WRITES])
    before = _draw_filler(random, owner, may_end=may_end)
    if may_end and owner == SCOPED:
        before += random.choice([[], ["remove"], ["remove"]])
    guard = block(random.choice(kinds), *inner, *before, write, *random.choice(ends))
    for each in wrappers:
        guard = block(each, guard)
    return guard


def _draw_program(random, owners):
    """Draw a program with one guarded part, or two that follow or contain each other."""
    owner = random.choice(owners)
    has_begin = random.choice([True, True, False] if owner == DJANGO else [False, False, True])
    may_end = owner != DJANGO and not has_begin
    calls = () if owner == CONNECTION else CALLS
    shape = random.choice(["one", "one", "consecutive", "nested"])
    if shape == "nested":
        inner = _draw_guard(random, owner, (*calls, "second lock"), may_end=False)
        guards = [_draw_guard(random, owner, ("lock", *calls[:1]), may_end=may_end, inner=[inner])]
    else:
        count = 1 if shape == "one" else 2
        guards = [
            _draw_guard(random, owner, (*calls, *LOCKS), may_end=may_end) for _ in range(count)
        ]
    before, after = (_draw_filler(random, owner, may_end=may_end) for _ in range(2))
    steps = [*before, *guards, *after]
    if has_begin:
        steps = [block("begin", *steps)]
    elif may_end:
        steps += random.choice([["commit"], ["commit"], ["commit"], ["rollback"], []])
    handlers = [(), ("rollback",), ("commit",), ("rollback", "write", "commit")]
    handler = () if owner == DJANGO else random.choice(handlers)
    if owner in ON_OUTER_CONNECTION:
        ending = random.choice(["outer commit", "outer commit", "outer rollback"])
        steps, handler = [*steps, "repeat", ending], (*handler, "close", ending)
    return Program(owner, tuple(steps), handler, is_slow=random.choice([False, True]))


def _draw_case(random, owners, kinds):
    """Draw a program, and a disturbance of one of `kinds` at or after its first guarded part, or None."""
    program = _draw_program(random, owners)
    if (kind := random.choice([*kinds, *kinds, None])) is None:
        return program, None
    names = list_steps(program.root)
    first = next(number for number, name in enumerate(names) if name in GUARDS)
    handler_begins = len(names) - len(program.handler) - 3
    steps = [*range(first, handler_begins - 1), len(names) - 1]
    # Most of Holdfast's own work is at the end of a guarded part or of a transaction.
    ends = (
        "commit",
        "rollback",
        "close",
        "remove",
        "repeat",
        "end of begin",
        *(f"end of {each}" for each in GUARDS),
    )
    steps += [each for each in steps if names[each].endswith(ends)] * 2
    counts = [0] if kind in ("raise", "interrupt") else [0, 0, 1, 1, 2, 3]
    return program, Disturbance(kind, random.choice(steps), random.choice(counts))


def cases(owners, kinds):
    """Return the strategy for `_draw_case`. Hypothesis chooses only a seed, because its own mutations mostly repeat a program."""
    return st.randoms(use_true_random=True).map(lambda it: _draw_case(it, owners, kinds))
