"""The grant that an asyncio lock holder receives, with the calls that store its progress (`checkpoint`) and result (`complete`).

* Both calls can be repeated safely, so a request with an unknown outcome is sent again, if necessary to another node.
* If the cluster refuses a call with `not_held`, the client immediately treats the lock as lost.
* `complete` ends the hold only when the cluster has acknowledged it. Until then, leaving the block releases the lock, and leaving
  it with an exception is an unclean end: the work was done, but no record says so.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from holdfast import wire
from holdfast.locks.grant import Grant, hold_of
from holdfast.locks.keys.request_checks import check_encodable
from holdfast.locks.sessions.callers import find_origin
from holdfast.locks.sessions.claims import claim_of
from holdfast.protocol.key_twins import is_one_key, select_with_twins
from holdfast.protocol.key_validation import describe_keys, to_key_tuple
from holdfast.runtime.background import find_running_task
from holdfast.runtime.durations import Duration, to_seconds
from holdfast.runtime.mistakes import detect_unawaited_calls

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence


def note_completion(grant: Grant) -> None:
    """Let `complete` stand for the release of the acquire of `grant`, even if it is about to raise `LockLost`."""
    if (claim := claim_of(hold_of(grant).find_user(grant))) is not None:
        claim.note_completion(find_origin(find_running_task()))


def prepare_completion(
    grant: Grant, result: str, retain: Duration, key: str | Sequence[str] | None
) -> tuple[int, list[str] | None]:
    """Check the arguments of `complete`, and return the retention in milliseconds and the keys, or None for all."""
    hold = hold_of(grant)
    if hold.is_attempt:
        raise RuntimeError(
            "a `once` handler completes by returning its result; do not call complete()"
        )
    for watch in list(hold.watches.values()):
        watch.update()
    if hold.kept is not None:
        for block in list(hold.kept.blocks.values()):
            block.keep(hold)
        if hold.list_transaction_uses():
            raise RuntimeError(
                "complete() would end the lock before its transaction commits; commit first, or use `once`"
            )
    hold.is_unclean_on_error = True
    require_string("a result", result)
    arguments = retention_to_ms(retain), _keys_to_complete(grant, key)
    hold.has_tried_completion = True
    return arguments


def _keys_to_complete(grant: Grant, key: str | Sequence[str] | None) -> list[str] | None:
    """Return the keys that `key` selects, or None for all keys of the hold."""
    if key is None:
        if not is_one_key(grant.keys):
            raise TypeError(
                f"complete() needs key=, because the lock has several keys ({describe_keys(grant.keys)}), and nobody can "
                "acquire a completed key; name those whose work is done, or pass key=grant.keys for all"
            )
        return None
    keys = list(to_key_tuple(key))
    if unknown := [each for each in keys if each not in grant.keys]:
        raise ValueError(
            f"cannot complete {describe_keys(unknown)}: this grant holds {describe_keys(grant.keys)}"
        )
    keys = select_with_twins(grant.keys, keys)
    return keys if len(keys) < len(grant.keys) else None


class SharedGrant(Grant):
    """A grant of a shared lock or a semaphore permit, in both the asynchronous and the blocking API.

    It has no `checkpoint` or `complete`, because no single holder knows the state of the work.
    """

    __slots__ = ()


@detect_unawaited_calls
class AsyncGrant(Grant):
    """A grant of an exclusive lock in the asynchronous API."""

    __slots__ = ()

    @property
    def fence(self) -> int:
        """The fencing token to pass to the resource, which rejects any token below the highest that it has seen."""
        return self.token

    async def checkpoint(self, value: str) -> None:
        """Store the progress of the work, so that the next holder can resume it.

        If this hold fails, expires or is forced, the next holder reads the value as `previous_checkpoint`. A clean release
        or `complete` deletes it. On return a quorum has it on disk. Each checkpoint replaces the last, but a delayed
        request never replaces a newer one. At its limit on checkpoints, the cluster drops those of failed holds.

        Args:
            value: Up to 4,096 bytes of text.

        Raises:
            LockLost: The hold has ended.
            LimitReached: There is no room for the checkpoint.
            UnknownOutcome: The checkpoint may have been stored. Call again.
            Refused: The request is invalid or not allowed.
            Unreachable: No node responded in time.
            Unsuitable: The store is SQL or Redis.
            TypeError: `value` is not a string.
        """
        require_string("a checkpoint", value)
        await self._hold.session.checkpoint(self._hold, value)

    async def complete(
        self, result: str, *, retain: Duration, key: str | Sequence[str] | None = None
    ) -> None:
        """Store `result` durably and end the hold. Until it expires, acquiring a completed key raises `AlreadyDone`.

        If this raises and the block is left with an exception, the hold ends uncleanly.

        Args:
            result: Up to 4,096 bytes of text.
            retain: Seconds to keep the result, from 1 second to 30 days.
            key: The held key or keys whose work is done; the others are released. A lock with several keys requires it.

        Raises:
            LockLost: The hold had already ended.
            LimitReached: There is no room for the result. The lock is still held.
            TypeError: The lock has several keys, and `key` is missing. The lock is still held.
            UnknownOutcome: The result may have been stored. Call again with the same result.
            Unreachable: No node took the request.
            Unsuitable: The store is Redis.
        """
        note_completion(self)
        retain_ms, keys = prepare_completion(self, result, retain, key)
        await self._hold.session.complete(self._hold, result, retain_ms, keys)


def require_string(what: str, text: str) -> None:
    """Raise `TypeError` unless `text` is a string, and `BadRequest` unless it is valid Unicode. The store checks its length."""
    if not isinstance(text, str):
        raise TypeError(f"{what} must be text, not {type(text).__name__}")
    check_encodable(what, text)


def retention_to_ms(retain: Duration) -> int:
    """Convert a retention time to milliseconds; raise `ValueError` if it is out of range."""
    retain_ms = to_seconds(retain) * wire.MS_PER_SECOND
    if not (wire.RETAIN_MS_MIN <= retain_ms <= wire.RETAIN_MS_MAX):
        raise ValueError(
            f"retain must be {wire.RETAIN_MS_MIN // 1000} to {wire.RETAIN_MS_MAX // 1000} seconds, not {retain!r}"
        )
    return round(retain_ms)


new_grant: Final[Callable[[], Grant]] = partial(AsyncGrant.__new__, AsyncGrant)
"""A factory for uninitialized `AsyncGrant` objects, which the acquirer then fills in."""
