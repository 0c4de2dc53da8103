"""The stores of a move as a run sees them: their servers, their stages, and their old records."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import logging
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

import holdfast
from holdfast import wire
from holdfast.table.portable import RECORDS_PER_IMPORT_MAX, PortableRecord
from holdfast_coordinator.local_cluster import LocalCluster, LocalClusterError
from holdfast_jepsen.checker.moves import Seal
from holdfast_jepsen.live.moves.plan import OLD_RECORDS
from holdfast_jepsen.live.net.network import Unavailable
from holdfast_jepsen.live.stores import run_store

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Coroutine

    from holdfast_jepsen.live.reported_calls import Clock

OPERATOR: Final = "jepsen"
WATCH_SECONDS: Final = 0.1
SOURCE_FLOOR: Final = 2**48
"""The fence floor of the source. It exceeds a new store's tokens, so only the move can make the target's fences higher."""
OLD_PREFIX: Final = "old/"


def name_old_record(number: int) -> str:
    """Return the key of an old record. The keys are in the order of their numbers, which count from 1."""
    return f"{OLD_PREFIX}{number:06}"


class WatchedStore:
    """A running store, and the seals that reads of it have shown."""

    def __init__(self, name: str, url: str, client: holdfast.AsyncClient, clock: Clock) -> None:
        self.name = name
        self.url = url
        self.client = client
        self.seals: dict[str, Seal] = {}
        """The seal of each move, by its id."""
        self._clock = clock

    async def read_stage(self) -> str | None:
        """Return the store's stage in its latest move, or None if there was none."""
        asked = self._clock()
        state = await self.client.read_move()
        if state is not None and state.is_sealed:
            seal = self.seals.get(state.id) or Seal(self.name, self._clock(), asked)
            self.seals[state.id] = replace(seal, until=max(seal.until, asked))
        return None if state is None else state.stage

    async def watch(self) -> None:
        """Read the stage for ever. A read may fail, because a frozen command can block the store."""
        while True:
            try:
                await self.read_stage()
            except (holdfast.Unreachable, holdfast.UnknownOutcome) as error:
                logging.getLogger(__name__).warning("%s was not read: %s", self.name, error)
            await asyncio.sleep(WATCH_SECONDS)

    async def add_old_records(self) -> None:
        """Give the store the results of earlier work, and a high fence floor."""
        for batch in itertools.batched(_list_old_records(), RECORDS_PER_IMPORT_MAX, strict=False):
            await self.client.import_records(batch, floor=SOURCE_FLOOR, operator=OPERATOR)
        await self.client.end_verification(reason="nothing is lost", operator=OPERATOR)

    async def has_old_record(self, number: int) -> bool:
        """Return whether the store has that old record."""
        return bool((await self.client.read_records(name_old_record(number))).records)

    async def list_missing_old_records(self) -> list[str]:
        """Return the keys of the old records that the store lacks, or has with another result."""
        results: dict[str, str | None] = {}
        after = None
        while True:
            page = await self.client.read_records(OLD_PREFIX, after=after)
            results |= {each.key: each.result for each in page.records}
            if (after := page.next) is None:
                return [it.key for it in _list_old_records() if results.get(it.key) != it.result]


def _list_old_records() -> list[PortableRecord]:
    return [
        PortableRecord(name_old_record(number), "old", json.dumps(number), wire.RETAIN_MS_MAX)
        for number in range(1, OLD_RECORDS + 1)
    ]


@contextlib.asynccontextmanager
async def start_store(
    kind: str, name: str, logs: Path, clock: Clock
) -> AsyncIterator[WatchedStore]:
    """Yield a new, empty store of that kind, whose stage is read in the background. Raise `Unavailable` if it does not start."""
    async with contextlib.AsyncExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        if kind == "cluster":
            url = await stack.enter_async_context(_run_cluster(directory, logs / name))
        else:
            url = (await stack.enter_async_context(run_store(kind, directory))).address.url
        store = WatchedStore(
            name, url, await stack.enter_async_context(holdfast.connect(url)), clock
        )
        await store.read_stage()
        async with run_in_background(store.watch()):
            yield store


@contextlib.asynccontextmanager
async def _run_cluster(directory: Path, log_prefix: Path) -> AsyncIterator[str]:
    cluster = LocalCluster(directory)
    try:
        async with cluster:
            yield cluster.endpoints
    except LocalClusterError as error:
        raise Unavailable(str(error)) from error
    finally:
        _keep_logs(directory, log_prefix)


def _keep_logs(directory: Path, log_prefix: Path) -> None:
    for log in directory.glob("*.log"):
        log.copy(f"{log_prefix}-{log.name}")


@contextlib.asynccontextmanager
async def run_in_background(work: Coroutine[object, object, None]) -> AsyncIterator[None]:
    """Run `work` during the block, and then cancel it. If it has failed, raise its exception."""
    task = asyncio.create_task(work)
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])
        if not task.cancelled():
            task.result()
