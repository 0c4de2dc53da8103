"""Random logs, drawn with the generators of the simulator's walks (holdfast_jepsen/sim/table/walk.py).

Unlike those walks, a log stays at one format level and keeps the shipped thresholds, because a release must be able to apply it.
"""

from __future__ import annotations

import random
from collections import deque
from dataclasses import dataclass, replace
from typing import Final

from frozen_logs.replay import Log
from frozen_logs.writer import LogWriter
from holdfast.table import operations as ops
from holdfast.table.cleanup import KEYS_PER_ENTRY
from holdfast.table.formats.layouts import required_level
from holdfast.table.formats.levels import GRADUAL_CLEANUP_LEVEL
from holdfast.table.limits.definitions import Limits
from holdfast_jepsen.model.reference.machine import ReferenceModel
from holdfast_jepsen.sim.table import boundaries, crowds, life_cycle, operations, transfers
from holdfast_jepsen.sim.table.walk import GENERATORS, ORIGIN_STEPS

ENTRIES: Final = 250
"""The length of a walk. Several short walks reach more than a long one, whose few keys end up closed."""
IDLE_SHARE: Final = 0.02
"""The share of the barriers, and of the operations of a later level, that stay in the log. Neither changes a lock."""
BALLAST_KEYS: Final = 64


@dataclass(frozen=True)
class Plan:
    """The initial limits of a walk, and how often it uses each generator.

    With a `theme` of `crowds.py`, the lock table is mostly behind with its cleanup.
    """

    name: str
    limits: Limits
    weights: dict[str, int]
    theme: str = ""


_ACTS: Final = sorted({*operations.ACTS, *operations.ATTEMPT_ACTS, *operations.LEVEL_8_ACTS})
_QUEUES: Final = {"lock": 10, "act": 4, "edge": 1}
_MIXED: Final = {"general": 12, "act": 3, "life": 6, "edge": 4, "limits": 1, "redis": 2, "rare": 1}
_ATTEMPTS: Final = {"life": 24, "general": 4, "edge": 1, "limits": 1, "transfer": 2}
_REDIS: Final = {"redis": 8, "general": 4, "life": 2, "edge": 3, "limits": 1, "rare": 2}
_CROWDS: Final = {"crowd": 30, "general": 3, "life": 4, "redis": 2}
_LONG_QUEUES: Final = replace(operations.WIDE, ended_sessions_max=0)
"""Limits under which a session that has expired can be opened again at once."""
_SHORT_QUEUES: Final = replace(
    _LONG_QUEUES,
    ttl_ms_max=900,
    wait_ms_max=899,
    keys_per_acquire_max=2,
    sessions_max=4,
    keys_held_max=6,
    waiters_max=2,
    waiters_per_key_max=1,
    request_ids_per_session_max=3,
    trail_bytes_max=500,
)
PLANS: Final = (
    Plan("wide limits", operations.WIDE, _MIXED),
    Plan("tight limits", operations.TIGHT, _MIXED),
    Plan("queues", _LONG_QUEUES, _QUEUES),
    Plan("short queues", _SHORT_QUEUES, _QUEUES),
    Plan("attempts", operations.WIDE, _ATTEMPTS),
    Plan("few records", operations.FEW_RECORDS, _ATTEMPTS),
    Plan("few bytes", operations.FEW_BYTES, _ATTEMPTS | _MIXED),
    Plan("redis", operations.WIDE, _REDIS),
    *(Plan(f"cleanup of {theme}", crowds.LIMITS, _CROWDS, theme) for theme in crowds.THEMES),
)


def draw_logs(level: int) -> list[Log]:
    """Return one log for each plan that applies at a format level. The result depends only on the level."""
    plans = [each for each in PLANS if not each.theme or level >= GRADUAL_CLEANUP_LEVEL]
    return [_Walk(plan, level).run() for plan in plans]


