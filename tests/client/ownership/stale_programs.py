"""Programs in which workers of one process take one key with `acquire_lock`, lose it, and go on beside their successors.

A worker is a thread or a task. It reaches the client through wrappers, which hide more or less of who it is.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from hypothesis import strategies as st

from .actors import DIRECT, EXECUTORS, TASK_CARRIERS, Carrier, Host, Route

if TYPE_CHECKING:
    from random import Random


class KeyObject(enum.Enum):
    CONSTANT = "KEY"
    """All workers pass one `str` object."""
    OWN = "key"
    """The worker computes the key once."""
    RECOMPUTED = "build_key()"
    """The worker computes the key for each call."""


@dataclass(frozen=True)
class Style:
    """How a worker calls the client."""

    acquire: Route = DIRECT
    ask: Route = DIRECT
    release: Route = DIRECT
    key_object: KeyObject = KeyObject.OWN
    releases_by_grant: bool = False


class Loss(enum.Enum):
    FORCED = "an operator releases the lock by force"
    EXPIRED = "the session expires"


@dataclass(frozen=True)
class Acquire:
    """A new worker calls `acquire_lock`."""

    style: Style


@dataclass(frozen=True)
class Lose:
    """The live lock is lost."""

    loss: Loss
    is_noticed: bool


class Action(enum.Enum):
    ASK = "calls grant_of"
    RELEASE = "releases its lock"
    RELEASE_AGAIN = "releases although it has no lock, after a release or a refusal"
    RETRY = "acquires again, and has not released its lost lock"
    END = "ends without releasing its lost lock"


@dataclass(frozen=True)
class Act:
    action: Action
    position: int
    """Chooses among the workers for which the action is possible, oldest first. -1 is the newest."""


Step = Acquire | Lose | Act


@dataclass(frozen=True)
class StaleProgram:
    host: Host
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
ACTIONS: Final = [Action.ASK, Action.RELEASE] * 3 + [Action.RELEASE_AGAIN, Action.RETRY, Action.END]


def _draw_style(random: Random, host: Host) -> Style:
    choose = random.choice
    wrapper = choose(WRAPPERS[host])
    routes = choose([[DIRECT], [wrapper], [DIRECT, wrapper], WRAPPERS[host]])
    return Style(
        acquire=choose(routes),
        ask=choose(routes),
        release=choose(routes),
        key_object=choose(list(KeyObject)),
        releases_by_grant=choose([False] * 5 + [True]),
    )


def generate_program(random: Random, host: Host) -> StaleProgram:
    """Generate rounds, in each of which a worker acquires, some workers act, and the lock is usually lost."""
    choose = random.choice
    # The workers of a real program often run the same code.
    styles = [_draw_style(random, host) for _ in range(random.randint(1, 3))]
    steps: list[Step] = [Acquire(choose(styles))]
    for _ in range(random.randint(1, 4)):
        if choose([True, True, True, False]):
            steps.append(Lose(choose(list(Loss)), is_noticed=choose([True, False])))
        if choose([False, False, True]):
            steps.append(Act(choose([Action.RETRY, Action.END]), choose([0, -1])))
        steps.append(Acquire(choose(styles)))
        steps += [Act(choose(ACTIONS), choose([0, -1, 1])) for _ in range(random.randint(0, 3))]
    steps += [Act(Action.RELEASE, choose([0, -1, 1])) for _ in range(random.randint(0, 4))]
    return StaleProgram(host, tuple(steps))


def programs(host: Host) -> st.SearchStrategy[StaleProgram]:
    return st.builds(generate_program, st.randoms(use_true_random=False), st.just(host))
