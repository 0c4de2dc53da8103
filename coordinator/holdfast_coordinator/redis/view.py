"""A transactional view of the lock table as Redis keys, each with a value and a TTL.

A request reads from the local table and buffers its writes. All writes then become one operation, conditional on the hold
that was read:

    free key set         Acquire (all keys or none)
    held key deleted     CloseSession (each lock has its own session)
    TTL changed          SetLease
    value changed        ReplaceHold

If the table has changed meanwhile, the operation is refused without effect and the request runs again on a new view.
Requests are therefore atomic, and the table needs no knowledge of Redis.

A key's value is stored as the `context` of its hold, in base64 unless it is plain text.
"""

from __future__ import annotations

import base64
import binascii
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from holdfast import wire
from holdfast.protocol import fields
from holdfast.protocol.problems import Problem
from holdfast.table.operations import Acquire, CloseSession, ReplaceHold, SetLease
from holdfast.table.records import Closure, Hold
from holdfast.table.table import holds_on, remaining_lease_ms
from holdfast.table.validation import FORBIDDEN_CHARACTERS
from holdfast.table.values import ImmutableRecord
from holdfast_coordinator.access import Right

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.table import Machine
    from holdfast.table.operations import Operation
    from holdfast_coordinator.access import Identity

SESSION_PREFIX: Final = "redis:"
"""The session id prefix of locks acquired through the Redis port."""

FOREIGN_LOCK_VALUE: Final = b"(held by a Holdfast client)"
"""The value shown for a lock that was not acquired through the Redis port; presenting it grants no access."""

BASE64_PREFIX: Final = "base64:"
"""The prefix that marks a stored lock value as base64-encoded."""


class CommandError(Exception):
    """A Redis command failed; the message starts with a Redis error code such as `ERR`."""


class Caller(ImmutableRecord, frozen=True):
    """A Redis client's identity and owner name; `can_access_all_keys` is true if it may acquire every key."""

    identity: Identity
    owner: str
    can_access_all_keys: bool = False


class KeyState(ImmutableRecord, frozen=True):
    """The state of a held key as a Redis client sees it.

    `remaining_ms` is None without a TTL. `hold` is None if the lock was not acquired through the Redis port.
    """

    text: bytes
    remaining_ms: int | None
    fence: int | None = None
    hold: Hold | None = None
    deadline_ms: int | None = None


