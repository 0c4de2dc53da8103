"""Storage for the results of finished work (done records) and for the records of locks that ended uncleanly.

From format level 7 on, they are in a `RecordStore` on disk, with newer changes in memory. `memory://` keeps them all in memory.

Invariant: a read returns the same result whether a change is in memory or on disk, because replicas flush at different times.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Collection, Iterator
from heapq import heapify, heappop, heappush, merge
from typing import Any, Final, NoReturn

from holdfast.table.containers.swept_heap import STALE_ITEMS_SLACK
from holdfast.table.entities import Closure
from holdfast.table.formats import record_store
from holdfast.table.formats.record_store import DONE, UNCLEAN_END, RecordStore, RecordSummary
from holdfast.table.outcomes import Previous

READ_AHEAD_RECORDS: Final = 256
"""The number of index entries or records that are read from the record store at once."""

ABSENT_KEYS_MAX: Final = 4_096
"""The number of keys remembered as absent from the record store, so that one lock cycle asks it once."""

CHANGE_OVERHEAD_BYTES: Final = 350
"""The estimated memory overhead of one changed record, in addition to its key and its encoded bytes."""


class StoreNotAttached(RuntimeError):
    """The lock table was loaded from a snapshot, and then read before its on-disk record store was attached."""


class _UnattachedStore:
    """A placeholder that raises `StoreNotAttached` on every read, until the real record store is attached."""

    def __init__(self, writes: int) -> None:
        self.writes = writes

    def _fail(self, *_arguments: object, **_options: object) -> NoReturn:
        raise StoreNotAttached("the snapshot's done records are in a store that was not opened")

    get = scan = scan_index = _fail


_Change = tuple[int, str, int, bytes | None]
"""The position, key, write number and data of a changed record. A deletion has no data."""


class _Changes(dict[str, _Change]):
    """The last change of each key, ordered by write number.

    A full garbage collection stops tracking a plain dict of such tuples. The next insertion would make it young again, and the
    collector would visit all its items three more times. A subclass stays tracked.
    """

    __slots__ = ()


class _DropOrder:
    """The queues that decide which record is deleted next: one for memory and one for disk. Entries may be outdated."""

    __slots__ = ("changed", "read_from", "stored")

    def __init__(self) -> None:
        self.changed: list[_Change] = []  # a heap
        self.stored: deque[RecordSummary] = deque()
        self.read_from: tuple[int, str] | None = (0, "")  # None: the store has no more

    def switch_store(self, changed: list[_Change]) -> None:
        """Continue on a store that lacks only `changed`, from the head of the queues: no current record comes before it."""
        heads = [queue[0][:2] for queue in (self.changed, self.stored) if queue]
        self.read_from = min(filter(None, (*heads, self.read_from)), default=None)
        self.stored.clear()
        self.changed = changed
        heapify(self.changed)


class StoredRecords:
    """A map from each key to its stored result (done record), or to the record of a lock that ended uncleanly.

    Attributes:
        is_enabled: Whether the table has reached the format level that keeps its records here.
        expects_store: Whether a record store may be attached later, so that deletions must be remembered.
        counts: The number of records of each kind.
        result_bytes: The total size of the results.
        checksum: The sum of the records' checksums, with which replicas are compared without reading their stores.
        writes: The number of changes since the cluster was created.
        change_bytes: An upper estimate of the memory that the changes since the store occupy.
    """

    def __init__(self) -> None:
        self.is_enabled = False
        self.expects_store = False
        self.counts = [0, 0]
        self.result_bytes = 0
        self.checksum = 0
        self.writes = 0
        self.change_bytes = 0
        self.store: RecordStore | None = None
        self._changes = _Changes()
        self._orders = (_DropOrder(), _DropOrder())
        self._absent: set[str] = set()

    # --- by key -------------------------------------------------------------------------------------------------------

    def find_done(self, key: str) -> Closure | None:
        """Return the done record of a key, even if it is past its deadline, or None."""
        data = self._read(key) if self.counts[DONE] else None
        record = None if data is None else record_store.decode_record(key, data)
        return record if type(record) is Closure else None

    def find_unclean_end(self, key: str) -> Previous | None:
        """Return the unclean end of a key, or None."""
        data = self._read(key) if self.counts[UNCLEAN_END] else None
        record = None if data is None else record_store.decode_record(key, data)
        return record if type(record) is Previous else None

    def put_done(self, closure: Closure) -> None:
        """Store a done record, replacing any record of its key."""
        data = record_store.encode_done_record(closure)
        self._put(DONE, record_store.summarize_done_record(closure, data), data)

    def put_unclean_end(self, key: str, end: Previous) -> None:
        """Store an unclean end, replacing any record of its key."""
        data = record_store.encode_unclean_end(end, self.writes + 1)
        self._put(UNCLEAN_END, record_store.summarize_record(key, data), data)

    def delete(self, key: str) -> None:
        """Delete the record of a key, if it has one."""
        if (data := self._read(key)) is not None:
            self._remove(
                record_store.read_record_kind(data), record_store.summarize_record(key, data)
            )

    def _read(self, key: str) -> bytes | None:
        if (change := self._changes.get(key)) is not None:
            return change[3]
        if self.store is None or key in self._absent:
            return None
        data = self.store.get(key)
        if data is None:
            if len(self._absent) >= ABSENT_KEYS_MAX:
                self._absent.clear()
            self._absent.add(key)
        return data

    def _put(self, kind: int, summary: RecordSummary, data: bytes) -> None:
        key = summary.key
        self.delete(key)
        self.writes += 1
        self._count(kind, summary, 1)
        self._changes.pop(key, None)
        self._changes[key] = change = (summary.position, key, self.writes, data)
        self.change_bytes += CHANGE_OVERHEAD_BYTES + len(key) + len(data)
        order = self._orders[kind]
        heappush(order.changed, change)
        if len(order.changed) > 2 * len(self._changes) + STALE_ITEMS_SLACK:
            self._discard_outdated_items(order)

    def _remove(self, kind: int, summary: RecordSummary) -> None:
        self.writes += 1
        self._count(kind, summary, -1)
        self._changes.pop(summary.key, None)
        if self.expects_store:
            self._changes[summary.key] = (0, summary.key, self.writes, None)
            self.change_bytes += CHANGE_OVERHEAD_BYTES + len(summary.key)

    def _count(self, kind: int, summary: RecordSummary, by: int) -> None:
        self.counts[kind] += by
        self.result_bytes += by * summary.result_bytes
        self.checksum += by * summary.checksum

    # --- in the order of dropping -------------------------------------------------------------------------------------

    def first_position(self, kind: int) -> int | None:
        """Return the sort position (deadline or write number) of the next record of `kind` to delete, or None."""
        first = self._find_first(kind) if self.counts[kind] else None
        return None if first is None else first[0]

    def drop_first(self, kind: int) -> RecordSummary:
        """Delete and return the record of one kind with the lowest position. There must be one."""
        first = self._find_first(kind)
        assert first is not None
        if not isinstance(first, RecordSummary):
            first = record_store.summarize_record(first[1], first[3] or b"")
        self._remove(kind, first)
        return first

    def _find_first(self, kind: int) -> RecordSummary | _Change | None:
        order, changes = self._orders[kind], self._changes
        changed, stored = order.changed, order.stored
        while changed and not self._is_current(changed[0]):
            heappop(changed)
        while stored or self._read_ahead(kind):
            if stored[0].key not in changes:
                return changed[0] if changed and changed[0][:2] < stored[0][:2] else stored[0]
            stored.popleft()
        return changed[0] if changed else None

    def _read_ahead(self, kind: int) -> bool:
        order = self._orders[kind]
        if self.store is None or order.read_from is None:
            return False
        found = self.store.scan_index(kind, order.read_from, READ_AHEAD_RECORDS)
        order.stored.extend(found)
        order.read_from = (found[-1].position, found[-1].key + "\0") if found else None
        return bool(found)

    def _is_current(self, item: _Change) -> bool:
        return self._changes.get(item[1]) is item

    def _discard_outdated_items(self, order: _DropOrder) -> None:
        order.changed = list(filter(self._is_current, order.changed))
        heapify(order.changed)

    # --- as a whole ---------------------------------------------------------------------------------------------------

    @property
    def change_count(self) -> int:
        """The number of keys whose change is only in memory."""
        return len(self._changes)

    def changed_keys(self) -> Collection[str]:
        """Return a view of the keys whose change is only in memory. It is valid until the next store is attached."""
        return self._changes.keys()

    def sorted_changes(self) -> list[tuple[str, bytes | None]]:
        """Return `(key, data)` for each change that is not yet on disk, sorted by key. `data` is None for a deletion."""
        changes = self._changes
        return [(key, changes[key][3]) for key in sorted(changes)]

    def __iter__(self) -> Iterator[tuple[str, bytes]]:
        """Iterate over all encoded records, sorted by key. This reads the whole record store."""
        changed = [(key, data) for key, data in self.sorted_changes() if data is not None]
        return iter(merge(changed, self._iterate_unchanged()))

    def _iterate_unchanged(self) -> Iterator[tuple[str, bytes]]:
        start = ""
        while self.store is not None and (found := self.store.scan(start, READ_AHEAD_RECORDS)):
            yield from (each for each in found if each[0] not in self._changes)
            start = found[-1][0] + "\0"

    def list_containers(self) -> list[dict[str, Any] | list[Any]]:
        """Return the containers that `attach_store` will replace, so that the caller can then free their items in steps."""
        return [self._changes, *(order.changed for order in self._orders)]

    def attach_store(self, store: RecordStore) -> None:
        """Read records from `store` from now on, and free the in-memory changes that `store` already contains.

        Only the changes that `store` lacks are visited.

        Raises:
            ValueError: The store is older than the previous one, or ahead of this table.
        """
        lowest = 0 if self.store is None else self.store.writes
        if not lowest <= store.writes <= self.writes:
            raise ValueError(
                f"the store includes {store.writes} changes, but the lock table needs {lowest} to {self.writes}"
            )
        self.store, self.expects_store = store, True
        kept = list(self._changes.values())
        del kept[: bisect_right(kept, store.writes, key=lambda each: each[2])]
        self._changes = _Changes({each[1]: each for each in kept})
        sizes = [len(key) + len(data or b"") for _, key, _, data in kept]
        self.change_bytes = CHANGE_OVERHEAD_BYTES * len(kept) + sum(sizes)
        self._absent.clear()
        read_kind = record_store.read_record_kind
        for kind, order in enumerate(self._orders):
            order.switch_store([each for each in kept if each[3] and read_kind(each[3]) == kind])

    def require_store(self, writes: int) -> None:
        """Fail every read until a record store with `writes` changes is attached, as when loading a snapshot."""
        self.attach_store(_UnattachedStore(writes))

    def restore_change(self, key: str, data: bytes | None) -> None:
        """Reinsert a change from a snapshot, which restores the totals separately."""
        position = 0 if data is None else record_store.summarize_record(key, data).position
        self._changes[key] = change = (position, key, self.writes, data)
        self.change_bytes += CHANGE_OVERHEAD_BYTES + len(key) + len(data or b"")
        if data is not None:
            heappush(self._orders[record_store.read_record_kind(data)].changed, change)
