"""A transactional view of the lock table as Redis keys, each with a value and a TTL.

Commands read from the node's own replica and buffer their writes. The writes then become one `RedisTransaction`, together with
the version of every key that was read. If a version has changed by the time it is applied, the transaction is refused without
effect and the commands run again on a new view.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from holdfast.protocol import fields
from holdfast.protocol.problems import Problem
from holdfast.table.containers.values import ImmutableRecord
from holdfast.table.entities import Hold, RedisKey
from holdfast.table.operations import (
    KEEP_TTL,
    Operation,
    RedisKind,
    RedisListing,
    RedisRead,
    RedisTransaction,
    RedisWrite,
)
from holdfast.table.overdue import read_occupant
from holdfast.table.redis import redis_keys, redis_reads
from holdfast_coordinator.access import Right
from holdfast_coordinator.redis.errors import RequestRefused
from holdfast_coordinator.redis.redisson_names import has_prefix, shorten_derived_key

if TYPE_CHECKING:
    from collections.abc import Iterable

    from holdfast.table.state import State
    from holdfast_coordinator.access import Identity
    from holdfast_coordinator.redis.lua.runtime import ScriptUsage

FOREIGN_LOCK_VALUE: Final = b"(held by a Holdfast client)"
"""The value shown for a lock that was not acquired through the Redis port; presenting it grants no access."""

WORK_MAX: Final = 120_000
"""The work that one request may do, in units of one key examined by a listing. It bounds the pause of the event loop.

It is enough to read about 2,000 keys, or 7 MiB of values.
"""

WORK_PER_ACCESS: Final = 10
WORK_PER_NEW_KEY: Final = 40
VALUE_BYTES_PER_WORK: Final = 64

TRANSACTION_BYTES_MAX: Final = 224 * 1024
"""The maximum size of a request's reads and writes, excluding one large value. With that value they fit a log entry (512 KiB)."""

BYTES_PER_READ_OR_WRITE: Final = 36
"""An upper bound for the encoded size of a read or a write, without its key and value."""


class Caller(ImmutableRecord, frozen=True):
    """A Redis client's identity, owner name and database; `can_access_all_keys` is true if it may acquire every key."""

    identity: Identity
    owner: str
    can_access_all_keys: bool = False
    database: int = 0


class KeyState(ImmutableRecord, frozen=True):
    """The state of an existing key as a Redis client sees it.

    Attributes:
        value: The value. That of a hash is its field and its count.
        kind: The Redis type.
        deadline_ms: The cluster time at which the key expires, or None.
        token: The fencing token, or None if there is none yet.
        ttl_ms: The TTL that this request has set, or `KEEP_TTL`.
        is_new: Whether this request has ended an earlier lock on the key.
        is_foreign: Whether the lock was not acquired through the Redis port.
    """

    value: bytes
    kind: RedisKind
    deadline_ms: int | None
    token: int | None = None
    ttl_ms: int | None = KEEP_TTL
    is_new: bool = False
    is_foreign: bool = False


class WatchedKey(ImmutableRecord, frozen=True):
    """The version of a key at its WATCH, and the database mode under which its name was resolved."""

    read: RedisRead
    epoch: int


