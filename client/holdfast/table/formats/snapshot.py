"""Serialization of the lock table's state as a msgpack snapshot, versioned by format level.

Invariants:
* Canonical: replicas in equal states write equal bytes, whether they replayed the log or loaded a snapshot. Heaps, indexes and
  queues are left out, because they can be rebuilt and may contain old items. Everything else is written in the order of its dict,
  which the log alone determines.
* Fields added by a later level stand last and are omitted when unused, so a state of an earlier level keeps its bytes.
* Reading goes in steps. Reading a state of 100,000 locks takes half a second, and the node must answer its leader meanwhile.
* The caller has checked the checksum and the origin. Data that is not a snapshot of a known version raises `SnapshotUnreadable`,
  and nothing is half restored.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable, Generator, Iterator
from typing import Any, Final, Literal, cast

import msgpack
import msgspec
from msgspec.structs import astuple

from holdfast.table import entities, outcomes
from holdfast.table.event_log import SealedEventBlock
from holdfast.table.formats.codec import decode_lock_options, encode_lock_options
from holdfast.table.formats.levels import (
    DOUBT_DETAILS_LEVEL,
    LEVEL_MAX,
    ORDERED_CLEANUP_LEVEL,
    REDIS_KEYS_LEVEL,
    REFUSED_ACQUIRES_LEVEL,
    SEALS_LEVEL,
    STORED_RECORDS_LEVEL,
    SUPPORTED_LEVELS,
)
from holdfast.table.formats.packing import open_unpacker, pack
from holdfast.table.formats.stored_records import StoredRecords
from holdfast.table.history import HoldAndSessionEndHistory, share_hold_end
from holdfast.table.limits import quotas
from holdfast.table.limits.definitions import Limits
from holdfast.table.limits.limit_rules import build_set_limits, read_new_limits
from holdfast.table.operations import DEFAULT_TERMS, Origin, RedisKind, SetLimits, Terms
from holdfast.table.portable import MoveState
from holdfast.table.redis import redis_rules
from holdfast.table.redis.redis_keys import share_number, share_text
from holdfast.table.refused_acquires import decode_refusal, encode_refusal
from holdfast.table.state import State
from holdfast.table.table import (
    index_hold,
    index_waiter,
    register_closed_key,
    shared_hold_fences_per_key,
)

LEVEL_1_VERSION: Final = 2
"""The snapshot version for format level 1. It has no level field, so that level 1 nodes can read it."""

VERSION: Final = 3
"""The snapshot version for format levels above 1."""

STEP_ITEMS: Final = 1_000
"""Records decoded per step of loading a snapshot, which takes about three milliseconds."""

_CLOSURE_FIELDS: Final = 7  # those before the details
_DETAILS_FIELDS: Final = 11  # those before `is_imported`


StoredPart = Literal["all", "changes", "none", "checksum"]
"""What a snapshot contains of `State.records`. Only "changes", which depends on the replica's store, is not canonical.

