"""What each store guarantees and what it does not, as data. `docs/reference/capabilities.md` and `holdfast capabilities` are made from it.

Rule: a guarantee holds after a crash and a restart of the store itself, configured as its documentation recommends. The values of
a capability are ordered, weakest first: a requirement is also met by a stronger value. This module loads the code of no store.
"""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from enum import Enum
from typing import TYPE_CHECKING, Final

from holdfast.errors import Unsuitable

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence


class Ordered(Enum):
    """Values with a strength: the order in which they are written, weakest first."""

    @property
    def strength(self) -> int:
        """0 for the weakest."""
        return list(type(self)).index(self)


class Fencing(Ordered):
    """How far tokens can be relied on to rise."""

    NONE = "none"
    UNTIL_LOSS = "until_loss"  # over all keys, until the store loses data; then they may repeat
    PER_KEY = "per_key"  # for ever, for each key by itself
    GLOBAL = "global"  # for ever, over all keys


class Durability(Ordered):
    """What an acknowledged lock survives."""

    PROCESS = "process"  # ends with the process that keeps it
    CONFIGURED = "configured"  # as the server is configured: often it loses the last second
    DISK = "disk"  # a crash and a power cut of the machine, not the loss of its disk
    MAJORITY = "majority"  # the loss of any minority of machines with their disks


class Failover(Ordered):
    """What happens to acknowledged locks when another machine takes over."""

    MAY_LOSE = "may_lose"  # the one that takes over may not know the last grants: two holders
    NONE = "none"  # nobody takes over: no lock is granted until the store is back
    KEEPS = "keeps"  # nothing acknowledged is lost


class Fairness(Ordered):
    """Who gets a lock that is released."""

    NONE = "none"  # the first request after a release
    QUEUE = "queue"  # in the order of the requests


class LeaseClock(Ordered):
    """The clock that ends leases."""

    WALL = "wall"  # of the server: setting it forward ends leases early, setting it back lengthens them
    STEADY = "steady"  # nothing that is done to a wall clock matters


class SeveralKeys(Ordered):
    """Whether several keys can be had at once."""

    NO = "no"
    ALL_OR_NONE = "all_or_none"


class Waiting(Ordered):
    """How a waiter learns that it is its turn."""

    POLLING = "polling"  # at growing intervals
    PUSHED = "pushed"  # a message wakes it


class Calls(Ordered):
    """What can be done besides taking and giving back an exclusive lock."""

    LOCKS = "locks"  # nothing
    ONCE = "once"  # once, complete, resolve, closures
    ALL = (
        "all"  # also shared locks and semaphores, checkpoints, on_unclean, watching, history, force
    )


@dataclass(frozen=True, slots=True)
class Capabilities:
    """The promises of one store. `notes`: capability -> a sentence on what stands behind its value here."""

    store: str
    fencing: Fencing
    durability: Durability
    failover: Failover
    fairness: Fairness
    clock: LeaseClock
    several_keys: SeveralKeys
    waiting: Waiting
    calls: Calls
    notes: Mapping[str, str] = field(default_factory=dict, compare=False)

    def values(self) -> dict[str, Ordered]:
        """Capability -> value, in the order of the table."""
        return {name: getattr(self, name) for name in NAMES}


NAMES: Final = tuple(
    each.name for each in fields(Capabilities) if each.name not in ("store", "notes")
)
"""The capabilities, as they are named in `require` and in the table."""

_KINDS: Final[dict[str, type[Ordered]]] = {
    "fencing": Fencing,
    "durability": Durability,
    "failover": Failover,
    "fairness": Fairness,
    "clock": LeaseClock,
    "several_keys": SeveralKeys,
    "waiting": Waiting,
    "calls": Calls,
}

