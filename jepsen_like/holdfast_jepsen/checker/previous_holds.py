"""A checker for the `previous` field of grants, which tells a new holder whether earlier work was left unfinished.

* A grant reports the preceding exclusive hold, unless that token is at or below the horizon up to which records may be evicted.
  This also holds after a restore, although the backup lacks the later holds.
* A grant that was never used passes on the failed or unclean end that it found. Only the reference model knows which were unused.
* The response to a retried acquire reports the same previous hold as the first response.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from holdfast.table.outcomes import UNCLEAN

if TYPE_CHECKING:
    from holdfast.table.outcomes import Granted


class PreviousHoldChecker:
    """Checks that each grant reports its keys' previous holds correctly, in one cluster and those restored from its backups."""

    def __init__(self) -> None:
        self._last: dict[str, int] = {}
        """The newest token of each key, if that hold was exclusive."""
        self._unfinished: dict[tuple[str, int], int] = {}
        """The token of the failed or unclean hold that a grant reported, by the grant's key and token."""
        self._first_responses: dict[int, tuple[Any, ...]] = {}

    def record_redis_grant(self, key: str, token: int) -> None:
        """Record a lock granted through the Redis port, whose response has no previous hold to check."""
        self._last[key] = token

    def forget_last_holds(self) -> None:
        """Forget each key's last hold. Call this after the checker has missed some grants."""
        self._last.clear()

    def check_grant(self, grant: Granted) -> str | None:
        """Return a violation message if a grant misreports its previous hold, otherwise None. Pass grants in log order."""
        reported = grant.previous, grant.previous_horizon, grant.mode, grant.limit
        before = self._first_responses.setdefault(grant.token, reported)
        if before != reported:
            return f"token {grant.token} was granted with {before}, and again with {reported}"
        violation = None
        for key, previous in zip(grant.keys, grant.previous, strict=True):
            last = self._last.get(key, 0)
            found = self._unfinished.get((key, last), last)
            is_named = previous is not None and previous.token in (last, found)
            if previous is not None and (previous.failed or previous.ended in UNCLEAN):
                self._unfinished[key, grant.token] = previous.token
            if grant.previous_horizon < found and last < grant.token and not is_named:
                violation = (
                    f"token {grant.token} of {key} does not say that token {last} was before it"
                )
            if grant.mode == "exclusive":
                self._last[key] = max(last, grant.token)
            else:
                self._last.pop(key, None)
        return violation
