"""Leader election for applications, built on an exclusive lock.

The leader holds the key, and its epoch is the fencing token. If the lease becomes uncertain, the leader's block is
cancelled with `LockLost`. Observers follow events and may lag, so only a resource that checks the epoch can reject a former
leader.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Protocol, Unpack

from holdfast.grant import hold_of
from holdfast.results.records import Restarted
from holdfast.runtime.mistakes import AlwaysTrue, guard_unawaited_calls, refuse_plain_with

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from holdfast.async_grant import AsyncGrant
    from holdfast.lock import Lock
    from holdfast.options import HoldKeywords
    from holdfast.results.locks import LockInfo
    from holdfast.results.records import Record
    from holdfast.watch import Watch


@dataclass(frozen=True, slots=True)
class Leader:
    """The leader of an election.

    Attributes:
        owner: The `owner` name of the leading client, if it has one.
        epoch: A number greater than that of every earlier leader.
    """

    owner: str | None
    epoch: int


class ElectionClient(Protocol):
    """The client methods that an election uses."""

    def lock(self, keys: str, **keywords: Unpack[HoldKeywords]) -> Lock[AsyncGrant]:
        """Create an exclusive lock on a key."""

    def watch(self, prefix: str = "", *, after: int | None = None, restart: bool = False) -> Watch:
        """Watch the events of the keys under a prefix."""

    async def read_lock(self, key: str) -> LockInfo:
        """Read the holders and waiters of a key."""


CAMPAIGN_REMEDY: Final = "it elects nobody until the block of `election.campaign()` is entered"
LEADERSHIP_REMEDY: Final = "test its `is_leader`"


class Election(AlwaysTrue):
    """A leader election on one key, created by `AsyncClient.election`."""

    _truth_remedy = CAMPAIGN_REMEDY

    def __init__(self, client: ElectionClient, name: str) -> None:
        self._client = client
        self._name = name

    def campaign(self, **keywords: Unpack[HoldKeywords]) -> Campaign:
        """Run for leader. The body of `async with election.campaign() as leadership` runs while this task leads.

        Args:
            **keywords: The options of `lock`. The default `wait` is unlimited.

        Returns:
            A context manager that yields the leadership once the caller is elected, and raises the same errors as a lock.
        """
        keywords.setdefault("wait", None)
        return Campaign(self._client, self._client.lock(self._name, **keywords))

    async def observe(self) -> AsyncIterator[Leader | None]:
        """Follow the leader of the election indefinitely.

        Yields:
            The current leader, then each change. None means that there is no leader.

        Raises:
            Refused: The request is invalid or not allowed.
            Unreachable: No node responded in time.
            Unsuitable: The store is SQL or Redis.
        """
        # The watch begins before the first read, so that no change between the two is missed.
        async with self._client.watch(self._name, restart=True) as watch:
            view = ObservedLeader()
            view.apply_lock_state(await self._client.read_lock(self._name))
            yield view.leader
            async for event in watch:
                before = view.leader
                if isinstance(event, Restarted):
                    view.apply_lock_state(await self._client.read_lock(self._name))
                elif self._name in event.keys:
                    view.apply_event(event)
                if view.leader != before:
                    yield view.leader


class ObservedLeader:
    """An observer's view of the current leader. Tokens reveal events that are older than the last read."""

    def __init__(self) -> None:
        self.leader: Leader | None = None
        self._newest = 0

    def apply_lock_state(self, lock: LockInfo) -> None:
        """Update the leader from a fresh read of the election's lock."""
        holder = lock.holders[0] if lock.holders else None
        self.leader = None if holder is None else Leader(holder.owner, holder.token)
        if holder is not None:
            self._newest = max(self._newest, holder.token)
        if lock.previous is not None:
            self._newest = max(self._newest, lock.previous.token)

    def apply_event(self, record: Record) -> None:
        """Update the leader from one event of the election's key."""
        if record.kind == "granted" and record.token > self._newest:
            self._newest = record.token
            self.leader = Leader(record.owner, record.token)
        elif (
            record.kind == "ended" and self.leader is not None and record.token == self.leader.epoch
        ):
            self.leader = None


class Campaign(AlwaysTrue):
    """An asynchronous context manager that waits for leadership and resigns on exit. `Election.campaign` creates it."""

    _truth_remedy = CAMPAIGN_REMEDY

    def __init__(self, client: ElectionClient, lock: Lock[AsyncGrant]) -> None:
        self._client = client
        self._lock = lock

    async def __aenter__(self) -> Leadership:
        return Leadership(self._client, await self._lock.__aenter__())

    async def __aexit__(self, exc_type: object, exc: BaseException | None, tb: object) -> None:
        await self._lock.__aexit__(exc_type, exc, tb)

    if not TYPE_CHECKING:  # a type checker must go on refusing `with`

        def __enter__(self):
            refuse_plain_with("campaign")

        __exit__ = None


@guard_unawaited_calls
class Leadership(AlwaysTrue):
    """The current task's term as leader of an election.

    Attributes:
        grant: The grant of the election's lock.
    """

    _truth_remedy = LEADERSHIP_REMEDY

    def __init__(self, client: ElectionClient, grant: AsyncGrant) -> None:
        self._client = client
        self.grant: AsyncGrant = grant

    @property
    def epoch(self) -> int:
        """The fencing token of this term.

        Send the token with the leader's writes, so that the receiving systems can reject lower tokens from earlier leaders.
        """
        return self.grant.token

    @property
    def is_leader(self) -> bool:
        """Whether this task is certain to still be the leader.

        The value becomes False as soon as the leadership may have been lost.
        """
        return self.grant.remaining() > 0.0

    def __repr__(self) -> str:
        return f"<Leadership by {self.grant!r}>"

    async def resign(self) -> bool:
        """Give up the leadership now.

        Leaving the block afterwards raises nothing.

        Returns:
            True if the cluster acknowledged the release. False if the leadership had already ended, or the release is still being
            retried in the background.
        """
        return await hold_of(self.grant).release_innermost()
