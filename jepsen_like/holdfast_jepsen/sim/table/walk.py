"""Random walks: short sequences of random operations that are applied to one lock table and compared with its reference model.

A walk also includes format upgrades, snapshots and limit changes. Each walk draws its own weights for the kinds of operation (swarm
testing), so that some walks often produce combinations that uniform weights would rarely give.
"""

from __future__ import annotations

import random
import traceback
from collections import deque
from typing import TYPE_CHECKING, Final, Literal
from unittest import mock

from holdfast.table.formats.levels import (
    ATTEMPTS_LEVEL,
    DOUBT_DETAILS_LEVEL,
    GRADUAL_CLEANUP_LEVEL,
    HIGHEST_LEVEL,
    REDIS_KEYS_LEVEL,
    STORED_RECORDS_LEVEL,
)
from holdfast.table.limits.definitions import ELAPSED_MS_MAX
from holdfast.table.operations import Acquire, CleanUp
from holdfast.table.rules import seals
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.sim import sizes
from holdfast_jepsen.sim.table import boundaries, crowds, life_cycle, operations, transfers
from holdfast_jepsen.sim.table.operations import Aimed
from holdfast_jepsen.sim.table.pair import Pair

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.table.operations import Operation, RedisRead

Focus = Literal["attempts", "limits", "redis", "cleanup", "recovery", "seals"]

WALKS: Final = 50
ENTRIES_PER_WALK: Final = 100
COMPARE_SHARE: Final = 0.2
"""The share of the entries after which the whole state is compared. Outcomes are compared after every entry."""
READ_SHARE: Final = 0.3
"""The share of those comparisons that include all reads and a snapshot, while the table is behind with its cleanup."""
UPGRADE_SHARE: Final = 0.5
"""The share of the walks that begin below the highest format level."""
INITIAL_LEVELS: Final = (
    1,
    *(ATTEMPTS_LEVEL,) * 3,
    *(STORED_RECORDS_LEVEL,) * 2,
    *range(DOUBT_DETAILS_LEVEL, HIGHEST_LEVEL),
    HIGHEST_LEVEL - 1,
)
CLEANUP_LEVELS: Final = tuple(range(GRADUAL_CLEANUP_LEVEL - 1, HIGHEST_LEVEL + 1))
RECOVERY_LEVELS: Final = (ATTEMPTS_LEVEL, STORED_RECORDS_LEVEL)
"""A walk with the focus `recovery` stays at one of these levels until a recovery runs, whose doubt the upgrade must migrate."""
WEIGHTS: Final[dict[Focus, dict[str, int]]] = {
    "attempts": {"life": 20, "general": 2, "favourite": 1, "edge": 1, "limits": 2, "redis": 1},
    "limits": {"life": 6, "general": 8, "favourite": 2, "edge": 3, "limits": 3, "redis": 1},
    "redis": {"life": 4, "general": 4, "favourite": 1, "edge": 1, "limits": 1, "redis": 8},
    "cleanup": {"crowd": 30, "general": 3, "life": 4, "redis": 2},
    "recovery": {"life": 20, "general": 1},
    "seals": {"life": 8, "general": 10, "favourite": 2, "redis": 3, "waiter": 6, "move": 4},
}
"""For each focus, how often each generator is used on average."""
TRANSFER_SHARES: Final = (0, 0, 0.03, 0.2)
"""The shares of imports and verification requests among the operations, of which each walk draws one."""
BACKUP_SHARE: Final = 0.005
"""The share of the entries after which the table is restored from a backup."""
LIMIT_PREFIXES: Final[dict[Focus, tuple[str, ...]]] = {
    "attempts": ("done", "done", "checkpoint", "in_doubt", "unclean"),
    "limits": ("", "", "", "done", "ttl", "wait", "request"),
    "redis": ("redis", "redis", "previous", "trail"),
    "cleanup": ("",),
    "recovery": ("",),
    "seals": ("",),
}
"""For each focus, the groups of limits from which a walk draws the one that it changes."""
INITIAL_LIMITS: Final = (
    *(operations.WIDE,) * 4,
    operations.TIGHT,
    operations.FEW_RECORDS,
    operations.FEW_BYTES,
)
GENERATORS: Final = (
    operations.walk_operation,
    operations.attempt_walk_operation,
    operations.doubt_walk_operation,
    operations.payment_walk_operation,
)
ORIGIN_STEPS: Final = (*("next",) * 40, "seen", "gap", "boot")