class KeyspaceView:
    """The Redis keyspace that one request's commands see: the lock table, overlaid with the request's uncommitted writes.

    Attributes:
        state: The node's replica of the lock table, which must not be modified.
        database: The selected database.
        unix_ms: The wall time at which the commands arrived, for converting an absolute expiry time into a TTL.
        needs_fresh_table: Whether a result depends on something that a transaction cannot check, such as the cluster time.
        has_incremented: Whether a command has changed a counter.
        acquired: The names of the locks that the commands acquire.
        announced_releases: The possible lock names for each release that the running command announced by LPUSH or PUBLISH.
        script_usage: What the Lua scripts have used and logged, or None if none has run.
        script_operation: The operation of a SCRIPT command, which runs alone.
    """

    __slots__ = (
        "_caller",
        "_keys",
        "_listed_prefix",
        "_reads",
        "_resolved",
        "_work",
        "_written",
        "acquired",
        "announced_releases",
        "database",
        "has_incremented",
        "needs_fresh_table",
        "script_operation",
        "script_usage",
        "state",
        "unix_ms",
    )

    def __init__(self, state: State, caller: Caller, unix_ms: int) -> None:
        self.state: Final = state
        self.database = caller.database
        self.unix_ms: Final = unix_ms
        self.needs_fresh_table = self.has_incremented = False
        self.acquired: Final[list[str]] = []
        self.announced_releases: Final[list[list[bytes]]] = []
        self.script_usage: ScriptUsage | None = None
        self.script_operation: Operation | None = None
        self._caller = caller
        self._keys: dict[str, KeyState | None] = {}
        self._resolved: dict[tuple[int, bytes], str] = {}
        self._reads: dict[str, RedisRead] = {}
        self._written: dict[str, None] = {}
        self._listed_prefix: bytes | None = None
        self._work = 0

    @property
    def has_accessed_keys(self) -> bool:
        """Whether a command has named or listed keys."""
        return bool(self._keys) or self._listed_prefix is not None

    @property
    def has_read_lock_table(self) -> bool:
        """Whether a result may depend on the lock table."""
        return self.has_accessed_keys or self.needs_fresh_table

    def charge(self, work: int) -> None:
        """Count work towards `WORK_MAX`, or raise `RequestRefused`."""
        self._work += work
        if self._work > WORK_MAX:
            raise RequestRefused(
                "REFUSED the request examines too many keys; split it, or use SCAN instead of KEYS"
            )

    def require_right_on_any_key(self, command: str, *, is_write: bool) -> None:
        """Raise `RequestRefused` unless the caller has permission to read at least one key, or to write one if `is_write`."""
        identity = self._caller.identity
        rights = (Right.ACQUIRE,) if is_write else (Right.ACQUIRE, Right.READ)
        if not any(map(identity.has_right_on_any_key, rights)):
            raise _build_denial(identity, f"any key, which {command} needs", is_write=is_write)

    # -- reads -------------------------------------------------------------------------------------------------------------

    def get(self, name: bytes) -> KeyState | None:
        """Return the state of a key including buffered writes, or None if the key is free."""
        key = self._load(name, is_write=False)
        self._record_read(key)
        return self._keys[key]

    def remaining_ms(self, lock: KeyState) -> int | None:
        """Return the remaining TTL of a key, or None if it has none."""
        if lock.deadline_ms is None:
            return None
        if lock.ttl_ms == KEEP_TTL:
            self.needs_fresh_table = True  # the time of a replica that is behind is in the past
        return max(0, lock.deadline_ms - self.state.cluster_time_ms)

    def watch(self, name: bytes) -> WatchedKey:
        """Return the current version of a key for WATCH."""
        key, state = self._load(name, is_write=False), self.state
        free_since_token = state.last_token if self._keys[key] is None else None
        read = RedisRead(key, redis_reads.read_version(state, key), free_since_token)
        return WatchedKey(read, state.redis.epoch)

    def is_unchanged(self, watched: WatchedKey) -> bool:
        """Return whether a key is unchanged since its WATCH, and if so make that a condition of the writes."""
        read, state = watched.read, self.state
        self.charge(WORK_PER_NEW_KEY)
        if read.key in self._written or watched.epoch != state.redis.epoch:
            return False
        if not redis_reads.is_read_current(state, read):
            return False
        self._keys[read.key], self._reads[read.key] = self._read_from_table(read.key), read
        return True

    def record_listing(self, prefix: bytes) -> None:
        """Make it a condition of the writes that no key with this name prefix is added or removed."""
        while self._listed_prefix is not None and not self._listed_prefix.startswith(prefix):
            prefix = prefix[:-1]  # one condition covers all listings
        self._listed_prefix = prefix

    def omit_expired(self, keys: list[str]) -> list[str]:
        """Return the Redis keys `keys` without those that have expired, and that the lock table has not yet cleaned up."""
        state = self.state
        if not state.is_behind:
            return keys
        return [key for key in keys if key in self._written or read_occupant(state, key)]

    def list_names(self, keys: Iterable[str]) -> list[bytes]:
        """Return the names of those Redis keys that exist in the selected database and that the caller may read."""
        state, caller, names = self.state, self._caller, []
        is_separate = state.redis.has_separate_databases
        for key in keys:
            name = redis_keys.strip_database_prefix(key) if is_separate else key
            is_deleted = key in self._written and self._keys[key] is None
            if is_deleted or self._resolve(name) != key:
                continue
            if caller.can_access_all_keys or _can_read(caller.identity, name):
                names.append(name.encode())
        return names

    def created_keys(self) -> list[str]:
        """Return the keys that this request has written and that the lock table does not have."""
        return [key for key in self._written if key not in self.state.occupants]

    # -- writes ------------------------------------------------------------------------------------------------------------

    def set(
        self, name: bytes, value: bytes, ttl_ms: int | None, kind: RedisKind = "string"
    ) -> None:
        """Set a key's value and TTL, replacing its Redis holder. With `KEEP_TTL`, the caller must have read the key."""
        key = self._load(name, is_write=True)
        if len(value) > redis_keys.SMALL_VALUE_BYTES_MAX:
            self._check_value_size(value)
        before = self._keys[key]
        if before is not None and (before.value == value or kind == "hash"):
            lock = replace(before, value=value, kind=kind)
        else:
            text = self._check_new_name(name, key) if before is None else name.decode()
            if not (self._written and redis_keys.is_unlock_latch(key)):  # an unlock is no acquire
                self.acquired.append(text)
            kept = before or _NEW_KEY
            lock = KeyState(value, kind, kept.deadline_ms, None, kept.ttl_ms, key in self._written)
        self._keys[key] = lock if ttl_ms == KEEP_TTL else self._with_ttl(lock, ttl_ms)
        self._written[key] = None

    def expire(self, name: bytes, ttl_ms: int | None) -> None:
        """Set the TTL of a key that the caller has read. None removes it, and one that is not positive deletes the key."""
        key = self._load(name, is_write=True)
        lock = self._keys[key]
        if lock is not None:
            has_expired = ttl_ms is not None and ttl_ms <= 0
            self._keys[key] = None if has_expired else self._with_ttl(lock, ttl_ms)
            self._written[key] = None

    def delete(self, name: bytes) -> bool:
        """Delete a key and return whether it existed."""
        key = self._load(name, is_write=True)
        self._record_read(key)
        if self._keys[key] is None:
            return False
        self._keys[key] = self._written[key] = None
        return True

    def check_announced_releases(self) -> None:
        """Raise `RequestRefused` if the last command sent an unlock notification for a lock still held: no waiter would wake."""
        for names in self.announced_releases:
            readable = [n.encode() for n in select_readable_names(self._caller.identity, names)]
            keys = [self._resolved.get((self.database, name), "") for name in readable]
            is_released = any(key in self._written and self._keys[key] is None for key in keys)
            if not is_released and any(self.get(name) is not None for name in readable):
                raise RequestRefused(
                    "REFUSED this port wakes waiters only when their lock is free; send the signal with the release, or after it"
                )
        self.announced_releases.clear()

    def build_transaction(self) -> RedisTransaction | None:
        """Return the buffered writes with their conditions, or None without writes. Raise `RequestRefused` if too large."""
        if not self._written:
            return None
        writes, size, largest = [], 0, 0
        for key in self._written:
            lock = self._keys[key]
            if lock is None:
                writes.append(RedisWrite(key, None))
            else:
                writes.append(RedisWrite(key, lock.value, lock.ttl_ms, lock.kind, lock.is_new))
                size, largest = size + len(lock.value), max(largest, len(lock.value))
        if largest > redis_keys.SMALL_VALUE_BYTES_MAX:
            size -= largest
        for key in (*self._written, *self._reads):
            size += len(key.encode()) + BYTES_PER_READ_OR_WRITE
        if size > TRANSACTION_BYTES_MAX:
            raise RequestRefused(
                f"REFUSED the request's keys and values exceed {TRANSACTION_BYTES_MAX} bytes; split it"
            )
        state, prefix = self.state, self._listed_prefix
        listing = None if prefix is None else RedisListing(prefix, state.event_log.last_revision)
        reads = tuple(self._reads.values())
        return RedisTransaction(
            tuple(writes), reads, self._caller.owner, state.redis.epoch, listing
        )

    def _with_ttl(self, lock: KeyState, ttl_ms: int | None) -> KeyState:
        if ttl_ms is not None and ttl_ms > redis_keys.TTL_MS_MAX:
            raise RequestRefused(
                f"REFUSED the TTL of {ttl_ms} ms exceeds the maximum of {redis_keys.TTL_MS_MAX} ms"
            )
        deadline_ms = None if ttl_ms is None else self.state.cluster_time_ms + ttl_ms
        return KeyState(lock.value, lock.kind, deadline_ms, lock.token, ttl_ms, lock.is_new)

    def _check_value_size(self, value: bytes) -> None:
        if len(value) > redis_keys.VALUE_BYTES_MAX:
            detail = f"the value has {len(value)} bytes; that of a lock is limited to {redis_keys.VALUE_BYTES_MAX}"
            raise RequestRefused(f"REFUSED {detail}")

    def _check_new_name(self, name: bytes, key: str) -> str:
        """Return the decoded name of a new lock, or raise `RequestRefused` if no lock may have it."""
        try:
            text = fields.validate_key_to_acquire("key", shorten_derived_key(name.decode()))
            if text != key:
                fields.validate_key(f"key with the prefix of database {self.database}", key)
        except Problem as problem:
            raise RequestRefused(f"REFUSED {problem.detail}") from None
        return text

    # -- the table ---------------------------------------------------------------------------------------------------------

    def _load(self, name: bytes, *, is_write: bool) -> str:
        """Check the caller's rights, load the state of a name, and return its lock key."""
        caller = self._caller
        if not caller.can_access_all_keys:
            require_right(caller.identity, decode_name(name), is_write=is_write)
        key = self._resolved.get((self.database, name)) or self._load_new_name(name)
        lock = self._keys[key]
        self._work += WORK_PER_ACCESS + (len(lock.value) // VALUE_BYTES_PER_WORK if lock else 0)
        if self._work > WORK_MAX:
            self.charge(0)
        if is_write and lock is not None and lock.is_foreign:
            raise RequestRefused(
                "REFUSED this lock was not taken through the Redis port, which changes and deletes only its own locks"
            )
        return key

    def _load_new_name(self, name: bytes) -> str:
        text = decode_name(name)
        key = self._resolve(text)
        if key is None:
            raise RequestRefused(
                f"REFUSED names that start with {redis_keys.DATABASE_PREFIX}NUMBER/ are reserved for other databases"
            )
        self._resolved[self.database, name] = key
        self._work += WORK_PER_NEW_KEY
        if key not in self._keys:
            self._keys[key] = self._read_from_table(key)
        if self.database and key == text and self.state.redis.has_separate_databases:
            self._record_read(key)  # the name leaves this key when its lock ends
        return key

    def _resolve(self, name: str) -> str | None:
        """Return the lock key of a name in the selected database, or None if the name is reserved."""
        if self.database:
            return redis_reads.resolve_key(self.state, self.database, name)
        is_reserved = (
            redis_keys.has_database_prefix(name) and self.state.redis.has_separate_databases
        )
        return None if is_reserved else name

    def _record_read(self, key: str) -> None:
        if key not in self._reads:
            self._reads[key] = RedisRead(key, redis_reads.read_version(self.state, key))

    def _read_from_table(self, key: str) -> KeyState | None:
        state = self.state
        record = read_occupant(state, key)
        if record is None and key not in state.queues:
            return None
        if type(record) is RedisKey:
            return KeyState(record.value, record.kind, record.deadline_ms, record.token)
        token = record.token if type(record) is Hold else None
        deadline_ms = redis_reads.read_deadline_ms(state, key)
        return KeyState(FOREIGN_LOCK_VALUE, "untyped", deadline_ms, token, is_foreign=True)


_NEW_KEY: Final = KeyState(b"", "string", None, ttl_ms=None)


def decode_name(name: bytes) -> str:
    """Return a key name as text, or raise `RequestRefused` if no lock can have it."""
    try:
        return fields.validate_key("key", shorten_derived_key(name.decode()))
    except UnicodeDecodeError:
        raise RequestRefused("REFUSED the name of a lock has to be UTF-8") from None
    except Problem as problem:
        raise RequestRefused(f"REFUSED {problem.detail}") from None


def require_right(identity: Identity, name: str, *, is_write: bool) -> None:
    """Raise `RequestRefused` unless `identity` may read, or write, this name."""
    if not (_can_write(identity, name) if is_write else _can_read(identity, name)):
        raise _build_denial(identity, f"the key {name!r}", is_write=is_write)


def select_readable_names(identity: Identity, names: list[bytes]) -> tuple[str, ...]:
    """Return the valid `names` that `identity` may read. If there are none, raise the `RequestRefused` of the first name."""
    readable, refusals = [], []
    for name in names:
        try:
            text = decode_name(name)
            require_right(identity, text, is_write=False)
        except RequestRefused as refusal:
            refusals.append(refusal)
        else:
            readable.append(text)
    if not readable:
        raise refusals[0]
    return tuple(readable)


def _build_denial(identity: Identity, keys: str, *, is_write: bool) -> RequestRefused:
    right = "'acquire'" if is_write else "'read' or 'acquire'"
    return RequestRefused(
        f"NOPERM the identity {identity.name!r} lacks the right {right} for {keys}; "
        "use another credential, or grant this under access in cluster.yml"
    )


def _can_write(identity: Identity, name: str) -> bool:
    # Not `can_access`, which takes a lock key: a name that begins with `redis-db/` is in no other database.
    return has_prefix(name, identity.rights.get(Right.ACQUIRE, ()))


def _can_read(identity: Identity, name: str) -> bool:
    return has_prefix(name, identity.rights.get(Right.READ, ())) or _can_write(identity, name)