class KeyspaceView:
    """The keys as one attempt of a Redis request sees them, with its buffered writes.

    `new_session` generates an unguessable session id.
    """

    def __init__(self, machine: Machine, caller: Caller, new_session: Callable[[], str]) -> None:
        self._state = machine.state
        self._caller = caller
        self._new_session = new_session
        self._visible: dict[bytes, str] = {}
        """The decoded keys that have passed the read permission check, by raw name."""
        self._original: dict[str, KeyState | None] = {}
        self._current: dict[str, KeyState | None] = {}
        self._written: dict[str, None] = {}
        self._has_read_ttl = False

    @property
    def has_read_lock_table(self) -> bool:
        """Whether the request has read the lock table."""
        return bool(self._original)

    # -- reads and writes --------------------------------------------------------------------------------------------------

    def get(self, name: bytes) -> KeyState | None:
        """Return the state of a key including buffered writes, or None if the key is free."""
        key = self._visible.get(name)
        if key is None:
            caller = self._caller
            key = (
                _decode_key(name)
                if caller.can_access_all_keys
                else require_readable_key(caller.identity, name)
            )
            self._visible[name] = key
        return self._current[key] if key in self._current else self._load_key(key)

    def remaining_ms(self, name: bytes) -> int | None:
        """Return the remaining TTL of a key, or None if the key is free or has no TTL."""
        self._has_read_ttl = True
        lock = self.get(name)
        return None if lock is None else lock.remaining_ms

    def set(self, name: bytes, text: bytes, ttl_ms: int | None) -> None:
        """Set a key's value and TTL (None for no expiry), replacing its current Redis holder."""
        key = self._authorize_write_and_load_key(name)
        lock = self._current[key]
        if lock is None:
            try:
                fields.validate_key_to_acquire("key", key)
            except Problem as problem:
                raise CommandError(f"ERR {problem.detail}") from None
        encode_lock_value(text, "")  # rejects a value that is too long to store
        hold = None if lock is None else lock.hold
        self._write(key, KeyState(text, self._validate_and_clamp_ttl(ttl_ms), hold=hold))

    def expire(self, name: bytes, ttl_ms: int | None) -> None:
        """Set the TTL of a held key; None removes its expiry."""
        key = self._authorize_write_and_load_key(name)
        lock = self._current[key]
        if lock is not None:
            self._write(key, replace(lock, remaining_ms=self._validate_and_clamp_ttl(ttl_ms)))

    def delete(self, name: bytes) -> bool:
        """Delete a key and return whether it was held."""
        key = self._authorize_write_and_load_key(name)
        if self._current[key] is None:
            return False
        self._write(key, None)
        return True

    # -- resulting operation ------------------------------------------------------------------------------------------------

    def build_operation(self) -> Operation | None:
        """Return the buffered writes as one operation, or None; raise `CommandError` if they span several locks."""
        before, current = self._original, self._current
        keys = tuple([key for key in self._written if before[key] or current[key]])
        if not keys:
            return None
        first, lock = before[keys[0]], current[keys[0]]
        hold = None if first is None else first.hold
        if len(keys) > 1 and not self._keys_share_hold_value_and_ttl(keys, hold, lock):
            raise CommandError(
                "ERR one request changes one lock: set free keys to the same value and TTL, or change the keys of a "
                "single lock; send a separate request for each lock"
            )
        if hold is None:
            return None if lock is None else self._build_acquire(keys, lock)
        if hold.keys != keys and set(hold.keys) != set(keys):
            raise CommandError(
                "ERR this lock was taken together with other keys; change or delete all of them in one request"
            )
        if lock is None:
            return CloseSession(hold.session)
        ttl_ms = self._lease_ms(lock)
        if first is not None and first.text != lock.text:
            successor = SESSION_PREFIX + self._new_session()
            owner, context = encode_lock_value(lock.text, self._caller.owner)
            return ReplaceHold(hold.session, hold.token, successor, ttl_ms, owner, context)
        deadline_ms = first.deadline_ms if first is not None and self._has_read_ttl else None
        return SetLease(hold.session, hold.token, ttl_ms, deadline_ms)

    def _keys_share_hold_value_and_ttl(
        self, keys: tuple[str, ...], hold: Hold | None, lock: KeyState | None
    ) -> bool:
        """Return whether all keys shared one hold (or were free) and now have the same value and TTL."""
        for key in keys:
            before = self._original[key]
            if (None if before is None else before.hold) is not hold:
                return False
            if not _has_same_value_and_ttl(lock, self._current[key]):
                return False
        return True

    def _build_acquire(self, keys: tuple[str, ...], lock: KeyState) -> Acquire:
        owner, context = encode_lock_value(lock.text, self._caller.owner)
        session = SESSION_PREFIX + self._new_session()
        return Acquire(keys, session, self._lease_ms(lock), owner=owner, context=context)

    def _lease_ms(self, lock: KeyState) -> int:
        """Return the lease for a key: its TTL, or the maximum lease, which `lease_renewal` renews, if it has none."""
        return self._state.limits.ttl_ms_max if lock.remaining_ms is None else lock.remaining_ms

    def _validate_and_clamp_ttl(self, ttl_ms: int | None) -> int | None:
        limits = self._state.limits
        if ttl_ms is None:
            return None
        if ttl_ms > limits.ttl_ms_max:
            raise CommandError(
                f"ERR the TTL of {ttl_ms} ms exceeds the maximum of {limits.ttl_ms_max} ms; omit it for a lock that "
                "never expires"
            )
        # The maximum lease is reserved to mark locks without a TTL.
        return min(max(ttl_ms, limits.ttl_ms_min), limits.ttl_ms_max - 1)

    def _write(self, key: str, lock: KeyState | None) -> None:
        self._current[key] = lock
        self._written[key] = None

    # -- the table ---------------------------------------------------------------------------------------------------------

    def _authorize_write_and_load_key(self, name: bytes) -> str:
        """Load a key and return its decoded name, or raise `CommandError` if the caller may not modify it."""
        key = self._visible.get(name) or _decode_key(name)
        caller = self._caller
        if not (caller.can_access_all_keys or caller.identity.can_access(Right.ACQUIRE, key)):
            raise _permission_error()
        if key not in self._current:
            self._load_key(key)
        before = self._original[key]
        if before is not None and before.hold is None:
            raise CommandError(
                "ERR this lock was not taken through the Redis port, which changes and deletes only its own locks"
            )
        return key

    def _load_key(self, key: str) -> KeyState | None:
        lock = self._current[key] = self._original[key] = self._read_from_table(key)
        return lock

    def _read_from_table(self, key: str) -> KeyState | None:
        state = self._state
        record = state.occupants.get(key)
        if type(record) is Hold:
            session = state.sessions[record.session]
            remaining_ms = remaining_lease_ms(state, session)
            if not record.session.startswith(SESSION_PREFIX):
                return KeyState(FOREIGN_LOCK_VALUE, remaining_ms, record.token)
            is_persistent = session.ttl_ms >= state.limits.ttl_ms_max
            text = decode_lock_value(record)
            time_ms = None if is_persistent else remaining_ms
            return KeyState(text, time_ms, record.token, record, session.deadline_ms)
        if type(record) is Closure:
            deadline_ms = record.deadline_ms
            left_ms = None if deadline_ms is None else max(0, deadline_ms - state.cluster_time_ms)
            return KeyState(FOREIGN_LOCK_VALUE, left_ms)
        if record is not None:
            shared = [
                remaining_lease_ms(state, state.sessions[h.session]) for h in holds_on(state, key)
            ]
            return KeyState(FOREIGN_LOCK_VALUE, max(shared))
        # A free key with a queue is reserved for a waiter that needs several keys.
        return KeyState(FOREIGN_LOCK_VALUE, 0) if key in state.queues else None