def check_walks(focus: Focus, seed: int, walks: int = WALKS) -> list[str]:
    """Compare the lock table with its reference model on `walks` random operation sequences, weighted towards the area `focus`.

    Return a list with the first violation, if any.
    """
    for number in range(walks):
        rng = Rng(seed, f"{focus} walk {number}")
        thresholds = {
            "DEADLOCK_STEPS_MAX": sizes.SHIPPED,
            "EXPIRIES_PER_MS": rng.choice((0, 0, sizes.SHIPPED)),
            # A negative allowance leaves expired records in place, as a large backlog would.
            "EXPIRIES_PER_ENTRY": rng.choice((sizes.SHIPPED, 0, -3, -6)),
            "RETAIN_MS": rng.choice((sizes.SHIPPED, 100, 1_200)),
            "REFUSALS_MAX": rng.choice((sizes.SHIPPED, 2)),
            "KEPT_BYTES_MIN": rng.choice((sizes.SHIPPED, 6, 7)),
            "KEPT_BYTES_PER_KEY": rng.choice((sizes.SHIPPED, 0, 3)),
        }
        if focus == "cleanup":
            thresholds |= {
                "KEYS_PER_ENTRY": 1,
                "KEYS_PER_MS": 0,
                "CROWDED_KEYS": rng.choice((1, 3)),
            }
        with (
            sizes.patch_thresholds(sizes.draw(rng, thresholds)),
            # Only the walks set a seal, so this threshold is not among those that every simulation draws.
            mock.patch.object(seals, "REFUSED_KEYS_PER_ENTRY", (0, 1, 1, 3, 100)[number % 5]),
        ):
            if violation := catch_violation(_Walk(focus, random.Random(rng.bits())).run):
                return [f"{focus} walk {number}: {violation}"]
    return []


def catch_violation(simulate: Callable[..., None], *arguments: object) -> str | None:
    """Call `simulate`, and return a description of any exception that it raises, with its source location, or else None."""
    try:
        simulate(*arguments)
    except Exception as error:  # noqa: BLE001 - any exception from the product is a violation
        where = traceback.extract_tb(error.__traceback__)[-1]
        return f"{error!r} at {where.filename.rsplit('/', 1)[-1]}:{where.lineno}"
    return None


