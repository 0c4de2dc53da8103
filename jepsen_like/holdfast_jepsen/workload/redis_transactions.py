"""Random Redis transactions (Lua scripts or MULTI/EXEC) that read some keys and write others, for `checker.transactions`.

Each write sets a unique TTL of whole hours. No test lasts an hour, so reading a TTL identifies the write that set it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, Literal

from holdfast_jepsen.history.transactions import Transaction

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast_jepsen.rng import Rng

PREFIX: Final = "r/"
KEYS: Final = tuple(PREFIX + name for name in "abc")
HOUR_SECONDS: Final = 3_600

Request = list[str | int]
Form = Literal["script", "listing", "multi"]


def draw(rng: Rng, number: int) -> tuple[Transaction, Form]:
    """Return a random transaction, and how to send it: as a Lua script, as one that also calls KEYS, or with MULTI/EXEC."""
    form: Form = rng.choice(("script", "script", "listing", "multi", "multi"))
    read_keys = KEYS if form == "listing" else rng.sample(KEYS, rng.between(1, 2))
    reads: Any = [(key, rng.choice(("value", "value", "ttl"))) for key in read_keys]
    actions = ("set", "set", "expire", "del")
    writes: Any = [(key, rng.choice(actions)) for key in rng.sample(KEYS, rng.between(0, 2))]
    unless_held = read_keys[0] if form != "multi" and rng.chance(0.5) else None
    return Transaction(number, tuple(reads), tuple(writes), unless_held), form


def encode(transaction: Transaction, form: Form) -> list[Request]:
    """Return the Redis commands that run `transaction` in the given form, to be pipelined on one connection."""
    number, seconds = transaction.number, transaction.number * HOUR_SECONDS
    arguments: dict[str, Request] = {"set": [number, "EX", seconds], "expire": [seconds], "del": []}
    writes: list[Request] = [
        [action, key, *arguments[action]] for key, action in transaction.writes
    ]
    reads: list[Request] = [
        ["ttl" if what == "ttl" else "get", key] for key, what in transaction.reads
    ]
    if form == "multi":
        return [
            ["WATCH", *(key for key, _ in transaction.reads)],
            *reads,
            ["MULTI"],
            *writes,
            ["EXEC"],
        ]
    lines = ["local listed = {}"]
    seen = [_call(each) for each in reads]
    if form == "listing":  # Only the KEYS listing shows that a key is absent.
        lines.append(f"for _, k in ipairs(redis.call('keys', '{PREFIX}*')) do listed[k] = true end")
        seen = [f"listed['{read[1]}'] and {_call(read)} or false" for read in reads]
    lines.append(f"local seen = {{{', '.join(seen)}}}")
    condition = "true" if transaction.unless_held is None else "not seen[1] or seen[1] == -2"
    lines.append(f"if {condition} then {' '.join(map(_call, writes))} end return seen")
    return [["EVAL", "\n".join(lines), 0]]


def _call(request: Request) -> str:
    return f"redis.call({', '.join(map(repr, request))})"


def decode(transaction: Transaction, form: Form, replies: Sequence[Any]) -> tuple[int, ...]:
    """Return, for each read of a committed transaction, the number of the transaction whose write it saw, or 0 if it saw none."""
    found = replies[1 : 1 + len(transaction.reads)] if form == "multi" else replies[0]
    return tuple(
        -(-max(0, reply or 0) // HOUR_SECONDS) if what == "ttl" else int(reply or 0)
        for (_, what), reply in zip(transaction.reads, found, strict=True)
    )
