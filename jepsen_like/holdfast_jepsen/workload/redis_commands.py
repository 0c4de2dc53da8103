"""Generates random Redis commands on only three keys and two values, so that different clients' commands often conflict."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast_jepsen.model.redis_commands import GUARD_SCRIPT, UNIX_MS

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast_jepsen.history.redis_requests import Words
    from holdfast_jepsen.rng import Rng

LATCH: Final = "redisson_unlock_latch:{a1}:1"
"""A name that Redisson derives from a lock's name, and that must behave like any other."""
NAMES: Final = ("a1", "a2", LATCH)
VALUES: Final = ("x", "x", "y")
TTLS_MS: Final = ("10", "20", "20", "20", "100", "500", "1500")
PATTERNS: Final = ("a*", "a*", "red*", "red*", "a2", "a1", "?1")
KINDS: Final = (
    *("SET",) * 6, *("DEL", "PEXPIRE", "GET", "PTTL", "KEYS", "EVAL") * 2, "SETNX", "MSET", "MSETNX", "GETDEL", "DELIFEQ", "GETEX",
    "PEXPIREAT", "PERSIST", "HINCRBY", "MGET", "EXISTS", "TYPE", "TTL", "FENCE", "FENCE", "SCAN", "INCR", "INCRBY",
)  # fmt: skip
"""The commands to draw from, by their frequency."""
THEMES: Final = (
    KINDS,
    KINDS,
    ("KEYS", "KEYS", "SCAN", "SET", "MSET", "DEL"),
    ("MSET", "SET", "DEL"),
    ("SET", "PEXPIRE", "PEXPIRE", "PTTL", "GETEX", "PERSIST"),
    ("SET", "HINCRBY", "DEL", "FENCE"),
    ("INCR", "INCR", "INCRBY", "GET", "DEL", "PEXPIRE", "EVAL"),
)
"""The sets of commands that the runs take in turn. A small set makes its commands meet often."""
LISTING_BLOCK_SHARE: Final = 0.2
GUARDED_KINDS: Final = ("DEL", "PEXPIRE", "PTTL", "SETNX", "INCR")
"""The commands that the script runs."""


def draw_block(rng: Rng, kinds: Sequence[str]) -> tuple[Words, ...]:
    """Return random commands for one MULTI/EXEC transaction.

    They are either commands from `kinds`, on one key or on several, or KEYS commands followed by an unconditional SET.
    """
    if rng.chance(LISTING_BLOCK_SHARE):
        listings = [("KEYS", pattern) for pattern in rng.sample(PATTERNS, rng.between(1, 2))]
        return *listings, ("SET", rng.choice(NAMES), "x", "PX", TTLS_MS[0])
    names = rng.choice((NAMES, (rng.choice(NAMES),)))
    return tuple(
        draw_command(rng, rng.choice(kinds), rng.choice(names)) for _ in range(rng.between(1, 4))
    )


def draw_command(rng: Rng, kind: str, name: str) -> Words:
    """Return a Redis command of type `kind` on the key `name`, with random values for its other arguments."""
    other = rng.choice([each for each in NAMES if each != name])
    value, ttl = rng.choice(VALUES), rng.choice(TTLS_MS)
    match kind:
        case "SET":
            condition = rng.choice(
                ((), (), ("NX",), ("NX",), ("XX",), ("IFEQ", rng.choice(VALUES)))
            )
            expiry = rng.choice(((), ("KEEPTTL",), ("PX", ttl), ("PX", ttl), ("PX", ttl)))
            return (kind, name, value, *condition, *rng.choice(((), (), ("GET",))), *expiry)
        case "SETNX" | "DELIFEQ":
            return kind, name, value
        case "MSET" | "MSETNX":
            return kind, name, value, other, rng.choice(VALUES)
        case "DEL" | "MGET" | "EXISTS":
            return kind, name, *rng.choice(((), (other,), (name,)))
        case "GETEX":
            return kind, name, *rng.choice((("PX", ttl), ("PERSIST",)))
        case "PEXPIRE":
            condition = rng.choice(((), (), ("NX",), ("XX",), ("GT",), ("LT",)))
            return kind, name, "0" if rng.chance(0.1) else ttl, *condition
        case "PEXPIREAT":
            return kind, name, str(UNIX_MS + rng.choice((-1, 0, 1, int(ttl))))
        case "INCRBY":
            return kind, name, rng.choice(("2", "0", "-1"))
        case "HINCRBY":
            return kind, name, rng.choice(("t1", "t1", "t2")), rng.choice(("1", "-1"))
        case "FENCE":
            return kind, name, *rng.choice(((), (value,)))
        case "KEYS":
            return kind, rng.choice(PATTERNS)
        case "SCAN":
            return kind, "0", "MATCH", rng.choice(PATTERNS), "COUNT", "100"
        case "EVAL":
            guarded = draw_command(rng, rng.choice(GUARDED_KINDS), rng.choice((name, other)))
            return kind, GUARD_SCRIPT, "1", name, value, *guarded
    return kind, name
