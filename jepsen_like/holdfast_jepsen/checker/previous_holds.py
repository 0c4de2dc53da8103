"""What a grant says of the hold before it, which tells its holder whether work was left half done.

* An exclusive hold that came before is named, or is at or below the horizon, up to which everything may have been forgotten.
  This outlives a restore, although the backup does not know what came after it.
* A grant that was never used hands on the failed or unclean end that it found. Only the reference model knows which were unused.
* A grant that is asked for again says the same again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from holdfast.table.outcomes import UNCLEAN

if TYPE_CHECKING:
    from holdfast.table.outcomes import Granted


class Pasts:
    """Of one cluster and of those that are restored from it."""

    def __init__(self) -> None:
        self._last: dict[str, int] = {}
        """By key: the newest token, if it was of an exclusive hold."""
        self._unfinished: dict[tuple[str, int], int] = {}
        """By key and token: the failed or unclean hold that this grant found."""
        self._told: dict[int, tuple[Any, ...]] = {}

    def record_redis_grant(self, key: str, token: int) -> None:
        """Note a lock of the Redis port, which is told nothing about its predecessor."""
        self._last[key] = token

    def forget_last_holds(self) -> None:
        """Start afresh, because some grants were not seen."""
        self._last.clear()

    def wrong_in(self, grant: Granted) -> str | None:
        """A sentence; None: it tells the truth. Grants come in the order of the log."""
        told = grant.previous, grant.previous_horizon, grant.mode, grant.limit
        before = self._told.setdefault(grant.token, told)
        if before != told:
            return f"token {grant.token} was granted with {before}, and again with {told}"
        wrong = None
        for key, previous in zip(grant.keys, grant.previous, strict=True):
            last = self._last.get(key, 0)
            found = self._unfinished.get((key, last), last)
            is_named = previous is not None and previous.token in (last, found)
            if previous is not None and (previous.failed or previous.ended in UNCLEAN):
                self._unfinished[key, grant.token] = previous.token
            if grant.previous_horizon < found and last < grant.token and not is_named:
                wrong = f"token {grant.token} of {key} does not say that token {last} was before it"
            if grant.mode == "exclusive":
                self._last[key] = max(last, grant.token)
            else:
                self._last.pop(key, None)
        return wrong
