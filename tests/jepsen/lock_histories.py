"""Generators of small lock histories for checker tests, both correct and deliberately corrupted."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from brute_force import Held, grants

from holdfast_jepsen.history import History, Lease, ObservedHolder, Operation
from holdfast_jepsen.rng import Rng

KEY = "k"


def honest(rng: Rng, count: int) -> History:
    """Return a random linearizable history of one exclusive lock."""
    history = History()
    now, holder, holder_session, token = 0, 0, "", 0
    for number in range(count):
        now += 10
        called, returned = now - rng.below(25), now + rng.below(25)
        session = f"s{number}"
        if holder and rng.chance(0.5):
            lost = rng.chance(0.2)
            result = "unknown" if lost else "ok"
            history.operations.append(
                Operation(holder_session, "release", (KEY,), holder_session, called,
                          None if lost else returned, result, token=holder)
            )  # fmt: skip
            if not lost or rng.chance(0.5):
                holder = 0
        elif holder:
            history.operations.append(
                Operation(session, "acquire", (KEY,), session, called, returned, "held",
                          holders=(ObservedHolder(holder, holder_session),))
            )  # fmt: skip
        else:
            token += 1
            holder, holder_session = token, session
            lost = rng.chance(0.2)
            lease = Lease(session, called, rng.choice((20, 400)))
            if not lost:
                history.leases.append(lease)
            history.operations.append(
                Operation(session, "acquire", (KEY,), session, called, None if lost else returned,
                          "unknown" if lost else "ok", token=0 if lost else token)
            )  # fmt: skip
            if lost:  # nobody can release it; somebody may see it, and then it ends by itself
                if rng.chance(0.5):
                    now += 10
                    history.operations.append(
                        Operation("see", "acquire", (KEY,), "see", now - rng.below(25),
                                  now + rng.below(25), "held", holders=(ObservedHolder(token, session),))
                    )  # fmt: skip
                holder = 0
            elif lease.ttl_ns == 20:  # so short that it may have ended before anything else happens
                now += 60
                holder = 0
    return history


@dataclass
class Table:
    """A correct model of all lock modes that records the history of random client operations."""

    rng: Rng
    keys: tuple[str, ...] = (KEY,)
    history: History = field(default_factory=History)
    now: int = 0
    locks: dict[str, Held] = field(default_factory=dict)
    asked: dict[int, Operation] = field(default_factory=dict)
    """By token, what was granted under it, whether or not anybody was told."""
    last_token: int = 0
    until: dict[str, int] = field(default_factory=dict)
    """When the completed work of a key is forgotten."""

    def __post_init__(self) -> None:
        self.locks = dict.fromkeys(self.keys, Held())

    def record(
        self, session: str, kind: str, keys: tuple[str, ...], result: str, **more: object
    ) -> Operation:
        called, returned = self.now - self.rng.below(25), self.now + self.rng.below(25)
        made = Operation(
            session,
            kind,
            keys,
            session,
            called,  # type: ignore[arg-type]
            None if result == "unknown" else returned,
            result,
            **more,
        )  # type: ignore[arg-type]
        self.history.operations.append(made)
        return made

    def holds(self, *, known: bool) -> list[int]:
        """Return the tokens of the current holds whose grants were acknowledged (`known`), or of those whose grants were not."""
        tokens = {token for held in self.locks.values() for token in held.holders}
        return [each for each in sorted(tokens) if (self.asked[each].result == "ok") == known]

    def gone(self, token: int) -> None:
        self.locks = {key: held.without(token) for key, held in self.locks.items()}

    def end(self, token: int) -> None:
        """End a hold by a release, a completion or closing its session, sometimes with a repeated request."""
        rng, grant = self.rng, self.asked[token]
        is_alone = all(self.locks[key].way == "alone" for key in grant.keys)
        self.gone(token)  # at the latest by its lease: nobody asks a second time
        if rng.chance(0.15):
            self.record(grant.session, rng.choice(("end", "cancel")), (), "ok")
            if rng.chance(0.5):
                self.record(grant.session, "release", grant.keys, "ok", token=token)
            return
        kind = "complete" if is_alone and rng.chance(0.4) else "release"
        lost = rng.chance(0.2)
        retain = 120 if kind == "complete" else 0
        result = "unknown" if lost else "ok"
        self.record(grant.session, kind, grant.keys, result, token=token, ttl_ns=retain)
        if kind == "complete" and (not lost or rng.chance(0.5)):
            for key in grant.keys:
                self.locks[key] = replace(self.locks[key], done=token)
                self.until[key] = self.now + retain

    def ask(self, wanted: tuple[str, ...] = ()) -> None:
        """Record an acquire of one or several keys. A refused multi-key acquire gives no reason."""
        rng, session = self.rng, f"s{len(self.history.operations)}"
        count = 1 + rng.below(len(self.keys)) if len(self.keys) > 1 else 1
        keys = wanted or tuple(rng.sample(self.keys, count))
        first = self.locks[keys[0]]
        limit = rng.choice((0, 0, 0, 2)) if not first.holders else first.limit
        way = {"shared": bool(limit) or rng.chance(0.6), "limit": limit}
        if len(keys) == 1 and first.done:
            self.record(session, "acquire", keys, "done", done=first.done, **way)
            return
        token = self.last_token + 1
        after = {
            key: next(grants(held, token, way["shared"], limit, {token, held.fence}), None)
            for key, held in self.locks.items()
            if key in keys
        }
        if None in after.values():
            seen = self.seen(keys[0]) if len(keys) == 1 else ()
            self.record(session, "acquire", keys, "held", holders=seen, **way)
            return
        self.last_token = token
        self.locks.update(after)  # type: ignore[arg-type]
        self.history.leases.append(Lease(session, self.now - 30, 1_000_000))
        lost = rng.chance(0.15)
        is_reader = way["shared"] and not limit and not lost
        fences = tuple(self.locks[key].fence for key in keys) if is_reader else ()
        self.asked[token] = self.record(
            session, "acquire", keys, "unknown" if lost else "ok", token=0 if lost else token,
            fences=fences, **way,
        )  # fmt: skip
        if lost:
            self.lose(token)

    def lose(self, token: int) -> None:
        """Expire a hold whose grant was never acknowledged. Another client may first observe or share the lock."""
        rng, grant = self.rng, self.asked[token]
        is_reader = grant.shared and not grant.limit
        self.history.leases.pop()
        if rng.chance(0.3):
            self.now += 10
            key = rng.choice(grant.keys)
            self.record("see", "acquire", (key,), "held", holders=self.seen(key))
        elif is_reader and rng.chance(0.7):
            self.now += 10
            self.ask(grant.keys)
        if not (
            is_reader and rng.chance(0.3)
        ):  # or it holds on for a while, and perhaps nobody sees it
            self.gone(token)

    def seen(self, key: str) -> tuple[ObservedHolder, ...]:
        """Return the holders of a key as a refusal would list them."""
        held = self.locks[key]
        return tuple(
            ObservedHolder(token, self.asked[token].session, held.way != "alone", held.limit)
            for token in sorted(held.holders)
        )


def honest_of_kinds(rng: Rng, count: int, keys: tuple[str, ...] = (KEY,)) -> History:
    """Return a random linearizable history with shared locks, semaphores, completions and multi-key requests."""
    table = Table(rng, keys)
    for _ in range(count):
        table.now += 10
        for key, until in table.until.items():
            if table.now > until + 30:
                table.locks[key] = replace(table.locks[key], done=0)
        holders, unseen = table.holds(known=True), table.holds(known=False)
        if unseen and rng.chance(0.3):
            table.gone(unseen[0])
        elif holders and rng.chance(0.5):
            table.end(rng.choice(tuple(holders)))
        else:
            table.ask()
    return table.history


def tampered(rng: Rng, history: History) -> History:
    """Return a copy of a history with one response or timestamp changed."""
    operations = [replace(each) for each in history.operations]
    each = rng.choice(operations)
    what = rng.below(5)
    if what == 0 and each.token:
        each.token = rng.between(1, 6)
    elif what == 1 and each.holders:
        each.holders = (replace(each.holders[0], token=rng.between(1, 6)), *each.holders[1:])
    elif what == 2 and each.returned is not None:
        each.called, each.returned = each.called + 60, each.returned + 60
    elif what == 3 and each.kind == "release" and each.returned is not None:
        each.result = "not_held" if each.result == "ok" else "ok"
    elif what == 3 and each.fences:
        each.fences = (rng.between(1, each.token), *each.fences[1:])
    elif what == 4:
        operations.remove(each)
    return History(operations, list(history.leases))
