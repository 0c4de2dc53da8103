"""The model of `stale_programs.py`. It has three rules:

* A use lasts until its release, also if its lock is lost. Until then, no other `acquire_lock` of the client gets one of its keys,
  and its exclusive lock object gets no other lock.
* A key means the one use that has it. A lock object means the caller's own newest use, or else a lost one, or else the oldest.
* The guard of `callers.py` keeps a caller without a lock from the use of another.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from .stale_programs import PERMITS, Action, Kind

if TYPE_CHECKING:
    from collections import Counter

    from .callers import Origin
    from .stale_programs import Style

THE_OBJECT: Final = ("the lock object",)


@dataclass(eq=False)
class Worker:
    name: str
    style: Style
    grants: list[Any] = field(default_factory=list)
    """A grant for each release that it owes, oldest first."""
    has_ended: bool = False


@dataclass(eq=False)
class Use:
    worker: Worker
    origin: Origin
    grant: Any = None
    is_lost: bool = False
    """Whether the store has ended its lock. The client may not know that yet."""

    @property
    def keys(self) -> tuple[str, ...]:
        return self.worker.style.keys


class StaleModel:
    def __init__(self, kind: Kind, reached: Counter[object]) -> None:
        self._kind = kind
        self._reached = reached
        self.workers: list[Worker] = []
        self.uses: list[Use] = []
        """The unreleased ones, oldest first."""
        self.waiter: Use | None = None
        self.checkpoints: dict[str, str] = {}
        self.unclean_ends: dict[str, int] = {}
        """For each key whose last used lock was lost, the token of that lock."""

    def list_live_uses(self) -> list[Use]:
        return [use for use in self.uses if not use.is_lost]

    def list_live_tokens(self, key: str) -> set[int]:
        return {use.grant.token for use in self.list_live_uses() if key in use.keys}

    def list_candidates(self, action: Action) -> list[Worker]:
        """Return the workers for which `action` is possible."""
        busy = self.waiter and self.waiter.worker
        workers = [each for each in self.workers if not each.has_ended and each is not busy]
        match action:
            case Action.ASK:
                return workers if self._kind is Kind.KEY else []
            case Action.RELEASE_AGAIN:
                return [worker for worker in workers if not worker.grants]
            case Action.RETRY if self._kind is Kind.REENTRANT:
                # `handle_model.py` says which other routes re-enter.
                return [worker for worker in workers if worker.style.acquire.is_direct]
            case Action.RETRY:
                return workers
        return [worker for worker in workers if worker.grants]

    def _name(self, keys: tuple[str, ...]) -> tuple[str, ...]:
        return keys if self._kind is Kind.KEY else THE_OBJECT

    # -- acquires

    def list_obstacles(self, use: Use) -> list[Use]:
        """Return the uses that keep a new one from a hold of its own."""
        if self._kind.is_exclusive:
            return [each for each in self.uses if set(each.keys) & set(use.keys)]
        is_full = self._kind is Kind.SEMAPHORE and len(self.list_live_tokens("x")) == PERMITS
        return self.list_live_uses() if is_full else []

    def find_use_to_enter(self, use: Use) -> Use | None:
        """Return the use whose hold a new one enters. It is lost only if the client does not know that."""
        own = [each for each in self.uses if each.worker is use.worker and not each.grant.is_lost]
        return own[0] if own and self._kind is Kind.REENTRANT else None

    def shares_key_with_waiter(self, keys: tuple[str, ...]) -> bool:
        return self.waiter is not None and bool(set(self.waiter.keys) & set(keys))

    def refuse(self, use: Use) -> None:
        use.origin.note_acquire(self._name(use.keys), is_granted=False)

    def begin(self, use: Use, grant: Any) -> None:
        use.origin.note_acquire(self._name(use.keys), is_granted=True)
        use.grant = grant
        use.is_lost = any(each.is_lost and each.grant.token == grant.token for each in self.uses)
        use.worker.grants.append(grant)
        self.uses.append(use)

    def lose(self, use: Use) -> None:
        use.is_lost = True
        self.unclean_ends |= dict.fromkeys(use.keys, use.grant.token)

    # -- releases

    def list_subjects(self, origin: Origin, keys: tuple[str, ...]) -> list[Use]:
        """Return the uses of which a call without a grant means one. There are several only among the lost uses of an object."""
        if self._kind is Kind.KEY:
            uses = [use for use in self.uses if set(keys) <= set(use.keys)]
        elif own := [use for use in self.uses if origin.has_made(use.origin)]:
            return own[-1:]
        else:
            uses = [use for use in self.uses if use.is_lost]
            if not any(use.grant.is_lost for use in uses):
                uses += self.uses[:1]
        if uses and origin.is_kept_from(uses[0].origin, self._name(keys)):
            self._reached["the guard stops a call"] += 1
            return []
        return uses

    def end(self, use: Use, origin: Origin, *, is_for_acquirer: bool) -> None:
        """End `use`. Whoever releases the grant of a lock that is known to be lost, as `on_lost` may, acts for its acquirer."""
        self.uses.remove(use)
        if self._kind is Kind.KEY:
            origin.note_release(use.origin, use.keys)
            if is_for_acquirer:
                use.origin.note_release(use.origin, use.keys)
        for key in use.keys:
            if not use.is_lost and not self.list_live_tokens(key):
                self.end_cleanly(key)

    def end_cleanly(self, key: str) -> None:
        self.checkpoints.pop(key, None)
        self.unclean_ends.pop(key, None)
