"""Programs in which the workers of one client lose their locks, and go on beside the workers that come after them.

A worker is a thread or a task. It reaches the client through wrappers, which hide more or less of who it is. The workers of one
program all call by key, or all share one lock object.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from hypothesis import strategies as st

from .actors import DIRECT, EXECUTORS, TASK_CARRIERS, Carrier, Host, Route

if TYPE_CHECKING:
    from random import Random

KEYS: Final = ("x", "y")
PERMITS: Final = 2


class Kind(enum.Enum):
    KEY = "calls by key"
    EXCLUSIVE = "one exclusive lock object"
    REENTRANT = "one lock object with reentrant=True"
    READER = "one reader object"
    SEMAPHORE = "one semaphore object"

    @property
    def is_exclusive(self) -> bool:
        return self not in (Kind.READER, Kind.SEMAPHORE)


@dataclass(frozen=True)
class Style:
    """How a worker calls the client."""

    keys: tuple[str, ...]
    names: tuple[str, ...]
    """Those of its keys that it passes to `release_lock` and `grant_of`."""
    acquire: Route = DIRECT
    ask: Route = DIRECT
    release: Route = DIRECT
    releases_by_grant: bool = False


class Loss(enum.Enum):
    FORCED = "an operator releases the lock by force"
    EXPIRED = "the session expires"


@dataclass(frozen=True)
class Acquire:
    """A new worker acquires."""

    style: Style
    waits: bool = False


@dataclass(frozen=True)
class Lose:
    loss: Loss
    is_noticed: bool
    position: int
    """Chooses among the live locks."""


@dataclass(frozen=True)
class Visit:
    """A lock that is outside the rule takes a key that the store has free, and releases it."""

    key: str
    is_of_same_client: bool


class Action(enum.Enum):
    ASK = "calls grant_of"
    RELEASE = "releases, as it must after each grant"
    RELEASE_AGAIN = "releases although it has no lock, after a release or a refusal"
    RETRY = "acquires again"
    END = "ends, and leaves its releases to another worker"


@dataclass(frozen=True)
class Act:
    action: Action
    position: int
    """Chooses among the workers for which the action is possible, oldest first. -1 is the newest."""


Step = Acquire | Lose | Visit | Act


@dataclass(frozen=True)
class StaleProgram:
    host: Host
    kind: Kind
    keys: tuple[str, ...]
    """Those of the lock object, or all that the calls by key use."""
    steps: tuple[Step, ...]


def _wrap(*carriers: Carrier) -> list[Route]:
    return [Route(carrier, is_wrapped=True) for carrier in carriers]


WRAPPERS: Final = {
    Host.THREADS: _wrap(*EXECUTORS, Carrier.DEPENDENCY),
    Host.TASKS: [*_wrap(*TASK_CARRIERS), *map(Route, TASK_CARRIERS)],
    Host.BLOCKING_TASKS: [
        *_wrap(Carrier.TO_THREAD, Carrier.SYNC_TO_ASYNC, *EXECUTORS, Carrier.DEPENDENCY),
        Route(Carrier.TO_THREAD),
        Route(Carrier.SYNC_TO_ASYNC),
        Route(Carrier.EXECUTOR),
    ],
}
KINDS: Final = [Kind.KEY] * 3 + [Kind.EXCLUSIVE, *Kind]
ACTIONS: Final = [*[Action.RELEASE] * 2, Action.RELEASE_AGAIN, Action.RETRY, *Action]


def _draw_style(random: Random, host: Host, kind: Kind, keys: tuple[str, ...]) -> Style:
    choose = random.choice
    wrapper = choose(WRAPPERS[host])
    routes = choose([[DIRECT], [wrapper], [DIRECT, wrapper], WRAPPERS[host]])
    names = keys
    if kind is Kind.KEY:
        keys = choose([keys, keys[:1], keys[-1:]])
        names = choose([keys, keys[:1], keys[-1:]])
    by_grant = choose([False] * 5 + [True])
    return Style(keys, names, choose(routes), choose(routes), choose(routes), by_grant)


def generate_program(random: Random, host: Host) -> StaleProgram:
    """Generate rounds, in each of which a lock is usually lost, a new worker acquires, and some workers act."""
    choose = random.choice
    kind = choose(KINDS)
    keys = choose([KEYS[:1], KEYS]) if kind.is_exclusive else KEYS[:1]
    # The workers of a real program often run the same code.
    styles = [_draw_style(random, host, kind, keys) for _ in range(random.randint(1, 3))]
    steps: list[Step] = [Acquire(choose(styles))]
    if kind is Kind.REENTRANT:
        steps += [Act(Action.RETRY, 0)] * random.randint(0, 2)
    for _ in range(random.randint(1, 3)):
        lose = Lose(choose(list(Loss)), choose([True, False]), choose([0, -1]))
        acquire = Acquire(choose(styles), waits=choose([False, True]))
        steps += choose([[lose, acquire], [lose, acquire], [acquire, lose], [acquire]])
        if choose([False, False, False, True]):
            steps.append(Visit(choose(keys), is_of_same_client=choose([False, True])))
        steps += [Act(choose(ACTIONS), choose([0, -1, 1])) for _ in range(random.randint(0, 3))]
    return StaleProgram(host, kind, keys, tuple(steps))


def programs(host: Host) -> st.SearchStrategy[StaleProgram]:
    return st.builds(generate_program, st.randoms(use_true_random=False), st.just(host))