class _Walk:
    """One random log, and the reference model from which the generators pick their targets."""

    def __init__(self, plan: Plan, level: int) -> None:
        self._plan = plan
        self._rng = random.Random(f"{plan.name} {level}")  # noqa: S311 - it must be repeatable
        self._writer = LogWriter(level, plan.limits)
        self._model = ReferenceModel(plan.limits)
        self._reads: deque[tuple[ops.RedisRead, ...]] = deque(maxlen=4)

    def run(self) -> Log:
        rng, writer = self._rng, self._writer
        self._send(
            [
                ops.OpenSession(name, 700, operations.OWNERS.get(name))
                for name in operations.SESSIONS
            ],
            0,
        )
        for _ in range(ENTRIES - 1):
            if self._plan.theme and not self._model.is_behind and rng.random() < 0.1:
                self._fall_behind()
                continue
            writer.term += rng.random() < 0.03
            addressed = [
                (writer.take_origin(rng.choice(("n1", "n2")), rng.choice(ORIGIN_STEPS)), operation)
                for operation in [self._draw_allowed() for _ in range(rng.choice((1, 1, 2, 3, 6)))]
            ]
            elapsed_ms = boundaries.draw_elapsed_ms(rng, self._model) if rng.random() < 0.3 else 0
            self._model.apply(writer.append(addressed, elapsed_ms))
        return writer.finish(self._plan.name)

    def _send(self, batch: list[ops.Operation], elapsed_ms: int) -> None:
        addressed = [(self._writer.take_origin(), each) for each in batch]
        self._model.apply(self._writer.append(addressed, elapsed_ms))

    def _fall_behind(self) -> None:
        """Close a session that has more keys than an entry cleans up. Whatever ends next must wait behind it."""
        session = f"ballast{self._model.token}"
        holds = [
            ops.Acquire(tuple(f"z{hold}/{key}" for key in range(BALLAST_KEYS)), session)
            for hold in range(4 * KEYS_PER_ENTRY // BALLAST_KEYS)
        ]
        self._send([ops.OpenSession(session, 900), *holds, ops.CloseSession(session)], 0)

    def _draw_allowed(self) -> ops.Operation:
        while True:
            drawn = self._draw_operation()
            if isinstance(drawn, operations.Aimed):
                drawn = operations.aim(self._model, drawn)
            is_idle = type(drawn) is ops.Barrier or required_level(drawn) > self._writer.level
            if not is_idle or self._rng.random() < IDLE_SHARE:
                return drawn

    def _draw_operation(self) -> ops.Operation | operations.Aimed:
        rng, model, weights = self._rng, self._model, self._plan.weights
        if model.is_behind and rng.random() < 0.02:
            return ops.CleanUp()
        match rng.choices(list(weights), list(weights.values()))[0]:
            case "crowd":
                return crowds.draw_operation(rng, model, self._plan.theme)
            case "lock" if len(model.sessions) > 2:
                return operations.walk_operation(rng)
            case "lock":
                return operations.Aimed("keep", rng.randrange(1000))
            case "act":
                return operations.Aimed(rng.choice(_ACTS), rng.randrange(1000))
            case "life":
                return life_cycle.draw_next_step(rng, model, rng.choice(operations.KEYS[:3]))
            case "edge":
                return boundaries.draw_edge_operation(rng, model)
            case "limits" if rng.random() < 0.3:
                return operations.Aimed("set limits", rng.randrange(10_000))
            case "limits":
                return boundaries.draw_limits_at_usage(rng, model)
            case "transfer" if rng.random() < 0.4:
                return transfers.draw_verification_request(rng)
            case "transfer":
                return transfers.draw_import(rng, model, operations.KEYS)
            case "redis" if rng.random() < 0.15:
                return boundaries.draw_legacy_redis_lock(rng, model)
            case "redis":
                self._reads.append(boundaries.draw_redis_reads(rng, model))
                return boundaries.draw_redis_transaction(rng, model, rng.choice(self._reads))
            case "rare":
                return _draw_rare_operation(rng)
        if len(model.sessions) < 2 and rng.random() < 0.5:
            return operations.Aimed("keep", rng.randrange(1000))
        return rng.choice(GENERATORS)(rng)


def _draw_rare_operation(rng: random.Random) -> ops.Operation:
    """Draw one of the operations that the simulator's walks never send."""
    session, prefixes = f"r{rng.randrange(1000)}", (rng.choice(("d", "elsewhere/")),)
    return rng.choice(
        (
            ops.Malformed("not an operation"),
            ops.LoadRedisScript(b"return %d" % rng.randrange(3)),
            ops.FlushRedisScripts(),
            ops.ReopenSession(session, 300, "o1", "0" * 32, prefixes),
            ops.ReopenWithSilence(session, 300, "o2", "1" * 32, prefixes, rng.choice((0, 9_000))),
        )
    )
