"""The generated programs of workers that change accounts under plain locks. The key of an account is its name.

A worker serves requests, each with a new session or connection. A step is an `Action`, a `Block` or a `Locked`.

| action | what it does |
| --- | --- |
| load | loads the account without a lock, and keeps the object |
| read | reads the balance under the account's lock |
| change | reads the balance under the account's exclusive lock, and in a later turn writes a higher one |
| flush, commit, rollback, close | calls that method of the session or the connection |
| raise | raises an exception of the application |

| block | what it does |
| --- | --- |
| request | closes its session or connection at its end, and catches every exception |
| transaction | `atomic()` or `begin()`; inside an open transaction, a savepoint |
| savepoint | `atomic()` or `begin_nested()` |
| try | catches the application's exception, a refused acquire, and the `LockLost` of a lock's block |

A worker skips an action that is not allowed where it stands, such as `commit` in a savepoint. So a program stays correct when any
step is removed, which is how it is shrunk.
"""

from __future__ import annotations

import itertools
import random
from dataclasses import dataclass, replace
from typing import NamedTuple

ACCOUNTS = "abc"
DJANGO, SESSION, CONNECTION = "django", "session", "connection"

BLOCK_FORMS = ("with", "locked")
HANDLE_FORMS = ("acquire()", "acquire_lock")
LONG_WAIT_SECONDS = 100
_LOSS_TIMES = [(each, False) for each in range(7)] + [(each, True) for each in (0, 0, 0, 1, 2, 4)]


def _format_call(step):
    """Return the shortest expression that makes `step`, so that a failed program can be pasted into a test."""
    defaults = step._field_defaults
    arguments = [
        f"{name}={value!r}" if name in defaults and name != "account" else repr(value)
        for name, value in step._asdict().items()
        if name not in defaults or value != defaults[name]
    ]
    return f"{type(step).__name__}({', '.join(arguments)})"


class Action(NamedTuple):
    name: str
    account: str = ""

    __repr__ = _format_call


class Block(NamedTuple):
    kind: str
    steps: tuple

    __repr__ = _format_call


class Locked(NamedTuple):
    """Steps under a lock. Each letter of `keys` is one key."""

    form: str
    keys: str
    steps: tuple
    wait: int | None = None
    is_reader: bool = False
    is_reentry: bool = False

    __repr__ = _format_call


class Loss(NamedTuple):
    """An operator releases an exclusive key of `worker`, which has had `turns` turns with such a key."""

    worker: int
    turns: int
    is_after_block: bool = False
    """Whether only the keys count that a transaction keeps after their block."""


@dataclass(frozen=True)
class Program:
    workers: tuple[tuple[Block, ...], ...]
    schedule: int | None = None
    """The seed that chooses the worker of each turn. With None, the workers take turns."""
    loss: Loss | None = None
    shares_client: bool = False
    has_own_leases: bool = False
    """Whether locks have `ttl=`, and so a session each."""
    expires_on_commit: bool = True


def _draw_lock(chance, owner, outer):
    """Draw a lock inside the locks `outer`: a re-entry of the innermost one, or a lock on other keys."""
    free = [each for each in ACCOUNTS if not any(each in lock.keys for lock in outer)]
    if outer and (not free or chance.random() < 0.3):
        form = chance.choice((*BLOCK_FORMS, "acquire()"))
        keys = chance.choice((outer[-1].keys, chance.choice(outer[-1].keys)))
        is_reentry = not outer[-1].is_reader or chance.random() < 0.5  # a reader needs no option
        lock = outer[-1]._replace(form=form, keys=keys, is_reentry=is_reentry)
    else:
        lock = _draw_new_lock(chance, free, outer)
    return lock._replace(steps=_draw_steps(chance, owner, (*outer, lock), depth=len(outer) + 1))


def _draw_new_lock(chance, free, outer):
    form = chance.choice(("with", *BLOCK_FORMS, *HANDLE_FORMS))
    has_options = form != "acquire_lock"
    is_reader = has_options and chance.random() < 0.2
    keys = chance.choice(free[:2] + free)
    if has_options and not is_reader and len(free) > 1 and chance.random() < 0.25:
        keys = "".join(chance.sample(free, 2))
    # Blocks that nest in opposite orders need a limit even without transactions.
    is_in_order = all(max(each.keys) < min(keys) for each in outer)
    wait = chance.choice([0, LONG_WAIT_SECONDS, LONG_WAIT_SECONDS] + [None] * 5 * is_in_order)
    return Locked(form, keys, (), wait, is_reader)


def _list_actions(owner, locks):
    actions = [Action("raise")]
    if owner != DJANGO:
        actions += map(Action, ("commit", "commit", "commit", "rollback", "close"))
    if owner == SESSION:
        actions += [Action("flush"), Action("flush")]
    if not locks:
        return actions + [Action("load", each) for each in "aabbc"]
    for lock in locks:
        actions += [Action("read", each) for each in lock.keys] * 2
    changes = [Action("change", key) for lock in locks if not lock.is_reader for key in lock.keys]
    return actions + (changes * 12)[:12]


