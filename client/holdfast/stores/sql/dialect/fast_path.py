"""The interface of a database's fast path for uncontended locks, and the requests that such a path may take.

Contract: a fast path writes what the general transaction would write, and returns the same result. On any doubt it declines
without changing a hold or a request, and the general transaction decides.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar, NamedTuple

from holdfast.stores.base import REQUESTS_REMEMBERED_MAX, StoreAcquireRequest

if TYPE_CHECKING:
    from collections.abc import Sequence

    from sqlalchemy import Connection

    from holdfast.stores.sql.connections.pipeline import BatchRunner
    from holdfast.table.operations import Release
    from holdfast.table.outcomes import Granted

type BatchCall = StoreAcquireRequest | Release
"""A call that may share its transaction with others: a plain acquire, or the release of a lock without an outcome."""


class Freed(NamedTuple):
    """The outcome of a release in a batch."""

    awaited_keys: Sequence[str] = ()
    """The keys for which this process may have waiters that get no notification."""


class UncontendedLocks:
    """The fast path of one client. This base class declines every call."""

    is_decided_by_server: ClassVar[bool] = False
    """Whether each call is one batch for `run`. A blocking caller's own thread may then make it."""
    gathering_seconds: ClassVar[float] = 0.002
    """How long after its start a running batch of threads holds back the next one. A slow server then gets both at once."""

    def can_acquire(self, request: StoreAcquireRequest) -> bool:
        """Return whether `acquire` knows this kind of request."""
        return False

    def acquire(
        self, connection: Connection, run: BatchRunner, request: StoreAcquireRequest
    ) -> Granted | None:
        """Grant a request for which `can_acquire` is true. Return None if the general transaction must decide."""
        return None

    def can_release(self, token: int) -> bool:
        """Return whether `release` knows the hold `token`."""
        return False

    def release(self, connection: Connection, run: BatchRunner, session: str, token: int) -> bool:
        """Release a hold without an outcome. Return False if the general transaction must decide."""
        return False

    def can_batch(self, call: BatchCall) -> bool:
        """Return whether `decide_batch` can decide this acquire or release together with other calls."""
        return False

    def decide_batch(
        self, connection: Connection, calls: Sequence[BatchCall]
    ) -> list[Granted | Freed | None]:
        """Decide `calls` as the whole work of one transaction. An outcome is None if the general transaction must decide.

        No key may hold up the batch for long. If the transaction fails without an effect, each call is repeated alone.
        """
        return [None] * len(calls)


def is_plain_request(request: StoreAcquireRequest) -> bool:
    """Return whether `request` is for one key, and has the default of every field that the fast paths do not know."""
    known = StoreAcquireRequest(
        request.session,
        request.request_id,
        request.keys[:1],
        request.wait_ms,
        request.settled,
        request.owner,
        request.context,
    )
    has_room = request.request_id - request.settled <= REQUESTS_REMEMBERED_MAX
    return request == known and has_room
