"""Leader election for applications, built on an exclusive lock.

The leader holds the key, and its epoch is the fencing token. If the lease becomes uncertain, the leader's block is
cancelled with `LockLost`. Observers follow events and may lag, so only a resource that checks the epoch can reject a former
leader.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final, Protocol, Unpack

from holdfast.errors import Refused, Unreachable
from holdfast.locks.grant import hold_of
from holdfast.locks.options import campaign_keywords
from holdfast.results.records import Restarted
from holdfast.runtime.iterators import ResumableIterator
from holdfast.runtime.logs import log
from holdfast.runtime.mistakes import NotACondition, detect_unawaited_calls, refuse_plain_with

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from holdfast.locks.async_grant import AsyncGrant
    from holdfast.locks.grant import Grant
    from holdfast.locks.lock import Lock
    from holdfast.locks.options import HoldKeywords
    from holdfast.locks.watch import Event, Watch
    from holdfast.results.locks import LockInfo
    from holdfast.results.records import Record

OUTAGE_PAUSE_SECONDS: Final = 1.0
"""An observer's pause after an error of the cluster, which a node may give at once."""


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


class Election(NotACondition):
    """A leader election on one key, created by `AsyncClient.election`."""

    _truth_remedy = CAMPAIGN_REMEDY

    def __init__(self, client: ElectionClient, name: str) -> None:
        self._client = client
        self._name = name

    def campaign(self, **keywords: Unpack[HoldKeywords]) -> Campaign:
        """Run for leader. The block of `async with election.campaign() as leadership` runs while this task leads.

        Args:
            **keywords: The options of `lock`. The default `wait` is unlimited.

        Returns:
            A context manager that yields the leadership once the caller is elected, and raises the same errors as a lock.
        """
        options: Any = campaign_keywords(keywords)
        return Campaign(self._client, self._client.lock(self._name, **options))

    def observe(self) -> AsyncIterator[Leader | None]:
        """Follow the leader of the election indefinitely.

        An observation can be out of date, so the systems that the leader writes to must still compare epochs.

        After its first item, the iterator outlasts any outage of the cluster, and logs one warning for each. Iterating again after
        an error or an interruption continues, or raises again.

        Returns:
            An iterator of the current leader, and then of each change. None means that there is no leader.

        Raises:
            Refused: The request is invalid or not allowed.
            Unreachable: No node responded in time, before the first item.
            Unsuitable: The store is SQL or Redis.
        """
        return ResumableIterator(LeaderReader(self._client, self._name))


class LeaderReader:
    """The reader behind `Election.observe`. It reads the election's lock once, and then follows its events."""

    def __init__(self, client: ElectionClient, name: str) -> None:
        self._client = client
        self._name = name
        self._view = ObservedLeader()
        self._watch: Watch | None = None
        self._resume_after: int | None = None
        self._events: deque[Event] = deque()
        self._must_read_lock = True
        self._has_reported = False
        self._is_in_outage = False

    async def read(self) -> list[Leader | None]:
        """Take one step, and return the leader if that has changed it."""
        watch = self._ensure_watch()
        before = self._view.leader
        try:
            await self._update_view(watch)
        except (Unreachable, Refused) as error:
            # An error before the first item may come from a wrong address.
            if not self._has_reported or not _may_pass(error):
                raise
            await self._pause_in_outage(watch, error)
            return []
        self._is_in_outage = False
        if self._has_reported and self._view.leader == before:
            return []
        self._has_reported = True
        return [self._view.leader]

    def disconnect(self) -> None:
        """Close the watch. A later read, as on another event loop, resumes after its last event."""
        watch, self._watch = self._watch, None
        if watch is not None:
            self._resume_after = watch.revision
            watch.close()

    def _ensure_watch(self) -> Watch:
        if self._watch is None:
            self._watch = self._client.watch(self._name, after=self._resume_after, restart=True)
            if self._resume_after is None:
                self._must_read_lock = True
        return self._watch

    async def _update_view(self, watch: Watch) -> None:
        """Read the lock, receive events, or apply one event. The view changes only after the last `await`."""
        if self._must_read_lock:
            await watch.begin()  # first, so that no change after the read is missed
            self._view.apply_lock_state(await self._client.read_lock(self._name))
            self._must_read_lock = False
        elif not self._events:
            self._events += await watch._read_events()  # noqa: SLF001 - unlike `anext`, it also returns when an outage ends
        else:
            event = self._events.popleft()
            if isinstance(event, Restarted):
                self._must_read_lock = True
            elif self._name in event.keys:
                self._view.apply_event(event)

    async def _pause_in_outage(self, watch: Watch, error: Exception) -> None:
        if not self._is_in_outage:
            self._is_in_outage = True
            log.warning(
                "the observer of the election %r keeps trying, and its last leader may be out of date: %s",
                self._name,
                error,
            )
        clock = watch._source.clock  # noqa: SLF001 - the client's clock
        await clock.sleep_until(clock.now() + OUTAGE_PAUSE_SECONDS)


def _may_pass(error: Unreachable | Refused) -> bool:
    """Return whether an error comes from the cluster's state, such as a lost quorum or a full node, and not from the request."""
    return isinstance(error, Unreachable) or error.status >= HTTPStatus.TOO_MANY_REQUESTS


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


class Campaign(NotACondition):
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


@detect_unawaited_calls
class Leadership(NotACondition):
    """The current task's term as leader of an election.

    Attributes:
        grant: The grant of the election's lock.
    """

    _truth_remedy = LEADERSHIP_REMEDY

    def __init__(self, client: ElectionClient, grant: AsyncGrant) -> None:
        self._client = client
        self.grant: AsyncGrant = grant
        self._user = find_newest_user(grant)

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
        return self.grant.remaining() > 0.0 and self._user in hold_of(self.grant).users

    def __repr__(self) -> str:
        return f"<Leadership by {self.grant!r}>"

    async def resign(self) -> bool:
        """Give up the leadership now.

        The block keeps running, and leaving it raises nothing. If the campaign has re-entered a lock, that lock stays held.

        Returns:
            True if the cluster acknowledged the release. False if the leadership had already ended, or the release is still being
            retried in the background.
        """
        hold = hold_of(self.grant)
        return self._user in hold.users and await hold.release_use(self._user)


def find_newest_user(grant: Grant) -> object:
    """Return the block that has just entered the lock of `grant`."""
    users = hold_of(grant).list_running_users()
    return users[-1] if users else None
