"""Bounded records of ended holds and sessions.

Three mappings are kept: the last ended hold of each key (`previous`); how each token's hold ended, to answer a retried release
or force-release; and how each session ended. From format level 7 on, an unresolved unclean end is in `StoredRecords` instead of
`previous`, so that clean ends of other keys cannot evict it. The end of a Redis key is not, because many expire on purpose.

A mapping that is larger than a lowered limit keeps its size.

Invariant: every token evicted from `previous` is at or below `horizon`, so "not retained" can be distinguished from "never
held".
"""

from __future__ import annotations

from functools import lru_cache

from msgspec.structs import replace

from holdfast.table.containers.chained_dict import ChainedDict
from holdfast.table.formats.record_store import UNCLEAN_END
from holdfast.table.formats.stored_records import StoredRecords
from holdfast.table.last_holds import LastHolds, expand_hold_end
from holdfast.table.limits.definitions import Limits
from holdfast.table.outcomes import UNCLEAN, Ended, Previous, is_unresolved_unclean_end


@lru_cache(maxsize=1_024)
def share_hold_end(session: str, ended: Ended) -> tuple[str, Ended]:
    """Return a cached `(session, ended)` tuple. Sharing equal tuples saves up to 200 bytes for each ended lock in memory."""
    return session, ended