class _Walk:
    """One random sequence of operations, which is applied to a lock table and its reference model to compare them."""

    def __init__(self, focus: Focus, rng: random.Random) -> None:
        self._rng = rng
        self._awaits_recovery = focus == "recovery"
        self._limits = (crowds.LIMITS,) if focus == "cleanup" else INITIAL_LIMITS
        self._levels = CLEANUP_LEVELS if focus == "cleanup" else INITIAL_LEVELS
        self._theme = rng.choice(crowds.THEMES)
        self._weights = {name: n * rng.choice((1, 2, 4)) for name, n in WEIGHTS[focus].items()}
        self._hot_keys = operations.KEYS[: rng.choice((1, 2, 2, 3))]
        self._tempo = rng.choice((0.1, 0.3, 1.0))
        """The share of the entries that may advance the time."""
        self._transfer_share = rng.choice(TRANSFER_SHARES)
        self._limit_prefix = rng.choice(LIMIT_PREFIXES[focus])
        acts = {*operations.ACTS, *operations.ATTEMPT_ACTS, *operations.LEVEL_8_ACTS}
        self._favourites = rng.sample(sorted({*acts, *operations.LEVEL_9_ACTS}), 5)
        self._reads: deque[tuple[RedisRead, ...]] = deque(maxlen=4)
        """Recent reads of Redis keys, which a transaction sends late, as a replica that is behind would."""

    def run(self) -> None:
        rng, term = self._rng, 1
        is_upgrade = rng.random() < UPGRADE_SHARE
        level = rng.choice(self._levels) if is_upgrade else HIGHEST_LEVEL
        if self._awaits_recovery:
            level = rng.choice(RECOVERY_LEVELS)
        pair = Pair(rng.choice(self._limits), level)
        pair.may_drop_new_events = True
        for _ in range(ENTRIES_PER_WALK):
            has_result = any(each.by == "done" for each in pair.model.closures)
            rise_chance = self._choose_rise_chance(pair, has_result=has_result)
            if pair.level < HIGHEST_LEVEL and rng.random() < rise_chance:
                pair.level = rng.randint(pair.level + 1, HIGHEST_LEVEL)
                if rng.random() < 0.7:  # a rolling upgrade has just restarted the node
                    pair.restore()
            sends = [
                (rng.choice(("n1", "n2")), rng.choice(ORIGIN_STEPS), self._draw_operation(pair))
                for _ in range(rng.choice((0, 1, 1, 1, 2, 2, 4, 6)))
            ]
            if rng.random() < 0.03:
                term += 1
                pair.outage_ms += rng.choice((0, 5_000))
            is_rising = pair.level > pair.model.level
            pair.step(sends, self._draw_elapsed_ms(pair, has_result=has_result), term)
            if is_rising or rng.random() < COMPARE_SHARE * (1 + pair.model.is_behind):
                pair.agree()
                if pair.model.is_behind and rng.random() < READ_SHARE:
                    pair.agree_on_reads()
                    pair.restore()
                pair.model.drop_finished_requests()
            if any(each.by == "in_doubt" for each in pair.model.closures) and rng.random() < 0.7:
                pair.agree_on_listings()
            if rng.random() < 0.15:
                stores = (pair.build_store, pair.attach_store) * 2
                rng.choice((*stores, pair.restore_beside_store, pair.restore))()
            if rng.random() < BACKUP_SHARE:
                pair.restore_from_backup(keep_holds=rng.random() < 0.5)
        pair.agree()
        pair.agree_on_reads()

    def _choose_rise_chance(self, pair: Pair, *, has_result: bool) -> float:
        """Return the probability that the format level rises now. It is higher if the upgrade has something to migrate."""
        if pair.level >= DOUBT_DETAILS_LEVEL:
            return 0.03
        if self._awaits_recovery:
            return 1.0 if any(each.doubt for each in pair.model.held()) else 0.0
        has_recovered = any(each.doubt for each in pair.model.requests[-5:])
        return 0.3 if has_result or has_recovered else 0.03

    def _draw_elapsed_ms(self, pair: Pair, *, has_result: bool) -> int:
        rng = self._rng
        checks = [(each.check_at or 0) - pair.model.now for each in pair.model.closures]
        if max(checks, default=0) > 0 and rng.random() < 0.3:
            return min(ELAPSED_MS_MAX, *(each for each in checks if each > 0))
        if has_result and rng.random() < self._tempo / 2:
            return ELAPSED_MS_MAX  # results are retained for longer than anything else lasts
        return boundaries.draw_elapsed_ms(rng, pair.model) if rng.random() < self._tempo else 0

    def _draw_operation(self, pair: Pair) -> Operation | Aimed:
        rng, model = self._rng, pair.model
        if model.is_behind and rng.random() < 0.2:
            return CleanUp()
        if rng.random() < self._transfer_share:
            if rng.random() < 0.4:
                return transfers.draw_verification_request(rng)
            return transfers.draw_import(rng, model, self._hot_keys)
        match rng.choices(list(self._weights), list(self._weights.values()))[0]:
            case "crowd":
                return crowds.draw_operation(rng, model, self._theme)
            case "life":
                return life_cycle.draw_next_step(rng, model, rng.choice(self._hot_keys))
            case "move":
                return transfers.draw_move_step(rng, model, self._hot_keys)
            case "waiter":
                keys = tuple(rng.sample(operations.KEYS, rng.choice((1, 1, 2))))
                session, wait_ms = f"waiter-{rng.randrange(1000)}", rng.choice((20, 200))
                return Acquire(keys, session, 300, wait_ms, rng.choice((None, 1)))
            case "favourite":
                return Aimed(rng.choice(self._favourites), rng.randrange(1000))
            case "edge":
                return boundaries.draw_edge_operation(rng, model)
            case "limits" if rng.random() < 0.2:
                return Aimed("set limits", rng.randrange(10_000))
            case "limits":
                return boundaries.draw_limits_at_usage(rng, model, self._limit_prefix)
            case "redis" if rng.random() < (0.7 if model.level < REDIS_KEYS_LEVEL else 0.03):
                return boundaries.draw_legacy_redis_lock(rng, model)
            case "redis":
                self._reads.append(boundaries.draw_redis_reads(rng, model))
                reads = rng.choice((self._reads[-1], rng.choice(self._reads)))
                return boundaries.draw_redis_transaction(rng, model, reads)
        if len(model.sessions) < 2 and rng.random() < 0.5:
            return Aimed("keep", rng.randrange(1000))
        return rng.choice(GENERATORS)(rng)