CLUSTER: Final = Capabilities(
    store="cluster",
    fencing=Fencing.GLOBAL,
    durability=Durability.MAJORITY,
    failover=Failover.KEEPS,
    fairness=Fairness.QUEUE,
    clock=LeaseClock.STEADY,
    several_keys=SeveralKeys.ALL_OR_NONE,
    waiting=Waiting.PUSHED,
    calls=Calls.ALL,
    notes={
        "durability": "A majority writes each change to disk (fdatasync) before it is acknowledged.",
        "failover": "After the loss of the leader there are no grants during one election. No lease is lost.",
        "clock": "Time is part of the replicated log. The leader measures it with CLOCK_BOOTTIME.",
    },
)
MEMORY: Final = Capabilities(
    store="memory",
    fencing=Fencing.UNTIL_LOSS,
    durability=Durability.PROCESS,
    failover=Failover.NONE,
    fairness=Fairness.QUEUE,
    clock=LeaseClock.STEADY,
    several_keys=SeveralKeys.ALL_OR_NONE,
    waiting=Waiting.PUSHED,
    calls=Calls.ALL,
    notes={
        "fencing": "Tokens start at 1 in each process. `memory:///path/to/file` keeps them rising.",
        "durability": "Threads and event loops of one process share the locks. Another process has its own.",
    },
)
MEMORY_WITH_FILE: Final = Capabilities(
    store="memory with a file",
    fencing=Fencing.GLOBAL,
    durability=Durability.PROCESS,
    failover=Failover.NONE,
    fairness=Fairness.QUEUE,
    clock=LeaseClock.STEADY,
    several_keys=SeveralKeys.ALL_OR_NONE,
    waiting=Waiting.PUSHED,
    calls=Calls.ALL,
    notes={
        "fencing": "The file stores the highest token. If it is removed, it is written again, and tokens continue from the clock.",
        "durability": "Locks end with the process. A second process that opens the file is refused.",
    },
)
_SQL_RECORDS: Final = "Attempts and done records are rows of the table `holdfast_records`."
SQLITE: Final = Capabilities(
    store="sqlite",
    fencing=Fencing.GLOBAL,
    durability=Durability.DISK,
    failover=Failover.NONE,
    fairness=Fairness.QUEUE,
    clock=LeaseClock.WALL,
    several_keys=SeveralKeys.ALL_OR_NONE,
    waiting=Waiting.POLLING,
    calls=Calls.ONCE,
    notes={
        "fencing": "Tokens follow the clock, so they rise even if the file is removed or replaced by an older copy. In a "
        "file of an earlier release they continue by one; `fence_floor` raises them.",
        "calls": _SQL_RECORDS + " They are lost with the file.",
        "durability": "Processes of one machine share the file. A file with several paths (mounted by itself, hard-linked, on a "
        "network drive) is refused. If the file is removed, holders learn it at the next renewal.",
        "fairness": "In the order of arrival. A waiter that died is skipped when its session expires.",
    },
)
POSTGRESQL: Final = Capabilities(
    store="postgresql",
    fencing=Fencing.GLOBAL,
    durability=Durability.DISK,
    failover=Failover.MAY_LOSE,
    fairness=Fairness.QUEUE,
    clock=LeaseClock.WALL,
    several_keys=SeveralKeys.ALL_OR_NONE,
    waiting=Waiting.PUSHED,
    calls=Calls.ONCE,
    notes={
        "calls": _SQL_RECORDS + " A failover to an asynchronous standby can lose the newest ones.",
        "durability": "Needs `synchronous_commit`, which is on by default.",
        "fencing": "After a restart or a failover tokens continue above those that may be lost, up to 100,000 grants.",
        "failover": "An asynchronous standby that is promoted may lack the last grants. Their holders learn it at the next "
        "renewal; until then a key can have two holders.",
        "fairness": "In the order of arrival. A waiter that died is skipped when its session expires.",
        "waiting": "LISTEN/NOTIFY with the driver psycopg. Behind a pooler such as PgBouncer a waiter polls every 50 ms, "
        "unless the address names the server itself: `?direct=host:port`.",
    },
)
REDIS: Final = Capabilities(
    store="redis",
    fencing=Fencing.UNTIL_LOSS,
    durability=Durability.CONFIGURED,
    failover=Failover.MAY_LOSE,
    fairness=Fairness.QUEUE,
    clock=LeaseClock.WALL,
    several_keys=SeveralKeys.ALL_OR_NONE,
    waiting=Waiting.PUSHED,
    calls=Calls.LOCKS,
    notes={
        "fencing": "Tokens follow the server's clock, so they rise even if the server has lost data. They can repeat if this "
        "clock is set back, or if a replica with a slower clock takes over.",
        "durability": "One primary. With `appendonly yes` and `appendfsync always` a restart loses no lock. A server that may "
        "evict locks (`maxmemory-policy allkeys-...`) is refused.",
        "failover": "Replication is asynchronous, so a replica that is promoted may lack the last grants. Their holders learn "
        "it at the next renewal; until then a key can have two holders.",
        "fairness": "In the order of arrival. A waiter that died is skipped when its session expires.",
        "waiting": "Pub/sub. A waiter also polls every few seconds.",
    },
)
REDIS_PORT: Final = Capabilities(
    store="redis port of a cluster",
    fencing=Fencing.GLOBAL,
    durability=Durability.MAJORITY,
    failover=Failover.KEEPS,
    fairness=Fairness.NONE,
    clock=LeaseClock.STEADY,
    several_keys=SeveralKeys.ALL_OR_NONE,
    waiting=Waiting.POLLING,
    calls=Calls.LOCKS,
    notes={
        "fencing": "The command `FENCE key value` tells the token of a lock.",
        "durability": "A majority writes each change to disk (fdatasync) before it is acknowledged.",
        "fairness": "As the client waits: most ask again until the lock is free.",
    },
)
"""What clients of Redis get from a cluster. It is not in `ALL`, because `connect` takes the cluster's HTTP address."""

