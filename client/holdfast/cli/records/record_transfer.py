"""Streams records between a store and an export, with a bounded number of requests in flight.

The main thread does the file I/O, so that Ctrl-C can interrupt a blocked pipe. Worker threads send the requests to the store.
"""

from __future__ import annotations

import functools
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Final, Self

import holdfast
from holdfast import wire
from holdfast.cli.output import print_warning
from holdfast.cli.records.record_file import Block
from holdfast.table.limits.definitions import INCARNATION_BITS
from holdfast.table.portable import RECORDS_PER_IMPORT_MAX, RECORDS_PER_PAGE_MAX, PortableRecord

BATCH_BYTES_MAX: Final = wire.BODY_BYTES_MAX - 4 * 1024
"""The size of a batch as JSON, which leaves room for the longest prefix and operator."""
CLUSTER_BATCHES_IN_FLIGHT: Final = 4
"""Concurrent import requests to a cluster: enough to share commits, and few enough to leave room for other clients."""
RECORDS_PER_SQL_PAGE: Final = 1_000
"""The page size of an export from a SQL store, which bounds the memory. A node bounds the bytes of a page itself."""
TRIES_MAX: Final = 12
"""The most tries of one request. With the timeout of each, they outlast an outage of a minute."""
RETRY_PAUSE_SECONDS: Final = 0.5
RETRY_PAUSE_SECONDS_MAX: Final = 10.0


class RequestPool:
    """A thread pool that runs and retries idempotent requests to a store. Leaving its `with` block closes the client."""

    def __init__(self, client: holdfast.Client, threads: int) -> None:
        self.client = client
        self.threads = threads
        self._executor = ThreadPoolExecutor(threads, "holdfast-transfer")
        self._stopped = threading.Event()
        self._has_responded = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._executor.shutdown(wait=False, cancel_futures=True)
        self.client.close()

    def submit[T](self, request: Callable[[], T]) -> Future[T]:
        """Run `request` with retries in a thread, and return the future of its response."""
        return self._executor.submit(self._run_with_retries, request)

    def _run_with_retries[T](self, request: Callable[[], T]) -> T:
        for _ in range(TRIES_MAX - 1):
            try:
                response = request()
            except holdfast.HoldfastError as error:
                pause = self._choose_pause(error)
                if pause is None or self._stopped.wait(pause):
                    raise
                if not isinstance(error, holdfast.LimitReached):
                    print_warning(f"trying again: {error}")
            else:
                self._has_responded = True
                return response
        return request()

    def _choose_pause(self, error: holdfast.HoldfastError) -> float | None:
        """Return the seconds to wait before retrying after `error`, or None if a retry cannot help, as with a wrong address."""
        if isinstance(error, holdfast.LimitReached) and error.retry_after is not None:
            return min(max(error.retry_after, RETRY_PAUSE_SECONDS), RETRY_PAUSE_SECONDS_MAX)
        is_outage = isinstance(error, holdfast.Unreachable) and self._has_responded
        is_unknown = isinstance(error, holdfast.UnknownOutcome)
        return RETRY_PAUSE_SECONDS if is_outage or is_unknown else None


def read_pages(
    pool: RequestPool, prefix: str, *, is_cluster: bool
) -> Iterator[holdfast.RecordPage]:
    """Yield one or more pages of the records under `prefix`, prefetching the next page while the caller works."""
    limit = RECORDS_PER_PAGE_MAX if is_cluster else RECORDS_PER_SQL_PAGE
    read = functools.partial(pool.client.read_records, prefix, limit=limit)
    page = pool.submit(read).result()
    while page.next is not None:
        following = pool.submit(functools.partial(read, after=page.next))
        yield page
        page = following.result()
    yield page


def split_into_batches(block: Block) -> Iterator[list[PortableRecord]]:
    """Split `block` into request-sized batches. An empty block yields one empty batch, which still raises the target's tokens."""
    batch: list[PortableRecord] = []
    batch_bytes = 0
    for record, size in block.records:
        if batch and (len(batch) == RECORDS_PER_IMPORT_MAX or batch_bytes + size > BATCH_BYTES_MAX):
            yield batch
            batch, batch_bytes = [], 0
        batch.append(record)
        batch_bytes += size + len(",")
    yield batch


def import_blocks(
    pool: RequestPool, blocks: Iterable[Block], prefix: str, operator: str, move: str | None = None
) -> Iterator[tuple[list[PortableRecord], holdfast.ImportResult]]:
    """Import blocks of records, and yield each batch with its result, in order.

    The first batch is sent alone, so that a wrong address or a missing permission causes only one failed request.
    """
    send = functools.partial(
        pool.client.import_records, prefix=prefix, operator=operator, move=move
    )
    in_flight: deque[tuple[list[PortableRecord], Future[holdfast.ImportResult]]] = deque()
    queued_max = 0
    for block in blocks:
        for batch in split_into_batches(block):
            request = functools.partial(send, batch, floor=block.floor)
            in_flight.append((batch, pool.submit(request)))
            if len(in_flight) > queued_max:
                sent, result = in_flight.popleft()
                yield sent, result.result()
                queued_max = 2 * pool.threads
    for sent, result in in_flight:
        yield sent, result.result()


def find_restore_incarnation(floor: int) -> int | None:
    """Return the lowest `incarnation` for a restore of a cluster whose fences were raised to `floor`, or None if any will do."""
    incarnation = floor >> INCARNATION_BITS
    return incarnation + 1 if incarnation else None


def advise_on_incarnation(incarnation: int) -> str:
    """Return the advice to note the `incarnation` that a later restore needs."""
    return (
        f"a later `holdfast restore` of this cluster needs `incarnation: {incarnation}` or higher; note that in cluster.yml, "
        "but do not change the setting now"
    )
