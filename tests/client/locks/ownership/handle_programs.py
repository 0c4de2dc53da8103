"""Programs in which a few callers take and release two keys in every way, while a writer of another client may wait.

Each program first draws which features it uses. One that has few features repeats them often, and so reaches their deep states.
A step that is not possible when its turn comes, as for an actor that is waiting, is left out by the run.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from hypothesis import strategies as st

from .actors import DIRECT, TASK_CARRIERS, Carrier, Host, Route
from .stage import WAIT_SECONDS

if TYPE_CHECKING:
    from random import Random

WRITER_KEY: Final = "x"
KEYS: Final = ("x", "y")
POOL: Final = "pool"
"""The actor that is a job of a pool with one thread."""


class Form(enum.Enum):
    BLOCK = "with lock"
    LOCKED = "inside locked"
    ACQUIRE = "lock.acquire()"
    KEY = "acquire_lock"

    @property
    def is_block(self) -> bool:
        return self in (Form.BLOCK, Form.LOCKED)


@dataclass(frozen=True)
class Take:
    actor: str
    form: Form
    keys: tuple[str, ...] = (WRITER_KEY,)
    is_reader: bool = False
    wait: int | None = 0
    is_reentrant: bool = False
    in_transaction: bool = False
    on_shared_object: bool = False
    """Whether it uses the one lock object that the program has for these keys and options."""
    route: Route = DIRECT

    @property
    def runs_in_own_task(self) -> bool:
        """`acquire_lock` acts for the task that has called it, wherever it is awaited."""
        return self.route.starts_task and self.form is Form.ACQUIRE

    def __str__(self) -> str:
        arguments = [self.keys[0] if len(self.keys) == 1 else f"[{', '.join(self.keys)}]"]
        arguments += ["mode='shared'"] * self.is_reader
        arguments += ["reentrant=True"] * self.is_reentrant
        arguments += ["transaction=session"] * self.in_transaction
        arguments += [f"wait={self.wait}"] * (self.wait != 0)
        listed = ", ".join(arguments)
        lock = f"{'the_one_' if self.on_shared_object else ''}lock({listed})"
        texts = {
            Form.BLOCK: f"with {lock}",
            Form.LOCKED: f"inside locked({listed})",
            Form.ACQUIRE: f"{lock}.acquire()",
            Form.KEY: f"acquire_lock({listed})",
        }
        return self.route.describe(texts[self.form])


@dataclass(frozen=True)
class Release:
    position: int
    """Chooses among the unfinished uses, oldest first. -1 is the newest."""
    by_grant: bool = False
    by_other_actor: bool = False
    is_surplus: bool = False
    """Whether it chooses among the released and the refused uses instead, whose grants must end nothing."""
    route: Route = DIRECT


@dataclass(frozen=True)
class Commit:
    position: int
    """Chooses among the open transactions."""


@dataclass(frozen=True)
class NextJob:
    """The pool's job returns, and its thread begins the next one."""


@dataclass(frozen=True)
class StartWriter:
    """Another client waits for `WRITER_KEY`, and releases it as soon as it is granted."""


Step = Take | Release | Commit | NextJob | StartWriter


@dataclass(frozen=True)
class HandleProgram:
    host: Host
    steps: tuple[Step, ...]
    pool: Carrier = Carrier.EXECUTOR


WRAPPERS: Final = {
    Host.THREADS: [],
    Host.TASKS: [
        *(Route(carrier) for carrier in TASK_CARRIERS),
        Route(Carrier.WAIT_FOR),
        Route(Carrier.GATHER, is_wrapped=True),
    ],
    Host.BLOCKING_TASKS: [
        Route(Carrier.TO_THREAD),
        Route(Carrier.TO_THREAD, is_wrapped=True),
        Route(Carrier.SYNC_TO_ASYNC),
        Route(Carrier.SYNC_TO_ASYNC, is_wrapped=True),
    ],
}


