"""The blocking lock object for `transaction=`. It adds the steps of `transactions/keeping.py` to a plain lock."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from holdfast.api.blocking.flows import run_flow
from holdfast.api.blocking.lock import BlockingLock
from holdfast.locks.transactions import keeping

if TYPE_CHECKING:
    from holdfast.locks.grant import Grant
    from holdfast.locks.lock import LockEntry
    from holdfast.locks.options import LockOptions


class BlockingTransactionLock[G: Grant](BlockingLock[G]):
    """A blocking lock that lasts until its block and its database transaction have ended."""

    def __enter__(
        self,
        entry: LockEntry | None = None,
        options: LockOptions | None = None,
    ) -> G:
        self._is_used = True
        entry = entry or self._begin_block()
        client = cast("keeping.KeepingClient", self._client)
        block = keeping.KeepingBlock(client, options or self._options, is_async=False)
        options = run_flow(block.prepare(self._keys), self._client)
        try:
            grant = super().__enter__(entry, options)
            block.begin(entry.hold, entry)
        except BaseException as error:
            if entry in self._entries:
                self._leave(entry, error)
            raise
        return grant

    def _end_use(self, use: LockEntry | None, error: BaseException | None) -> None:
        try:
            if use is not None:
                run_flow(keeping.release_lenders(use.hold, use), self._client)
        finally:
            super()._end_use(use, error)
