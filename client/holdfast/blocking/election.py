"""Leader election in the blocking API."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol, Unpack

from holdfast.blocking.iterating import check_timeout, iterate_blocking
from holdfast.election import Leader
from holdfast.grant import hold_of

if TYPE_CHECKING:
    from collections.abc import Iterator

    from holdfast.blocking.grant import BlockingGrant
    from holdfast.blocking.lock import BlockingLock
    from holdfast.blocking.loop_thread import LoopThread
    from holdfast.options import HoldKeywords


class ElectionClient(Protocol):
    """The methods of the blocking client that an election uses."""

    def lock(self, keys: str, **keywords: Unpack[HoldKeywords]) -> BlockingLock[BlockingGrant]:
        """Return an exclusive lock on a key."""

    def _ensure_loop_thread(self) -> LoopThread: ...


class BlockingElection:
    """A leader election for threads. Create one with `Client.election`."""

    def __init__(self, client: ElectionClient, name: str) -> None:
        self._client = client
        self._name = name

    def campaign(self, **keywords: Unpack[HoldKeywords]) -> BlockingCampaign:
        """Campaign for leadership, for the duration of a `with` block.

        A thread cannot be cancelled when leadership is lost, so the block must check `is_leader` or pass `on_lost`.

        Args:
            **keywords: The options of `Client.lock`. By default, `wait` is unlimited.

        Returns:
            A context manager that yields the leadership once this thread is elected.
        """
        keywords.setdefault("wait", None)
        return BlockingCampaign(self._client, self._client.lock(self._name, **keywords))

    def observe(self, *, timeout: float | None = None) -> Iterator[Leader | None]:
        """Iterate over the current leader and each change of leader. None means that there is no leader.

        Args:
            timeout: Seconds without a change after which iteration stops, or None for no limit.
        """
        check_timeout(timeout)
        thread = self._client._ensure_loop_thread()
        return iterate_blocking(thread, thread.client.election(self._name).observe(), timeout)


class BlockingCampaign:
    """A context manager that waits for leadership on entry and resigns on exit."""

    def __init__(self, client: ElectionClient, lock: BlockingLock[BlockingGrant]) -> None:
        self._client = client
        self._lock = lock

    def __enter__(self) -> BlockingLeadership:
        return BlockingLeadership(self._client._ensure_loop_thread(), self._lock.__enter__())

    def __exit__(self, exc_type: object, exc: BaseException | None, tb: object) -> None:
        self._lock.__exit__(exc_type, exc, tb)


class BlockingLeadership:
    """The leadership that a thread has won in an election.

    Attributes:
        grant: The grant of the election's lock.
    """

    def __init__(self, core: LoopThread, grant: BlockingGrant) -> None:
        self._thread = core
        self.grant: BlockingGrant = grant

    @property
    def epoch(self) -> int:
        """The fencing token of this leadership. Systems that the leader writes to should reject lower ones."""
        return self.grant.token

    @property
    def is_leader(self) -> bool:
        """Whether this thread is certainly still the leader. It becomes False as soon as that is uncertain."""
        return self.grant.remaining() > 0.0

    def __repr__(self) -> str:
        return f"<BlockingLeadership by {self.grant!r}>"

    def resign(self) -> bool:
        """Give up the leadership now.

        Returns:
            False if the leadership had already ended, or if the release is unacknowledged and being retried in the background.
        """
        return self._thread.driver.release_innermost(hold_of(self.grant))