class _Features:
    """The choices that one program has for its steps. A repeated value is more likely."""

    def __init__(self, random: Random, host: Host) -> None:
        self._choose = choose = random.choice
        casts = [["a"], ["a"], ["a", "a", "b"]]
        if host is Host.THREADS:
            casts += [[POOL], [POOL, POOL, "a"]]
        self.actors = choose(casts)
        self.forms = choose([list(Form), list(Form), [Form.ACQUIRE, Form.BLOCK], [Form.ACQUIRE]])
        self.readers = choose([[True], [False], [True], [False, True]])
        if not any(self.readers):
            self.forms = choose([self.forms, [Form.KEY]])
        self.keys = choose([[("x",)], [("x",)], [("x",), ("x",), ("y",), KEYS, KEYS]])
        self.waits = choose([[0], [0, 0, WAIT_SECONDS], [0, WAIT_SECONDS, None]])
        self.reentries = choose([[False], [False], [False, True, True]])
        self.shared_objects = choose([[False], [False], [False, True, True]])
        self.transactions = choose([[False], [False], [False], [False, True]])
        self.routes = [DIRECT]
        if WRAPPERS[host] and not any(self.transactions):
            wrapper = choose(WRAPPERS[host])
            self.routes = choose(
                [[DIRECT], [DIRECT, wrapper], [wrapper], [DIRECT, *WRAPPERS[host]]]
            )
        self.release_routes = [DIRECT, *self.routes]
        if host is Host.THREADS:
            self.release_routes.append(Route(Carrier.OTHER_EXECUTOR, is_wrapped=True))

    def draw_opening(self) -> list[Step]:
        """Return no steps, or the start of a batch: readers overlap while a writer waits, and the first one ends."""
        if not all(self.readers) or self._choose([True, False]):
            return []
        first_release = replace(self._draw_release(is_surplus=False), position=0)
        return [self._draw_take(), StartWriter(), self._draw_take(), first_release]

    def draw_step(self, unfinished: int) -> Step:
        kinds = ["take"] * (6 if unfinished < 2 else 3)
        if unfinished:
            kinds += ["release"] * (1 if unfinished < 2 else 4) + ["surplus", "writer", "writer"]
            kinds += ["commit"] * any(self.transactions) + ["job", "job"] * (POOL in self.actors)
        match self._choose(kinds):
            case "take":
                return self._draw_take()
            case "release":
                return self._draw_release(is_surplus=False)
            case "surplus":
                return self._draw_release(is_surplus=True)
            case "commit":
                return Commit(self._choose([0, -1]))
            case "job":
                return NextJob()
        return StartWriter()

    def _draw_take(self) -> Take:
        choose = self._choose
        form, is_reader = choose(self.forms), choose(self.readers)
        if form is Form.KEY and is_reader:
            form = Form.ACQUIRE
        take = Take(choose(self.actors), form, choose(self.keys), is_reader, choose(self.waits))
        if not form.is_block:
            take = replace(take, route=choose(self.routes))
        if form is Form.KEY:
            return take
        take = replace(take, is_reentrant=choose(self.reentries))
        if choose(self.transactions):
            return replace(take, in_transaction=True)
        if form is not Form.LOCKED and choose(self.shared_objects):
            return replace(take, on_shared_object=True, wait=0 if form.is_block else take.wait)
        return take

    def _draw_release(self, *, is_surplus: bool) -> Release:
        choose = self._choose
        return Release(
            position=choose([-1, 0, 0, 1]),
            by_grant=choose([False, True]),
            by_other_actor=choose([False, False, False, True]),
            is_surplus=is_surplus,
            route=choose(self.release_routes),
        )


def generate_program(random: Random, host: Host) -> HandleProgram:
    features = _Features(random, host)
    steps = features.draw_opening()
    unfinished = 1 if steps else 0  # an estimate, because an acquire may be refused
    for _ in range(random.randint(6, 16)):
        step = features.draw_step(unfinished)
        steps.append(step)
        if isinstance(step, Take):
            unfinished += 1
        elif isinstance(step, Release) and not step.is_surplus:
            unfinished -= 1
    # Hypothesis shrinks each choice to its first value, and so drops the steps that a failure does not need.
    steps = [step for step in steps if random.choice([False] + [True] * 30)]
    pool = random.choice([Carrier.EXECUTOR, Carrier.DEPENDENCY])
    return HandleProgram(host, tuple(steps), pool)


def programs(host: Host) -> st.SearchStrategy[HandleProgram]:
    return st.builds(generate_program, st.randoms(use_true_random=False), st.just(host))
