"""The form of Redis keys below format level 6, and their conversion when a cluster reaches that level.

Below it, a Redis key is a hold with an implicit session whose id starts with `redis:`. Its value is the hold's context, or its
owner if the context is absent. The longest lease stands for "no TTL".
"""

from __future__ import annotations

import base64
import binascii

from holdfast.table.containers.steps import Steps
from holdfast.table.entities import Hold, RedisKey
from holdfast.table.limits import quotas
from holdfast.table.operations import DEFAULT_TERMS
from holdfast.table.redis.redis_keys import BASE64_PREFIX, SESSION_PREFIX, share_text
from holdfast.table.redis.redis_rules import index_key
from holdfast.table.state import State


def is_legacy_hold(state: State, hold: Hold) -> bool:
    """Return whether a hold represents Redis keys."""
    is_plain = hold.session.startswith(SESSION_PREFIX) and hold.terms == DEFAULT_TERMS
    return is_plain and state.sessions[hold.session].implicit


def convert_legacy_hold(state: State, hold: Hold, key: str) -> RedisKey:
    """Return one key of a legacy hold as a Redis key, with the same token and deadline."""
    session, owner = state.sessions[hold.session], share_text(hold.owner or "")
    record = RedisKey(key, _decode_value(hold), hold.token, owner, hold.granted_ms, kind="untyped")
    if session.ttl_ms < state.limits.ttl_ms_max:
        record.ttl_ms, record.deadline_ms = session.ttl_ms, session.deadline_ms
    return record


def _decode_value(hold: Hold) -> bytes:
    context = hold.context
    if context is None:
        return (hold.owner or "").encode()
    if context.startswith(BASE64_PREFIX):
        try:
            return base64.b64decode(context[len(BASE64_PREFIX) :], validate=True)
        except binascii.Error:  # plain text after all
            return context.encode()
    return context.encode()


def migrate_legacy_holds(state: State) -> Steps:
    """Replace all legacy holds and their sessions with Redis keys. No lock ends, so the history records nothing."""
    for hold in list(state.holds.values()):
        if is_legacy_hold(state, hold):
            if state.limits.quotas:
                quotas.adjust_hold_usage(state, hold, -1)
            for key in hold.keys:
                record = convert_legacy_hold(state, hold, key)
                index_key(state, record)
                state.deadlines.schedule_redis_key_expiry(record)
            del state.holds[hold.token]
            state.deadlines.cancel_session_expiry(state.sessions.pop(hold.session))
        yield
