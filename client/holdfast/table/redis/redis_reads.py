"""What the Redis port reads from the lock table, and the check that it still holds when a transaction is applied.

A node runs a Redis request against its own replica, which may be behind. It sends the writes together with the version of every
key that it has read, and the table applies them only if no version has changed.
"""

from __future__ import annotations

from typing import Final

from holdfast.table.entities import Closure, Hold, RedisKey, SharedHoldGroup
from holdfast.table.event_log import NoLongerKept
from holdfast.table.operations import RedisListing, RedisRead
from holdfast.table.overdue import (
    read_last_deadline_ms,
    read_last_hold,
    read_occupant,
    read_open_holds,
)
from holdfast.table.redis.redis_keys import add_database_prefix, strip_database_prefix
from holdfast.table.state import State

Version = tuple[int, int]
"""The version of a key: a token, and a number that changes with the value or the deadline."""

FREE: Final[Version] = (0, 0)

RESERVED: Final[Version] = (-1, 0)
"""The version of an unheld key that is reserved for a multi-key request, which still waits for its other keys."""

LISTING_EVENTS_MAX: Final = 2_048
"""The number of events searched for changes to a listing, in about 3 ms. An older listing counts as changed."""


def read_version(state: State, key: str) -> Version:
    """Return the current version of a key."""
    occupant = read_occupant(state, key)
    if occupant is None:
        return RESERVED if key in state.queues else FREE
    if type(occupant) is RedisKey:
        return occupant.token, occupant.changes
    token = occupant.fence if isinstance(occupant, SharedHoldGroup) else occupant.token
    return token, read_deadline_ms(state, key) or 0


def read_deadline_ms(state: State, key: str) -> int | None:
    """Return the cluster time at which an unavailable key expires, or None if it does not."""
    occupant = read_occupant(state, key)
    if occupant is None:
        return 0
    if isinstance(occupant, RedisKey | Closure):
        return occupant.deadline_ms
    if isinstance(occupant, Hold):
        return state.sessions[occupant.session].deadline_ms or 0
    return read_last_deadline_ms(state, key, occupant)


def is_read_current(state: State, read: RedisRead) -> bool:
    """Return whether a key still has the version that was read, and a watched free key was not held in between.

    Once the history has evicted holds that began after the WATCH, the key counts as changed.
    """
    if read_version(state, read.key) != read.version:
        return False
    if read.free_since_token is None:
        return True
    previous = read_last_hold(state, read.key)
    return (state.history.horizon if previous is None else previous.token) <= read.free_since_token


def is_listing_current(state: State, listing: RedisListing) -> bool:
    """Return whether no lock whose name has the listed prefix has begun or ended since the listing."""
    if state.is_behind:  # a listed key may have expired without an event
        return False
    count = state.event_log.last_revision - listing.revision
    if not 0 < count <= LISTING_EVENTS_MAX:
        return count == 0
    try:
        events = state.event_log.read(listing.revision, count)
    except NoLongerKept:
        return False
    state.effort += count
    return not any(
        name.encode().startswith(listing.prefix)
        for event in events
        for key in event.keys
        for name in (key, strip_database_prefix(key))
    )


def resolve_key(state: State, database: int, name: str) -> str:
    """Return the lock key that a name in a Redis database refers to.

    A lock from before the databases were separated stays in all of them until it ends. Time 0: a worker on database 1 takes `k`.
    Time 1: the databases are separated. Time 2: a second worker on database 1 asks for `k`, and must find it held.
    """
    if not database or not state.redis.has_separate_databases:
        return name
    return name if predates_separation(state, name) else add_database_prefix(database, name)


def predates_separation(state: State, key: str) -> bool:
    """Return whether a key has been unavailable without interruption since before the databases were separated."""
    occupant = read_occupant(state, key)
    if occupant is None:
        return False
    if isinstance(occupant, RedisKey):
        return occupant.epoch < state.redis.epoch
    if isinstance(occupant, SharedHoldGroup):
        occupant = next(iter(read_open_holds(state, key, occupant)))
    return occupant.token <= state.redis.switch_token
