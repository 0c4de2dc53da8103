"""Constructors for the refusals that several operation handlers share.

Refusals of an acquire or a wait are stored for retries, so their text is replicated state. Rewording one needs a new format
level.
"""

from __future__ import annotations

from holdfast.table.limits.definitions import INCARNATION_TOKENS_MAX
from holdfast.table.outcomes import ClosedView, DeadlockEdge, Ended, Holder, Refused
from holdfast.table.portable import MoveState, describe_seal
from holdfast.wire import SEALED_FIELD, Code


def bad_request(field: str, detail: str) -> Refused:
    """Build the refusal for an invalid field value."""
    return Refused(Code.BAD_REQUEST, detail, field=field)


def limit_reached(limit: str, maximum: int, what: str) -> Refused:
    """Build the refusal for a capacity limit that has been reached."""
    return Refused(Code.LIMIT_REACHED, f"the limit of {maximum} {what} is reached", limit=limit)


def tokens_exhausted() -> Refused:
    """Build the refusal for a grant when this incarnation has no fencing tokens left."""
    return limit_reached("tokens", INCARNATION_TOKENS_MAX, "tokens of this incarnation")


def field_conflict_refusal(field: str, detail: str) -> Refused:
    """Build the refusal for a field that conflicts with the current state."""
    return Refused(Code.CONFLICT, detail, field=field)


def limit_conflict_refusal(limit: int | None) -> Refused:
    """Build the refusal for an acquire that does not give the semaphore `limit` of a key that is in use."""
    return field_conflict_refusal(
        "limit", f"the limit of this key is {limit or 'none'} while it is in use"
    )


def key_held_refusal(holders: tuple[Holder, ...], queue_length: int, more_holders: int) -> Refused:
    """Build the refusal for a non-waiting acquire of a key that is in use."""
    return Refused(
        Code.HELD,
        "a key is held or waited for",
        holders=holders,
        queue_length=queue_length,
        more_holders=more_holders,
    )


def forbidden_prefix_refusal() -> Refused:
    """Build the refusal for a force-release that reaches beyond the operator's key prefixes."""
    return Refused(Code.FORBIDDEN, "the hold includes keys that you may not force-release")


def closed_key_refusal(view: ClosedView) -> Refused:
    """Build the refusal of an acquire on a delayed, in-doubt, declined or done key. Each state has its own error code."""
    ended = "failed" if view.ended == "released" else view.ended
    match view.by:
        case "delay":
            detail = f"the key stays closed for a while: its last hold ended uncleanly ({ended})"
            return Refused(Code.CLOSED, detail, closed=view)
        case "in_doubt":
            detail = (
                f"the last hold of the key ended uncleanly ({ended}); look into it, then resolve it"
            )
            return Refused(Code.IN_DOUBT, detail, closed=view)
        case "pending":
            detail = "the provider will decide this work later; only a lookup can take the key"
            return Refused(Code.IN_DOUBT, detail, closed=view)
        case "declined":
            return Refused(Code.DECLINED, "this work ended with a final error", closed=view)
        case "done":
            return Refused(Code.ALREADY_DONE, "this work was completed", closed=view)


def payload_mismatch() -> Refused:
    """Build the refusal for an idempotency key that is reused with different arguments."""
    return Refused(Code.PAYLOAD_MISMATCH, "the key was first used with different arguments")


def deadlock_refusal(cycle: tuple[DeadlockEdge, ...]) -> Refused:
    """Build the refusal for a request whose wait would deadlock."""
    return Refused(Code.DEADLOCK, "waiting for this would close a circle of waits", cycle=cycle)


def not_held(ended: Ended | None) -> Refused:
    """Build the refusal for a token that the session does not hold, saying how the hold ended if known."""
    if ended is None:
        return Refused(Code.NOT_HELD, "this session holds no lock with this token")
    return Refused(Code.NOT_HELD, f"the hold has ended: {ended}", ended=ended)


def session_ended(ended: Ended) -> Refused:
    """Build the refusal for a request in a session that has ended."""
    how = {"expired": "has expired", "forced": "was ended by an operator"}.get(ended, "was closed")
    return Refused(
        Code.SESSION_EXPIRED, f"the session {how} and holds no locks; open a new one", ended=ended
    )


def no_such_session() -> Refused:
    """Build the refusal for an unknown session id."""
    return Refused(
        Code.NO_SUCH_SESSION, "unknown session id; open a session first", field="session"
    )


def wait_ended_refusal(detail: str) -> Refused:
    """Build the refusal for a wait that timed out or was cancelled."""
    return Refused(Code.WAIT_TIMEOUT, detail)


def sealed_refusal(move: MoveState) -> Refused:
    """Build the refusal of a store that `move` has sealed. Clients raise `Sealed` for it."""
    return Refused(Code.CLUSTER_REPLACED, describe_seal(move), field=SEALED_FIELD)


def check_move_admits_import(move: MoveState | None, move_id: str | None) -> Refused | None:
    """Return a refusal if a store in the state `move` takes no import that names the move `move_id`, or None."""
    if move_id is None:
        return sealed_refusal(move) if move is not None and move.is_sealed else None
    if move is not None and move.id == move_id and move.stage == "receiving":
        return None
    return field_conflict_refusal(
        "move", f"this store is not receiving the move {move_id}, so nothing was imported"
    )