def _draw_step(chance, owner, locks, depth):
    lock_weight = (8, 2, 0.5, 0)[len(locks)] * (depth < 4)
    block_weight = 2 * (depth < 3)
    (kind,) = chance.choices(
        ("lock", "block", "action"), (lock_weight, block_weight, 6 if locks else 3)
    )
    if kind == "lock":
        return _draw_lock(chance, owner, locks)
    if kind == "action":
        return chance.choice(_list_actions(owner, locks))
    block = Block(
        chance.choice(("transaction", "savepoint")), _draw_steps(chance, owner, locks, depth + 1)
    )
    if chance.random() < 0.4:
        return Block("try", (block._replace(steps=(*block.steps, Action("raise"))),))
    return block


def _draw_steps(chance, owner, locks, depth):
    count = chance.choice((1, 1, 2, 2) if depth else (1, 2, 2, 3))
    steps = [_draw_step(chance, owner, locks, depth) for _ in range(count)]
    return tuple(Block("try", (each,)) if _may_be_tried(chance, each) else each for each in steps)


def _may_be_tried(chance, step):
    return isinstance(step, Locked) and chance.random() < 0.25


def _draw_transfer(chance):
    """Draw changes of two accounts, each under a lock of its own, in any order."""
    forms = (*BLOCK_FORMS, *HANDLE_FORMS)
    return tuple(
        Locked(chance.choice(forms), each, (Action("change", each),))
        for each in chance.sample("ab", 2)
    )


def _draw_request(chance, owner, *, is_transfer):
    steps = _draw_transfer(chance) if is_transfer else _draw_steps(chance, owner, (), depth=0)
    if owner != DJANGO and chance.random() < 0.5:
        load = Action("load", chance.choice("aab"))
        steps = (load, *[Action("commit")] * (chance.random() < 0.3), *steps)
    if chance.random() < (0.8 if owner == DJANGO else 0.3):
        return Block("request", (Block("transaction", steps),))
    return Block("request", (*steps, *[Action("commit")] * (chance.random() < 0.9)))


def generate_program(owner, seed):
    chance = random.Random(f"{owner} {seed}")  # noqa: S311 - a test
    transfer_share = chance.choice((0, 0, 0.3, 1))
    workers = tuple(
        tuple(
            _draw_request(chance, owner, is_transfer=chance.random() < transfer_share)
            for _ in range(chance.choice((1, 1, 2)))
        )
        for _ in range(chance.choice((2, 2, 3)))
    )
    loss = Loss(chance.randrange(len(workers)), *chance.choice(_LOSS_TIMES))
    program = Program(
        workers,
        schedule=seed,
        loss=loss if chance.random() < 0.5 else None,
        shares_client=chance.random() < 0.5,
        has_own_leases=chance.random() < 0.3,
        expires_on_commit=chance.random() < 0.6,
    )
    # Behind a lost handle of its own client, a call waits in that client, where the schedule cannot see it.
    if program.loss and any(each in repr(workers) for each in HANDLE_FORMS):
        return replace(program, shares_client=False)
    return program


def _generate_shorter_steps(steps):
    for index, step in enumerate(steps):
        before, after = steps[:index], steps[index + 1 :]
        yield (*before, *after)
        if isinstance(step, Action):
            continue
        if isinstance(step, Locked) or step.kind != "request":
            yield (*before, *step.steps, *after)
        for shorter in _generate_shorter_steps(step.steps):
            yield (*before, step._replace(steps=shorter), *after)


def _generate_simpler_programs(program):
    for index, requests in enumerate(program.workers):
        if requests:
            yield replace(
                program, workers=(*program.workers[:index], (), *program.workers[index + 1 :])
            )
    for index, requests in enumerate(program.workers):
        for shorter in _generate_shorter_steps(requests):
            workers = (*program.workers[:index], shorter, *program.workers[index + 1 :])
            yield replace(program, workers=workers)
    defaults = Program(program.workers, program.schedule)
    for name in ("loss", "shares_client", "has_own_leases", "expires_on_commit"):
        if getattr(program, name) != getattr(defaults, name):
            yield replace(program, **{name: getattr(defaults, name)})
    if program.loss and program.loss.turns:
        yield replace(program, loss=program.loss._replace(turns=program.loss.turns - 1))


def shrink(program, fails):
    """Return a simpler program that `fails` too. Each simplification is tried once, because a try takes a whole run."""
    tried = 0
    while simpler := next(itertools.islice(_generate_simpler_programs(program), tried, None), None):
        if fails(simpler):
            program = simpler
        else:
            tried += 1
    return program