def require_readable_key(identity: Identity, name: bytes) -> str:
    """Decode a key name, or raise `CommandError` if `identity` may not read that key."""
    key = _decode_key(name)
    if not (identity.can_access(Right.READ, key) or identity.can_access(Right.ACQUIRE, key)):
        raise _permission_error()
    return key


def _decode_key(name: bytes) -> str:
    try:
        return fields.validate_key("key", name.decode())
    except UnicodeDecodeError:
        raise CommandError("ERR the name of a lock has to be UTF-8") from None
    except Problem as problem:
        raise CommandError(f"ERR {problem.detail}") from None


def _has_same_value_and_ttl(one: KeyState | None, other: KeyState | None) -> bool:
    if one is None or other is None:
        return one is other
    return one.text == other.text and one.remaining_ms == other.remaining_ms


def encode_lock_value(text: bytes, owner: str) -> tuple[str, str | None]:
    """Encode a Redis value as the owner and context fields of a hold, or raise `CommandError` if it is too long.

    The value goes into the context if it fits there, and otherwise replaces the owner.
    """
    try:
        plain = text.decode()
    except UnicodeDecodeError:
        plain = BASE64_PREFIX
    if plain.startswith(BASE64_PREFIX) or FORBIDDEN_CHARACTERS.search(plain):
        plain = BASE64_PREFIX + base64.b64encode(text).decode()
    elif wire.CONTEXT_BYTES_MAX < len(text) <= wire.OWNER_BYTES_MAX:
        return plain, None
    if len(plain.encode()) > wire.CONTEXT_BYTES_MAX:
        raise CommandError(
            f"ERR the value of a lock is limited to {wire.OWNER_BYTES_MAX} bytes (90 of binary data); use a shorter "
            "one"
        )
    return owner, plain


def decode_lock_value(hold: Hold) -> bytes:
    """Decode the Redis value stored in a hold."""
    context = hold.context
    if context is None:
        return (hold.owner or "").encode()
    if context.startswith(BASE64_PREFIX):
        try:
            return base64.b64decode(context[len(BASE64_PREFIX) :], validate=True)
        except binascii.Error:  # not encoded by this module
            pass
    return context.encode()


def _permission_error() -> CommandError:
    return CommandError(
        "NOPERM this identity lacks the right for this key; check access in cluster.yml"
    )