ALL: Final = (MEMORY, MEMORY_WITH_FILE, SQLITE, POSTGRESQL, REDIS, CLUSTER)
"""In the order in which people usually outgrow them."""


def parse_requirements(require: str | Sequence[str]) -> dict[str, Ordered]:
    """`"fencing=global, clock=steady"`, or a sequence of such pairs -> capability -> the weakest value that will do.

    Raises `ValueError` for a capability or a value that does not exist.
    """
    parts = require.split(",") if isinstance(require, str) else list(require)
    wanted: dict[str, Ordered] = {}
    for part in filter(None, (each.strip() for each in parts)):
        name, equals, value = (piece.strip() for piece in part.partition("="))
        kind = _KINDS.get(name)
        if kind is None or not equals:
            raise ValueError(
                f"a requirement is capability=value with one of {', '.join(NAMES)}; not {part!r}"
            )
        try:
            wanted[name] = kind(value)
        except ValueError:
            known = ", ".join(str(each.value) for each in kind)
            raise ValueError(f"{name} is one of {known}; not {value!r}") from None
    return wanted


def check(capabilities: Capabilities, require: str | Sequence[str]) -> None:
    """Raises `Unsuitable`, in a sentence, if the store promises less; `ValueError` as `parse_requirements`."""
    has = capabilities.values()
    for name, least in parse_requirements(require).items():
        if has[name].strength < least.strength:
            note = capabilities.notes.get(name)
            because = f" {note}" if note else ""
            met_by = ", ".join(each.store for each in meeting(name, least)) or "no store"
            raise Unsuitable(
                f"{name}={least.value} is required, and {capabilities.store} gives only {name}={has[name].value}."
                f"{because} It is given by: {met_by}."
            )


def meeting(name: str, least: Ordered) -> tuple[Capabilities, ...]:
    """The stores that promise at least this."""
    return tuple(each for each in ALL if each.values()[name].strength >= least.strength)


def as_rows(stores: Iterable[Capabilities]) -> list[list[str]]:
    """A table: the first row names the stores, then one row for each capability."""
    columns = list(stores)
    rows = [["", *(each.store for each in columns)]]
    rows += [[name, *(str(each.values()[name].value) for each in columns)] for name in NAMES]
    return rows


