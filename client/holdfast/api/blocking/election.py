"""Leader election in the blocking API."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol, Unpack

from holdfast.api.blocking.iterating import BlockingIterator, check_timeout
from holdfast.locks.election import (
    CAMPAIGN_REMEDY,
    LEADERSHIP_REMEDY,
    Election,
    Leader,
    Leadership,
    find_newest_user,
)
from holdfast.locks.grant import hold_of
from holdfast.locks.options import campaign_keywords
from holdfast.runtime.blocks import GuardedBlock
from holdfast.runtime.docstrings import share_docstring
from holdfast.runtime.durations import Duration
from holdfast.runtime.mistakes import NotACondition

if TYPE_CHECKING:
    from collections.abc import Iterator

    from holdfast.api.blocking.grant import BlockingGrant
    from holdfast.api.blocking.lock import BlockingEntry, BlockingLock
    from holdfast.api.blocking.loop_thread import LoopThread
    from holdfast.locks.options import HoldKeywords


class ElectionClient(Protocol):
    """The methods of the blocking client that an election uses."""

    def lock(self, keys: str, **keywords: Unpack[HoldKeywords]) -> BlockingLock[BlockingGrant]:
        """Return an exclusive lock on a key."""

    def _ensure_loop_thread(self) -> LoopThread: ...


def _loop_thread_of(client: ElectionClient) -> LoopThread:
    return client._ensure_loop_thread()  # noqa: SLF001 - the client's interface for its elections


@share_docstring(Election)
class BlockingElection(NotACondition):
    """A leader election on one key, created by `Client.election`."""

    _truth_remedy = CAMPAIGN_REMEDY

    def __init__(self, client: ElectionClient, name: str) -> None:
        self._client = client
        self._name = name

    @share_docstring(Election.campaign)
    def campaign(self, **keywords: Unpack[HoldKeywords]) -> BlockingCampaign:
        """Run for leader. The block of `with election.campaign() as leadership` starts once this thread leads.

        A thread cannot be cancelled when leadership is lost, so the block must check `is_leader` or pass `on_lost`.
        """
        options: Any = campaign_keywords(keywords)
        return BlockingCampaign(self._client, self._client.lock(self._name, **options))

    @share_docstring(Election.observe)
    def observe(self, *, timeout: Duration | None = None) -> Iterator[Leader | None]:
        """Yield the election's current leader, and then each change of leader.

        Args:
            timeout: Seconds without a change after which iteration stops (it can be resumed), or None for no limit.

        Raises:
            ValueError: `timeout` is negative.
        """
        timeout = check_timeout(timeout)
        thread = _loop_thread_of(self._client)
        return BlockingIterator(
            self._client, thread, thread.client.election(self._name).observe(), timeout
        )


class BlockingCampaign(NotACondition, GuardedBlock["BlockingEntry"]):
    """A context manager that waits for leadership on entry and resigns on exit."""

    _truth_remedy = CAMPAIGN_REMEDY

    def __init__(self, client: ElectionClient, lock: BlockingLock[BlockingGrant]) -> None:
        self._client = client
        self._lock = lock

    def __enter__(self) -> BlockingLeadership:
        thread, grant = _loop_thread_of(self._client), self._lock.__enter__()
        try:
            return BlockingLeadership(thread, grant)
        except BaseException as error:
            self._lock.__exit__(type(error), error, None)
            raise

    def _find_use(self) -> BlockingEntry | None:
        return self._lock._find_use()  # noqa: SLF001 - a campaign's block is that of its lock

    def _end_use(self, use: BlockingEntry | None, error: BaseException | None) -> None:
        self._lock._end_use(use, error)  # noqa: SLF001 - as above

    def _finish_use(self, use: BlockingEntry, error: BaseException | None) -> None:
        self._lock._finish_use(use, error)  # noqa: SLF001 - as above


@share_docstring(Leadership)
class BlockingLeadership(NotACondition):
    """The current thread's term as leader of an election."""

    _truth_remedy = LEADERSHIP_REMEDY

    def __init__(self, core: LoopThread, grant: BlockingGrant) -> None:
        self._thread = core
        self.grant: BlockingGrant = grant
        self._user = find_newest_user(grant)

    @property
    @share_docstring(Leadership.epoch)
    def epoch(self) -> int:
        """The fencing token of this term."""
        return self.grant.token

    @property
    @share_docstring(Leadership.is_leader)
    def is_leader(self) -> bool:
        """Whether this thread is certain to still be the leader."""
        return self.grant.remaining() > 0.0 and self._user in hold_of(self.grant).users

    def __repr__(self) -> str:
        return f"<BlockingLeadership by {self.grant!r}>"

    @share_docstring(Leadership.resign)
    def resign(self) -> bool:
        """Give up the leadership now."""
        hold = hold_of(self.grant)
        return self._user in hold.users and self._thread.driver.release_use(hold, self._user)
