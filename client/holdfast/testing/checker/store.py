"""The simulated store of a check, which also takes the calls that the handler makes on its real client."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any

from holdfast.testing.checker.awaiting import resolve
from holdfast.testing.cluster import Cluster

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


class _SuccessorCluster(Cluster):
    """An empty cluster whose fencing tokens continue above the tokens of `earlier`, so that a fenced database accepts them."""

    def __init__(self, earlier: _SuccessorCluster | None = None) -> None:
        super().__init__()
        if earlier is not None:
            self._node.raise_token_floor(earlier.read_last_token())

    def read_last_token(self) -> int:
        return self._node.query_table(lambda machine: machine.state.last_token)

    def read_key_state(self, key: str) -> str | None:
        closed = self._node.query_table(lambda machine: machine.lock(key)).closed
        return None if closed is None else closed.by


class SimulatedStore:
    """A simulated cluster that takes the place of the store of `real_client`."""

    def __init__(self, real_client: Any, *, is_async: bool) -> None:
        self._real_client = real_client
        self._is_async = is_async
        self.cluster: _SuccessorCluster = _SuccessorCluster()

    @contextlib.contextmanager
    def borrow_real_client(self) -> Iterator[None]:
        """Give the real client its own state back when the block ends. Call `use_client` only inside this block."""
        state = vars(self._real_client)
        try:
            yield
        finally:
            self._real_client.__dict__ = state

    def lose_records(self) -> None:
        """Replace the cluster with an empty one."""
        self.cluster = _SuccessorCluster(self.cluster)

    async def advance(self, seconds: float) -> None:
        """Advance the cluster's clock. No client is open, so no lease is renewed meanwhile."""
        if self._is_async:
            await self.cluster.advance(seconds)
        else:
            self.cluster.advance_sync(seconds)

    async def use_client(self, work: Callable[[Any], Any]) -> Any:
        """Call `work` with a new simulated client. Redirect the real client too, in case the handler takes locks."""
        client: Any = self.cluster.connect() if self._is_async else self.cluster.connect_sync()
        # The user's code refers to the real client itself, so both share one state. A hook would cost every lock a check.
        self._real_client.__dict__ = vars(client)
        self._real_client.stand_in = client  # a Django project's client only passes calls on
        try:
            return await resolve(work(client))
        finally:
            await resolve(client.aclose() if self._is_async else client.close())
