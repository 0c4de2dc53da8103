"""The blocking lock object for `transaction=`. It adds the steps of `transactions/keeping.py` to a plain lock."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from holdfast.api.blocking.flows import run_flow
from holdfast.api.blocking.lock import BlockingLock
from holdfast.locks.transactions import keeping

if TYPE_CHECKING:
    from holdfast.api.blocking.lock import BlockingEntry
    from holdfast.locks.grant import Grant
    from holdfast.locks.options import LockOptions


class BlockingTransactionLock[G: Grant](BlockingLock[G]):
    """A blocking lock that lasts until its block and its database transaction have ended."""

    def __enter__(self) -> G:
        self._is_used = True  # so even the first block is listed in its context
        return super().__enter__()

    def _enter(self, entry: BlockingEntry, options: LockOptions) -> G:
        client = cast("keeping.KeepingClient", self._client)
        block = keeping.KeepingBlock(client, options, is_async=False)
        options = run_flow(block.prepare(self._keys), self._client)
        try:
            grant = super()._enter(entry, options)
            block.begin(entry.hold, entry)
        except BaseException as error:
            if entry in self._entries:
                self._leave(entry, error)
            raise
        return grant

    def _end_use(self, use: BlockingEntry | None, error: BaseException | None) -> None:
        try:
            if use is not None:
                run_flow(keeping.release_lenders(use.hold, use), self._client)
        finally:
            super()._end_use(use, error)
