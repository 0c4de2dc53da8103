"""One of the two stores of a move, with calls that are repeated through an outage."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple, override

import holdfast
from holdfast.cli.formatting import describe_holders, format_owner
from holdfast.cli.move.stages import MoveRefused, Side
from holdfast.cli.records.record_transfer import RequestPool, read_pages
from holdfast.results.reports import view_of
from holdfast.runtime.durations import format_duration
from holdfast.table.portable import MoveState, PortableRecord, describe_seal

KEYS_SHOWN_MAX: Final = 10
_PROBE: Final = MoveState("probe", "called_off", "none", "none")
"""A state that no store has, so a change that expects it changes nothing."""


class Usage(NamedTuple):
    """How much of a cluster's limit is used."""

    used: int
    maximum: int


class Holds(NamedTuple):
    """The first keys of a store that are held or waited for, and those that a lock delay closes after a crash."""

    locks: tuple[holdfast.LockInfo, ...]
    delays: tuple[holdfast.Closure, ...]

    def describe(self) -> list[str]:
        """Return one line for each of the first keys."""
        lines = [f"{each.key}: {_describe_use(each)}" for each in self.locks]
        lines += [
            f"{each.key}: closed after a crash for another {format_duration(each.remaining or 0)}"
            for each in self.delays
        ]
        more = ["and more; see `holdfast ls`"] if len(lines) > KEYS_SHOWN_MAX else []
        return lines[:KEYS_SHOWN_MAX] + more


class Records(NamedTuple):
    """The records of a store in the order of their keys, read on demand, and a bound on the tokens that it had issued before."""

    floor: int
    records: Iterator[PortableRecord]


class MovingStore:
    """The source or the target of a move.

    `name` is its address without secrets. `fence_floor` is that option of the address, which the store applies at its first write.
    """

    def __init__(
        self, name: str, pool: RequestPool, *, is_cluster: bool, fence_floor: int = 0
    ) -> None:
        self.name = name
        self.pool = pool
        self.is_cluster = is_cluster
        self.fence_floor = fence_floor

    def call[T](self, request: Callable[[holdfast.Client], T]) -> T:
        """Return the response to a request that is safe to repeat."""
        return self.pool.submit(lambda: request(self.pool.client)).result()

    def read_side(self) -> Side:
        """Return the store's name and its state in a move."""
        return Side(self.name, self.call(lambda client: client.read_move()))

    def change(self, expected: MoveState | None, new: MoveState) -> MoveState:
        """Replace the state `expected` by `new`, and return that.

        Raises:
            MoveRefused: The store has another state.
        """
        found = self.call(lambda client: client.change_move(expected, new))
        if found is not None and (found.id, found.stage) == (new.id, new.stage):
            return found
        if found is not None and found.is_sealed:
            seen = f"was changed by another command: {describe_seal(found)}"
        elif found is not None and found.id == new.id:
            seen = f"was unsealed by {found.operator}"
        else:
            seen = "is not sealed any more, as after `holdfast unseal`, a failover or a restore"
        raise MoveRefused(f"{self.name} {seen}")

    def finish_opening(self, state: MoveState) -> None:
        """Repeat the change to the open `state`. A SQL store keeps the triggers of its seal if that change was interrupted."""
        if not self.is_cluster:
            self.call(lambda client: client.change_move(state, state))

    def check_rights(self) -> None:
        """Raise the error that a cluster would give for a seal, without changing it."""
        if self.is_cluster:
            self.call(lambda client: client.change_move(_PROBE, _PROBE))

    def read_records(self) -> Records:
        """Begin to read all records. Their iterator raises `MoveRefused` at a key that is out of order."""
        pages = read_pages(self.pool, "", is_cluster=self.is_cluster)
        first = next(pages)

        def iterate() -> Iterator[PortableRecord]:
            last = ""
            for page in itertools.chain([first], pages):
                for record in page.records:
                    if record.key <= last:
                        raise MoveRefused(
                            f"{self.name} sorts {last!r} before {record.key!r}, because its encoding is not UTF-8, so a copy "
                            "cannot be verified. Use a database in UTF-8, or `holdfast records export` and `import`"
                        )
                    last = record.key
                    yield record

        return Records(max(first.floor, self.fence_floor), iterate())

    def read_holds(self) -> Holds:
        """Return the first keys that are in use. Only a cluster has lock delays."""
        locks = self.call(_read_first_locks)
        if not self.is_cluster:
            return Holds(locks, ())
        delays = self.call(
            lambda client: tuple(itertools.islice(client.all_closures(by="delay"), KEYS_SHOWN_MAX))
        )
        return Holds(locks, delays)

    def read_usage(self) -> dict[str, Usage]:
        """Return the usage of a cluster's limits by name, from its most recent node. Other stores have no such limits."""
        return self.call(_read_usage) if self.is_cluster else {}


class MissingStore(MovingStore):
    """The SQL store that a move would create, as a dry run sees it. Any request would create it."""

    def __init__(self, store: MovingStore) -> None:
        super().__init__(store.name, store.pool, is_cluster=False, fence_floor=store.fence_floor)

    @override
    def read_side(self) -> Side:
        return Side(self.name, None)

    @override
    def read_records(self) -> Records:
        return Records(self.fence_floor, iter(()))

    @override
    def read_holds(self) -> Holds:
        return Holds((), ())


def _describe_use(lock: holdfast.LockInfo) -> str:
    if not lock.holders:
        return "waited for"
    first, group = lock.holders[0], describe_holders(lock)
    owner = format_owner(first.owner, first.session_ref, first.context)
    held = f"held with token {first.token} by {owner}"
    return held if group is None else f"{held} ({group})"


def _read_first_locks(client: holdfast.Client) -> tuple[holdfast.LockInfo, ...]:
    page = client.list_locks()
    while not page.locks and page.next is not None:
        page = client.list_locks(after=page.next)
    return page.locks


def _read_usage(client: holdfast.Client) -> dict[str, Usage]:
    answers = list(client.reports().values())
    views = [view_of(each) for each in answers if isinstance(each, holdfast.NodeReport)]
    if not views:
        raise next(each for each in answers if isinstance(each, holdfast.HoldfastError))
    newest = max(views, key=lambda view: view.applied_index)
    return {each.limit: Usage(each.used, each.maximum) for each in newest.usage}