class HoldAndSessionEndHistory:
    """Bounded records of how recent holds and sessions ended."""

    __slots__ = (
        "completed",
        "ended_sessions",
        "ended_sessions_max",
        "endings",
        "endings_max",
        "forced",
        "horizon",
        "previous",
        "previous_max",
        "records",
        "unclean_max",
    )

    def __init__(self, limits: Limits, records: StoredRecords) -> None:
        self.records = records
        self.previous = LastHolds()
        self.horizon = 0
        self.endings: ChainedDict[int, tuple[str, Ended]] = ChainedDict()
        self.forced: dict[int, tuple[tuple[str, ...], int]] = {}  # evicted with `endings`
        self.completed: ChainedDict[int, tuple[str, ...]] = ChainedDict()  # likewise
        self.ended_sessions: ChainedDict[str, Ended] = ChainedDict()
        self.set_limits(limits)

    def set_limits(self, limits: Limits) -> None:
        """Apply new limits on the number of ended holds and sessions that are remembered."""
        self.previous_max = limits.previous_max
        self.endings_max = limits.endings_max
        self.ended_sessions_max = limits.ended_sessions_max
        self.unclean_max = limits.unclean_max

    def last_hold(self, key: str) -> Previous | None:
        """Return how the last hold of a key ended, or None if that is not retained."""
        if (end := self.previous.stored.get(key)) is not None:
            return expand_hold_end(end)
        return self.records.find_unclean_end(key) if self.records.counts[UNCLEAN_END] else None

    def record_hold_end(
        self,
        token: int,
        session: str,
        keys: tuple[str, ...],
        ended: Ended,
        floor: int | None = None,
        by_key: dict[str, Previous] | None = None,
    ) -> None:
        """Record the end of a hold. `by_key` gives each key its own record; keys missing from it keep the one they have."""
        self._record_token_end(token, session, keys, ended, floor)
        if by_key is None:
            by_key = dict.fromkeys(keys, Previous(token, ended, floor))
        elif self.records.is_enabled:
            unclean = {key: end for key, end in by_key.items() if is_unresolved_unclean_end(end)}
            for key, end in unclean.items():
                self._store_unclean_end(key, end)
            by_key = {key: end for key, end in by_key.items() if key not in unclean}
        self._record_last_holds(by_key)

    def record_last_hold(self, key: str, end: Previous) -> None:
        """Record how the last hold of one key has ended. This needs format level 7."""
        if is_unresolved_unclean_end(end):
            self._store_unclean_end(key, end)
        else:
            self._record_last_holds({key: end})

    def record_completed_key(self, token: int, key: str) -> None:
        """Remember a key that a hold has marked as done, for as long as its `complete` can be retried."""
        if token in self.endings:
            self.completed.put(token, (*self.completed.get(token, ()), key))

    def store_if_unclean(self, key: str) -> None:
        """Move the record of the last lock on `key` to the record store, if that lock ended uncleanly and is unresolved."""
        if is_unresolved_unclean_end(end := self.previous[key]):
            self._store_unclean_end(key, end)

    def unstore_unclean_end(self, key: str) -> None:
        """Move any unclean-end record of `key` into `previous`, so that the record store can hold the key's result instead."""
        if (end := self.records.find_unclean_end(key)) is not None:
            self._record_last_holds({key: end})

    def _store_unclean_end(self, key: str, end: Previous) -> None:
        records = self.records
        count_max = max(self.unclean_max, records.counts[UNCLEAN_END])
        self.previous.discard(key)
        records.put_unclean_end(key, end)
        if records.counts[UNCLEAN_END] > count_max:
            self.horizon = max(self.horizon, records.drop_first(UNCLEAN_END).token)

    def record_redis_key_end(self, key: str, ending: Previous) -> None:
        """Record how the lock on a Redis key ended. A force-release is also indexed by token, to answer a retried request.

        The token may be indexed already, because Redis keys that were migrated from one multi-key lock share a token.
        """
        if ending.floor is not None and ending.token not in self.endings:
            self._record_token_end(ending.token, "", (key,), ending.ended, ending.floor)
        self._record_last_holds({key: ending})

    def _record_token_end(
        self, token: int, session: str, keys: tuple[str, ...], ended: Ended, floor: int | None
    ) -> None:
        self.endings.append(token, share_hold_end(session, ended))
        if floor is not None:
            self.forced[token] = (keys, floor)
        if self.endings.count > self.endings_max:
            oldest, _ = self.endings.pop_oldest()
            self.forced.pop(oldest, None)
            if self.completed.count:
                self.completed.pop(oldest)

    def _record_last_holds(self, by_key: dict[str, Previous]) -> None:
        previous, stored = self.previous, self.previous.stored
        if self.records.counts[UNCLEAN_END]:
            for key in by_key:
                if key not in stored and self.records.find_unclean_end(key):
                    self.records.delete(key)
        count_before = stored.count
        for key, end in by_key.items():
            previous.put(key, end)
        while stored.count > self.previous_max and stored.count > count_before:
            self.horizon = max(self.horizon, previous.evict_oldest())

    def has_unresolved_unclean_end(self, key: str) -> bool:
        """Return whether the last recorded hold of `key` ended uncleanly and is still unresolved."""
        previous = self.last_hold(key)
        return previous is not None and is_unresolved_unclean_end(previous)

    def is_unfinished(self, key: str) -> bool:
        """Return whether the last stored hold of `key` failed, expired or was forced."""
        previous = self.last_hold(key)
        return previous is not None and (previous.failed or previous.ended in UNCLEAN)

    def resolve(self, key: str, token: int) -> bool:
        """Mark the unclean end of a hold as resolved. Return False if it is not the last hold of `key` or ended cleanly."""
        previous = self.last_hold(key)
        if previous is None or previous.token != token or not is_unresolved_unclean_end(previous):
            return False
        self._record_last_holds({key: replace(previous, resolved=True)})
        return True

    def session_ended(self, session: str, ended: Ended) -> None:
        """Record how a session ended, evicting the oldest records beyond the limit."""
        self.ended_sessions.put(session, ended)
        if self.ended_sessions.count > self.ended_sessions_max:
            self.ended_sessions.pop_oldest()

    def forget_clean_ends(self, horizon: int) -> None:
        """Delete the records of cleanly ended holds after a restore, since unknown holds up to `horizon` may have followed."""
        kept = [each for each in self.previous.items() if self.is_unfinished(each[0])]
        self.previous, self.horizon = LastHolds(), horizon
        for key, previous in kept:
            self.previous.put(key, previous)
