"""A checker for the `previous` field of grants, which tells a new holder how the key's preceding hold ended.

* A grant reports the preceding exclusive hold, unless that hold's token is at or below the grant's `previous_horizon`, up to which
  the cluster may have evicted its records. This also applies after a restore, although the backup lacks the later holds.
* If a grant is released without being used, the next grant reports the failed, expired or force-released hold before it. Only the
  reference model knows which grants were unused, so this checker accepts either hold.
* An attempt that only looks up its work leaves the last hold of its first key as it was, so either hold is accepted there too.
* The response to a retried acquire reports the same previous hold as the first response.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from holdfast.table.outcomes import UNCLEAN

if TYPE_CHECKING:
    from holdfast.table.outcomes import Granted


class PreviousHoldChecker:
    """Checks that each grant correctly names the preceding holder of its keys, also after a restore from a backup."""

    def __init__(self) -> None:
        self._last: dict[str, int] = {}
        """The newest token of each key, if that hold was exclusive."""
        self._unfinished: dict[tuple[str, int], int] = {}
        """The token of the failed or unclean hold that a grant reported, by the grant's key and token."""
        self._first_responses: dict[int, tuple[Any, ...]] = {}
        self._first_keys: dict[int, str] = {}

    def record_lookup(self, token: int) -> None:
        """Record that the attempt with `token` only looks up its work, so the next grant may still report the hold before it."""
        if (key := self._first_keys.get(token)) is not None:
            previous = self._first_responses[token][0][0]
            self._unfinished[key, token] = 0 if previous is None else previous.token

    def record_redis_grant(self, key: str, token: int) -> None:
        """Record a lock granted over the Redis protocol as the key's latest hold. Redis replies name no previous hold to check."""
        self._last[key] = token

    def forget_last_holds(self) -> None:
        """Forget each key's last hold. Call this after the checker has missed some grants."""
        self._last.clear()

    def check_grant(self, grant: Granted, *, is_lookup: bool = False) -> str | None:
        """Return a violation message if a grant misreports the preceding hold of one of its keys, otherwise None.

        Grants must be passed in log order. `is_lookup` says that the grant may be that of an attempt which begins as a lookup.
        """
        reported = grant.previous, grant.previous_horizon, grant.mode, grant.limit
        before = self._first_responses.setdefault(grant.token, reported)
        if before != reported:
            return f"token {grant.token} was granted with {before}, and again with {reported}"
        self._first_keys[grant.token] = grant.keys[0]
        violation = None
        for key, previous in zip(grant.keys, grant.previous, strict=True):
            last = self._last.get(key, 0)
            found = self._unfinished.get((key, last), last)
            is_named = previous is not None and previous.token in (last, found)
            if previous is not None and (previous.failed or previous.ended in UNCLEAN):
                self._unfinished[key, grant.token] = previous.token
            elif key == grant.keys[0] and (is_lookup or grant.attempt.recovering is not None):
                self._unfinished[key, grant.token] = 0 if previous is None else previous.token
            if grant.previous_horizon < found and last < grant.token and not is_named:
                violation = (
                    f"token {grant.token} of {key} does not say that token {last} was before it"
                )
            if grant.mode == "exclusive":
                self._last[key] = max(last, grant.token)
            else:
                self._last.pop(key, None)
        return violation