def as_markdown() -> str:
    """The whole of `docs/reference/capabilities.md`."""
    head, *rows = as_rows(ALL)
    lines = [
        "# What each store can promise",
        "",
        "<!-- Made by `python -m holdfast.stores.capabilities`; a test fails when it is not current. -->",
        "",
        "The address in `connect` selects the store of the locks. The stores differ in what they guarantee. A "
        "guarantee holds after a",
        'crash and a restart of the store. `connect(..., require="fencing=global")` refuses a store that guarantees less.',
        "`holdfast capabilities URL` shows one store. [Tests with crashes](testing.md#what-you-use-today) measure the effects.",
        "",
        "| " + " | ".join(["capability", *head[1:]]) + " |",
        "| " + " | ".join("---" for _ in head) + " |",
        *("| " + " | ".join(row) + " |" for row in rows),
        "",
        "## What the values mean",
        "",
        "The weakest value is first. `require` also accepts stronger values.",
        "",
        "| capability | value | meaning |",
        "| --- | --- | --- |",
        *(
            f"| {name} | {' | '.join(each.split(': ', 1))} |"
            for name in NAMES
            for each in _MEANINGS[name]
        ),
        "",
        "## Notes on each store",
        "",
        "| store | capability | note |",
        "| --- | --- | --- |",
        *(
            f"| {each.store} | {name} | {note} |"
            for each in ALL
            for name, note in each.notes.items()
        ),
    ]
    return "\n".join(lines) + "\n" + _ONCE_IN_SQL


_ONCE_IN_SQL: Final = """
## `once` on SQLite and PostgreSQL

| topic | behaviour |
| --- | --- |
| room | Only the disk limits the records. On a full disk `once` raises `LimitReached` before the body runs. \
If the disk fills while the body runs, the key is left in doubt. |
| retention | Measured by the database's wall clock. Each `complete` deletes a few expired records. A key in doubt never expires. |
| `resolve` | There is no history. The client logs the operator and the reason at level INFO. |
| migration | The first client adds `holdfast_records` and changes no other table. \
On PostgreSQL it gets the schema and the grants of `holdfast_locks`. |
| a role without DDL rights | Plain locks work. `once` raises `Unsuitable` until a role that may create tables \
has connected, for example with `holdfast ls`. No restart is needed. |
| clients without access to the records | Earlier releases, and roles without rights to the table, share the locks and \
cannot damage a record. They are granted keys that are done or in doubt. |
"""


_MEANINGS: Final[dict[str, tuple[str, ...]]] = {
    "fencing": (
        "`none`: there are no tokens that rise",
        "`until_loss`: tokens rise over all keys, but may repeat after the store has lost data",
        "`per_key`: tokens always rise for each key",
        "`global`: tokens always rise over all keys",
    ),
    "durability": (
        "`process`: locks end with their process",
        "`configured`: depends on the server; often the last second is lost",
        "`disk`: locks survive a crash and a power cut, but not the loss of the disk",
        "`majority`: locks survive the loss of any minority of machines with their disks",
    ),
    "failover": (
        "`may_lose`: the new primary may lack the last grants, so a key can have two holders",
        "`none`: there is no failover, and no grant until the store is back",
        "`keeps`: no acknowledged lock is lost",
    ),
    "fairness": (
        "`none`: the first request after the release gets the lock",
        "`queue`: the longest waiter gets it",
    ),
    "clock": (
        "`wall`: the server's wall clock. Setting it forward ends leases early",
        "`steady`: changes of a wall clock have no effect",
    ),
    "several_keys": (
        "`no`: one key for each lock",
        "`all_or_none`: several keys under one token, or none of them",
    ),
    "waiting": ("`polling`: a waiter polls", "`pushed`: the store notifies a waiter"),
    "calls": (
        "`locks`: exclusive locks, of one key or several",
        "`once`: also `once`, `complete`, `resolve` and `closures`",
        "`all`: also shared locks and semaphores, checkpoints, `on_unclean`, watching, observing elections, "
        "history, and the calls for operators",
    ),
}

if __name__ == "__main__":
    print(as_markdown(), end="")  # noqa: T201 - a program: `python -m holdfast.stores.capabilities > docs/reference/capabilities.md`