With "none", the snapshot belongs to a store that has all records.
"""


class SnapshotUnreadable(ValueError):
    """The snapshot is corrupt or of an unsupported version; use another snapshot or replay the log."""


def encode_state(state: State, stored: StoredPart = "all") -> bytes:
    """Serialize the state as a snapshot, with the given part of its stored records."""
    history, totals, event_log = state.history, state.totals, state.event_log
    knows_levels, has_store = state.level > 1, state.level >= STORED_RECORDS_LEVEL
    strays = (state.first_done_ms, state.stray_sessions)
    succession = (state.cluster_id, state.predecessors, *(strays if strays != (None, 0) else ()))
    return pack(
        [
            VERSION if knows_levels else LEVEL_1_VERSION,
            [
                state.cluster_time_ms,
                state.last_term,
                state.last_token,
                state.next_waiter,
                history.horizon,
                event_log.before,
                event_log.open_first,
                *(succession if succession != (None, []) else ()),
                *((state.level,) if knows_levels else ()),  # older versions expect the level last
            ],
            dataclasses.astuple(totals),
            *((_encode_limits(state),) if has_store else ()),
            [[node, boot, sequence] for node, (boot, sequence) in state.origins.last.items()],
            [_encode_session(session) for session in state.sessions.values()],
            [_encode_hold_with_fences(state, hold) for hold in state.holds.values()],
            [_encode_waiter(waiter) for waiter in state.waiters.values()],
            [
                _encode_request_cache(session)
                for session in state.sessions.values()
                if session.requests
            ],
            _encode_last_holds(history),
            _encode_hold_end_records(history),
            list(history.ended_sessions.iterate_items()),
            [_encode_closed_key(closure) for closure in state.closures.values()],
            [_encode_keyed_checkpoint(state, key) for key in state.checkpoints],
            event_log.blocks,
            event_log.open,
            *(_encode_redis_sections(state) if state.level >= REDIS_KEYS_LEVEL else ()),
            *(_encode_record_sections(state.records, stored) if has_store else ()),
            *((_encode_generations(state),) if state.level >= DOUBT_DETAILS_LEVEL else ()),
            *(_encode_level_11_sections(state) if state.level >= REFUSED_ACQUIRES_LEVEL else ()),
            *(_encode_level_12_sections(state) if state.level >= ORDERED_CLEANUP_LEVEL else ()),
            *_encode_optional_sections(state),
        ]
    )


def decode_state(data: bytes, limits: Limits) -> Generator[None, None, State]:
    """Decode a snapshot in steps. The generator returns the state, and any step may raise `SnapshotUnreadable`."""
    try:
        return (yield from _decode_sections_in_steps(_SectionReader(data), limits))
    except SnapshotUnreadable:
        raise
    except (
        msgpack.UnpackException,
        ValueError,
        TypeError,
        KeyError,
        IndexError,
        AttributeError,
        OverflowError,
        RecursionError,
    ) as error:
        raise SnapshotUnreadable(
            f"not a snapshot of version {LEVEL_1_VERSION} or {VERSION}: {error}"
        ) from error


class _SectionReader:
    """A sequential reader of the sections of a snapshot."""

    def __init__(self, data: bytes) -> None:
        self._stream = open_unpacker(data)
        self._length = len(data)
        self._read = 0
        self.count = self._stream.read_array_header()
        self.version = self._stream.unpack()
        if type(self.version) is int and self.version > VERSION:
            raise SnapshotUnreadable(
                f"the snapshot has version {self.version}, but this version of holdfast reads versions up to {VERSION}; "
                "start the newer version that wrote it"
            )
        if self.version not in (LEVEL_1_VERSION, VERSION):
            raise ValueError(f"version {self.version!r}")

    def read_section(self) -> Any:
        return self._stream.unpack()

    def read_batches(self) -> Iterator[tuple[bool, list[Any]]]:
        """Yield each batch of the next snapshot section, preceded by a flag that says whether to let other tasks run first."""
        unpack, left = self._stream.unpack, self._stream.read_array_header()
        while left:
            in_step = self._read % STEP_ITEMS
            count = min(left, STEP_ITEMS - in_step)
            self._read, left = self._read + count, left - count
            yield in_step == 0, [unpack() for _ in range(count)]

    def check_fully_read(self) -> None:
        if self._stream.tell() != self._length:
            raise ValueError("trailing bytes after the snapshot")


def _decode_sections_in_steps(
    sections: _SectionReader, limits: Limits
) -> Generator[None, None, State]:
    numbers, totals = sections.read_section(), sections.read_section()
    level = _check_format_level(numbers.pop()) if sections.version == VERSION else 1
    has_store = level >= STORED_RECORDS_LEVEL
    if has_store:
        replicated = msgspec.convert(sections.read_section(), SetLimits)
        state = State(read_new_limits(replicated, Limits()))
        state.limits_revision = replicated.revision
    else:
        state = State(limits)
    state.level, state.records.is_enabled = level, has_store
    history, counted, event_log = state.history, state.totals, state.event_log
    state.cluster_time_ms, state.last_term, state.last_token = numbers[:3]
    state.next_waiter, history.horizon, event_log.before, event_log.open_first = numbers[3:7]
    state.cluster_id, predecessors = numbers[7:9] or (None, ())
    state.first_done_ms, state.stray_sessions = numbers[9:] or (None, 0)
    state.predecessors = [(name, prefix) for name, prefix in predecessors]
    counted.grants, counted.releases, counted.expired_holds = totals[:3]
    counted.expired_sessions, counted.wait_timeouts = totals[3:5]
    counted.forced_holds, counted.deadlocks = totals[5:]
    readers = _READERS + (_REDIS_READERS if state.level >= REDIS_KEYS_LEVEL else ())
    readers += _RECORD_READERS if has_store else ()
    if level >= DOUBT_DETAILS_LEVEL:
        readers += (_restore_generation,)
        readers += _LEVEL_11_READERS if level >= REFUSED_ACQUIRES_LEVEL else ()
        readers += _LEVEL_12_READERS if level >= ORDERED_CLEANUP_LEVEL else ()
        optional = _OPTIONAL_READERS if level >= SEALS_LEVEL else (_restore_period,)
        readers += optional[: max(0, sections.count - 3 - has_store - len(readers))]
    if sections.count != 3 + has_store + len(readers):
        raise ValueError(f"unexpected number of snapshot sections: {sections.count}")
    for read in readers:
        for begins_step, items in sections.read_batches():
            if begins_step:
                state.shard_if_large()
                yield
            for item in items:
                read(state, *item)
    sections.check_fully_read()
    return state


def _restore_node_sequence(state: State, node: str, boot: int, sequence: int) -> None:
    state.origins.last[node] = (boot, sequence)


def _restore_session(
    state: State,
    name: str,
    ttl_ms: int,
    owner: str | None,
    implicit: bool,
    deadline_ms: int | None,
    forced: list[int] | None,
    is_stray: bool = False,
    ended: outcomes.Ended | None = None,
    end_ms: int | None = None,
    close_number: int = 0,
) -> None:
    session = state.sessions[name] = entities.Session(name, ttl_ms, owner, implicit, deadline_ms)
    session.forced, session.is_stray, session.ended = forced, is_stray, ended
    if end_ms is not None:
        session.fixed_end = entities.SessionEnd(end_ms, close_number, name)
    state.deadlines.schedule_session_expiry(session)
    if state.limits.quotas:
        quotas.adjust_session_usage(state, session, 1)


def _restore_hold(state: State, fences: list[int], *fields: Any) -> None:
    """Restore a hold from a snapshot, with the stored fences of its shared keys.

    The fences cannot be recomputed, because the hold that opened a shared phase may have ended.
    """
    hold = _decode_hold(*fields)
    index_hold(state, state.sessions[hold.session], hold)
    for key, fence in zip(hold.keys, fences, strict=False):
        phase = state.occupants[key]
        if isinstance(phase, entities.SharedHoldGroup):
            phase.fence = fence


def _check_format_level(value: object) -> int:
    """Validate the format level of a snapshot before its remaining sections are interpreted."""
    if type(value) is not int or not 1 < value <= LEVEL_MAX:
        raise ValueError(f"level {value!r}")
    if (why_not := SUPPORTED_LEVELS.explain_unsupported(value)) is not None:
        raise SnapshotUnreadable(f"the snapshot {why_not}")
    return value


def _restore_waiter(state: State, *fields: Any) -> None:
    waiter = entities.Waiter(*fields)
    waiter.keys, waiter.attachment = tuple(waiter.keys), Origin(*waiter.attachment)
    waiter.terms = decode_lock_options(waiter.terms)
    index_waiter(state, state.sessions[waiter.session], waiter)


def _restore_request_cache(state: State, session: str, settled: int, by_id: list[Any]) -> None:
    cache = state.sessions[session].requests = entities.AcquireOutcomeCache(settled=settled)
    for request_id, fingerprint, number, hold, refused, previous, horizon, notes in by_id:
        request = entities.StoredAcquireOutcome(None, previous_horizon=horizon)
        if fingerprint is not None:
            keys, ttl_ms, owner, context, terms = fingerprint
            request.fingerprint = (tuple(keys), ttl_ms, owner, context, decode_lock_options(terms))
        if number is not None:
            request.waiter = state.waiters[number]
        if hold is not None:
            *fields, ended = hold
            request.hold = state.holds[fields[0]] if ended is None else _decode_hold(*fields)
            request.hold.ended = ended
        if refused is not None:
            request.refused = decode_refusal(*refused)
        request.previous = tuple(
            None if before is None else outcomes.Previous(*before) for before in previous
        )
        request.checkpoints = tuple(
            None if note is None else outcomes.StoredCheckpoint(*note) for note in notes
        )
        cache.by_id[request_id] = request
    cache.integer_ids = sorted(name for name in cache.by_id if isinstance(name, int))


def _restore_last_hold_record(state: State, key: str, token: int, ended: Any, *more: Any) -> None:
    previous = outcomes.Previous(token, cast("outcomes.Ended", sys.intern(ended)), *more)
    state.history.previous.put(key, previous)


def _restore_hold_end_record(
    state: State, token: int, session: str, ended: outcomes.Ended, *more: Any
) -> None:
    state.history.endings.append(token, share_hold_end(session, sys.intern(ended)))
    if ended == "completed" and more:
        state.history.completed.put(token, tuple(more))
    elif more:
        keys, floor = more
        state.history.forced[token] = (tuple(keys), floor)


def _restore_ended_session(state: State, session: str, ended: outcomes.Ended) -> None:
    state.history.ended_sessions.put(session, cast("outcomes.Ended", sys.intern(ended)))


def _restore_closed_key(state: State, *fields: Any) -> None:
    register_closed_key(state, _decode_closed_key(*fields))


def _restore_checkpoint(
    state: State, key: str, token: int, value: str, number: int, evictable: bool = False
) -> None:
    note = state.checkpoints[key] = outcomes.StoredCheckpoint(token, value, number)
    if evictable:
        state.evictable[key] = None
    state.tally.checkpoint_bytes += len(note.value.encode())


def _restore_event_block(state: State, *fields: Any) -> None:
    block = SealedEventBlock(*fields)
    state.event_log.blocks.append(block)
    state.event_log.size += len(block.packed)


def _restore_unsealed_event(
    state: State, kind: str, cluster_ms: int, wall_ms: int, token: int, keys: list[str], *more: Any
) -> None:
    state.event_log.open.append((kind, cluster_ms, wall_ms, token, tuple(keys), *more))
    state.event_log.open_keys += len(keys)


_READERS: Final[tuple[Callable[..., None], ...]] = (
    _restore_node_sequence,
    _restore_session,
    _restore_hold,
    _restore_waiter,
    _restore_request_cache,
    _restore_last_hold_record,
    _restore_hold_end_record,
    _restore_ended_session,
    _restore_closed_key,
    _restore_checkpoint,
    _restore_event_block,
    _restore_unsealed_event,
)
"""The decoder of each list section of a snapshot, in the order in which `encode_state` writes them."""


def _encode_redis_sections(state: State) -> list[Any]:
    keyspace = state.redis
    return [
        [[keyspace.epoch, keyspace.switch_token, keyspace.script_flushes]],
        list(keyspace.scripts.items()),
        [astuple(record)[:-1] for record in keyspace],  # without `scheduled_ms`
    ]


def _restore_redis_settings(
    state: State, epoch: int, switch_token: int, script_flushes: int
) -> None:
    keyspace = state.redis
    keyspace.epoch, keyspace.switch_token = epoch, switch_token
    keyspace.script_flushes = script_flushes


def _restore_redis_script(state: State, digest: str, source: bytes) -> None:
    state.redis.scripts[digest] = source


def _restore_redis_key(state: State, *fields: Any) -> None:
    record = entities.RedisKey(*fields)
    record.owner, record.kind = share_text(record.owner), cast("RedisKind", share_text(record.kind))
    record.ttl_ms = record.ttl_ms and share_number(record.ttl_ms)
    redis_rules.index_key(state, record)
    state.deadlines.schedule_redis_key_expiry(record)


_REDIS_READERS: Final = (_restore_redis_settings, _restore_redis_script, _restore_redis_key)
"""The decoders of the sections that format level 6 appends."""


def _encode_limits(state: State) -> object:
    return msgspec.to_builtins(build_set_limits(state.limits, state.limits_revision))


def _encode_record_sections(stored: StoredRecords, part: StoredPart) -> list[Any]:
    store = stored.store if part == "changes" else None
    totals = [stored.writes, stored.counts, stored.result_bytes, stored.checksum]
    if part == "none":
        return [[[*totals, stored.writes]], []]
    if store is not None:
        return [[[*totals, store.writes]], stored.sorted_changes()]
    return [[[*totals, None]], [] if part == "checksum" else list(stored)]


def _restore_record_totals(
    state: State, writes: int, counts: list[int], size: int, checksum: int, store_writes: int | None
) -> None:
    stored = state.records
    stored.writes, stored.counts = writes, counts
    stored.result_bytes, stored.checksum = size, checksum
    if store_writes is not None:
        stored.require_store(store_writes)


def _restore_record(state: State, key: str, data: bytes | None) -> None:
    state.records.restore_change(key, data)


_RECORD_READERS: Final = (_restore_record_totals, _restore_record)
"""The decoders of the sections that format level 7 appends."""


def _encode_generations(state: State) -> list[Any]:
    return [[key, *fields] for key, fields in state.generations.items()]


def _restore_generation(state: State, key: str, generation: int, deadline_ms: int) -> None:
    state.generations[key] = (generation, deadline_ms)


def _encode_level_11_sections(state: State) -> list[Any]:
    progress = [state.cleanup_allowance, state.waiters_examined, *filter(None, [state.crowded_key])]
    return [list(state.refused.by_name.iterate_items()), [progress] if state.is_behind else []]


def _restore_refused_acquire(state: State, name: str, data: bytes) -> None:
    state.refused.add(name, data)


def _restore_cleanup_progress(
    state: State, allowance: int, waiters_examined: int, crowded_key: str | None = None
) -> None:
    state.is_behind, state.crowded_key = True, crowded_key
    state.cleanup_allowance, state.waiters_examined = allowance, waiters_examined


_LEVEL_11_READERS: Final = (_restore_refused_acquire, _restore_cleanup_progress)
"""The decoders of the sections that format level 11 adds before the optional one of the verification periods."""


def _encode_level_12_sections(state: State) -> list[Any]:
    ends = [[key, *session_end, token] for key, (session_end, token) in state.recorded_ends.items()]
    return [[[state.closes_while_behind]], ends]


def _restore_close_count(state: State, count: int) -> None:
    state.closes_while_behind = count


def _restore_recorded_end(
    state: State, key: str, end_ms: int, close_number: int, session: str, token: int
) -> None:
    state.recorded_ends[key] = (entities.SessionEnd(end_ms, close_number, session), token)


_LEVEL_12_READERS: Final = (_restore_close_count, _restore_recorded_end)
"""The decoders of the sections that format level 12 adds after those of level 11."""


def _encode_optional_sections(state: State) -> list[Any]:
    """Encode the verification periods, the move and the time of the last backup. Empty sections at the end are left out."""
    sections = [
        _encode_periods(state),
        [] if state.move is None else [astuple(state.move)],
        [] if state.backup_confirmed_ms is None else [[state.backup_confirmed_ms]],
    ]
    while sections and not sections[-1]:
        sections.pop()
    return sections


def _restore_backup_time(state: State, confirmed_ms: int) -> None:
    state.backup_confirmed_ms = confirmed_ms


def _restore_move(state: State, *fields: Any) -> None:
    named = dict(zip(MoveState.__struct_fields__, fields, strict=True))
    state.set_move(msgspec.convert(named, MoveState))


def _encode_periods(state: State) -> list[Any]:
    return [
        [prefix, *(astuple(period) if period.refuses_until_ms else astuple(period)[:-1])]
        for prefix, period in state.periods.items()
    ]


def _restore_period(state: State, prefix: str, *fields: Any) -> None:
    state.periods = {**state.periods, prefix: entities.VerificationPeriod(*fields)}


_OPTIONAL_READERS: Final = (_restore_period, _restore_move, _restore_backup_time)
"""The decoders of the optional sections at format level 13. Earlier levels have only the first."""


def _encode_last_holds(history: HoldAndSessionEndHistory) -> list[tuple[Any, ...]]:
    return [
        (key, end, "released", None, False)
        if isinstance(end, int)
        else (key, *_encode_last_hold_record(end))
        for key, end in history.previous.stored.iterate_items()
    ]


def _encode_hold_end_records(history: HoldAndSessionEndHistory) -> list[tuple[Any, ...]]:
    details = {**dict(history.completed.iterate_items()), **history.forced}
    return [
        (token, *end, *details.get(token, ())) for token, end in history.endings.iterate_items()
    ]


def _encode_session(session: entities.Session) -> list[Any]:
    later = (session.is_stray, session.ended) if session.ended else (True,) * session.is_stray
    end = session.fixed_end
    return [
        session.id,
        session.ttl_ms,
        session.owner,
        session.implicit,
        session.deadline_ms,
        session.forced or None,
        *later,
        *(() if end is None else (end.time_ms, end.close_number)),
    ]


def _encode_hold(hold: entities.Hold) -> list[Any]:
    later: list[Any] = [hold.doubt and _encode_closed_key(hold.doubt), hold.stage, hold.check_at_ms]
    later += (hold.verification, hold.note, hold.granted_wall_ms)
    later.append(hold.reopened and _encode_closed_key(hold.reopened))
    later.append(hold.is_unconfirmed or None)
    while later and later[-1] is None:
        later.pop()
    return [
        hold.token,
        hold.session,
        hold.keys,
        hold.owner,
        _encode_nondefault_lock_options(hold.terms),
        hold.context,
        hold.granted_ms,
        *later,
    ]


def _encode_hold_with_fences(state: State, hold: entities.Hold) -> list[Any]:
    fences = () if hold.terms.mode == "exclusive" else shared_hold_fences_per_key(state, hold)
    return [fences, *_encode_hold(hold)]


def _decode_hold(
    token: int,
    session: str,
    keys: list[str],
    owner: str | None,
    terms: Any,
    context: str | None,
    granted_ms: int,
    doubt: list[Any] | None = None,
    stage: Literal["lookup", "body"] | None = None,
    check_at_ms: int | None = None,
    verification: int | None = None,
    note: str | None = None,
    granted_wall_ms: int | None = None,
    reopened: list[Any] | None = None,
    is_unconfirmed: bool = False,
) -> entities.Hold:
    hold = entities.Hold(
        token, session, tuple(keys), owner, decode_lock_options(terms), context, granted_ms
    )
    hold.doubt = None if doubt is None else _decode_closed_key(*doubt)
    hold.stage, hold.check_at_ms, hold.verification = stage, check_at_ms, verification
    hold.note, hold.granted_wall_ms = note, granted_wall_ms
    hold.reopened = None if reopened is None else _decode_closed_key(*reopened)
    hold.is_unconfirmed = is_unconfirmed
    return hold


def _encode_closed_key(closure: entities.Closure) -> list[Any]:
    fields: list[Any] = [closure.key, closure.by, closure.token, closure.ended]
    fields += (closure.deadline_ms, closure.result)
    if (details := closure.details) is not None:
        is_of_payment = details.began_ms is not None or details.note is not None
        count = None if is_of_payment else _DETAILS_FIELDS + details.is_imported
        return [*fields, closure.digest, astuple(details)[:count]]
    return fields if closure.digest is None else [*fields, closure.digest]


def _decode_closed_key(*fields: Any) -> entities.Closure:
    closure = entities.Closure(*fields[:_CLOSURE_FIELDS])
    for details in fields[_CLOSURE_FIELDS:]:
        closure.details = entities.DoubtDetails(*details)
    return closure


def _encode_nondefault_lock_options(terms: Terms) -> list[Any] | None:
    return None if terms == DEFAULT_TERMS else encode_lock_options(terms)


def _encode_waiter(waiter: entities.Waiter) -> list[Any]:
    return [
        waiter.number,
        waiter.session,
        waiter.keys,
        waiter.owner,
        _encode_nondefault_lock_options(waiter.terms),
        waiter.context,
        waiter.request_id,
        waiter.attachment,
        waiter.since_ms,
        waiter.deadline_ms,
    ]


def _encode_last_hold_record(previous: outcomes.Previous) -> list[Any]:
    fields = [previous.token, previous.ended, previous.floor, previous.resolved]
    if previous.failed or previous.unclean is not None:
        fields += (previous.failed, previous.unclean)
    return fields


def _encode_keyed_checkpoint(state: State, key: str) -> list[Any]:
    fields = [key, *astuple(state.checkpoints[key])]
    return [*fields, True] if key in state.evictable else fields


def _encode_request_cache(session: entities.Session) -> list[Any]:
    cache = session.requests or entities.AcquireOutcomeCache()
    return [
        session.id,
        cache.settled,
        [
            [request_id, *_encode_stored_outcome(request)]
            for request_id, request in cache.by_id.items()
        ],
    ]


def _encode_stored_outcome(request: entities.StoredAcquireOutcome) -> list[Any]:
    """Encode a stored request for a snapshot, including its hold, which exists nowhere else once it has ended."""
    hold, refused = request.hold, request.refused
    return [
        None if request.fingerprint is None else _encode_fingerprint(request.fingerprint),
        None if request.waiter is None else request.waiter.number,
        None if hold is None else [*_encode_hold(hold), hold.ended],
        None if refused is None else encode_refusal(refused),
        [
            None if before is None else _encode_last_hold_record(before)
            for before in request.previous
        ],
        request.previous_horizon,
        [None if note is None else astuple(note) for note in request.checkpoints],
    ]


def _encode_fingerprint(fingerprint: entities.Fingerprint) -> list[Any]:
    keys, ttl_ms, owner, context, terms = fingerprint
    return [keys, ttl_ms, owner, context, _encode_nondefault_lock_options(terms)]
