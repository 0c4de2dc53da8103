"""The workload client over real connections, and the history file that survives a crash of its process.

* The client logic is the same as in the simulator, including the optional clock skew. Only time and transport are real.
* Each request is recorded in the file, in one write, before it is sent. If a client is killed, its pending operations have an
  unknown outcome, and it counts as believing that it holds its locks until their lease deadlines.
* Timestamps are nanoseconds since the start of the run on CLOCK_BOOTTIME, which all processes share.
"""

from __future__ import annotations

import asyncio
import json
import os
import time
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, cast

from holdfast.runtime.clock import BootClock
from holdfast.stores import base as stores
from holdfast.stores.address import create_store_transport, parse_store_address
from holdfast.stores.connection.http import HttpTransport
from holdfast.stores.connection.stream.stream_transport import StreamTransport
from holdfast_jepsen.history import Belief, History, Lease, ObservedHolder, Operation
from holdfast_jepsen.live.clock import SkewedClock
from holdfast_jepsen.live.cluster import session_ref
from holdfast_jepsen.workload.client import Client

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from pathlib import Path

    from holdfast.api.asynchronous import AsyncClient
    from holdfast.stores.connection.transport import Transport
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.workload.ledger import LedgerServices
    from holdfast_jepsen.workload.parameters import WorkloadParameters

MUTABLE_RECORDS_MAX = 1_000
"""The number of recent records of each kind that are watched for changes. Without it, requests with no response would pile up."""
RECORD_TYPES: dict[str, Any] = {"operation": Operation, "lease": Lease, "belief": Belief}


class RunClock:
    """The clock of a live run, which all its processes share."""

    def __init__(self, began_ns: int) -> None:
        self.began_ns = began_ns

    @property
    def now(self) -> int:
        """Return the nanoseconds since the run began."""
        return time.clock_gettime_ns(time.CLOCK_BOOTTIME) - self.began_ns


class PersistentHistory(History):
    """A history that appends its new and changed records to a JSON Lines file on each `flush`."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        self._mutable_records: dict[str, dict[int, dict[str, Any]]] = {
            kind: {} for kind in RECORD_TYPES
        }
        """The last written form of each record that may still change, by record kind and index."""
        self._flushed_counts = dict.fromkeys(RECORD_TYPES, 0)

    def close(self, now: int) -> None:
        """Flush the history a last time, and close its file."""
        self.flush(now)
        os.close(self._file)

    def flush(self, now: int) -> None:
        """Append the new and changed records to the file in one write.

        A period in which the client believed it held a lock is written for the last time once it ends before `now` (ns).
        """
        lines = ""
        for kind, items in (
            ("operation", self.operations), ("lease", self.leases), ("belief", self.beliefs),
        ):  # fmt: skip
            still_open = self._mutable_records[kind]
            still_open.update(
                (number, {}) for number in range(self._flushed_counts[kind], len(items))
            )
            self._flushed_counts[kind] = len(items)
            for number in list(still_open):
                row = asdict(cast("Any", items[number]))
                if still_open[number] != row:
                    still_open[number] = row
                    lines += json.dumps({"type": kind, "number": number, **row}) + "\n"
                if _is_final(items[number], now) or number < len(items) - MUTABLE_RECORDS_MAX:
                    del still_open[number]
        if lines:
            os.write(self._file, lines.encode())


def _is_final(item: Any, now: int) -> bool:
    if isinstance(item, Operation):
        return item.returned is not None  # a late response may still resolve an unknown outcome
    return isinstance(item, Lease) or item.ended < now


def read_histories(paths: Iterable[Path]) -> History:
    """Merge the history files of several clients into one history, using the last line written for each record."""
    history = History()
    for path in paths:
        rows: dict[tuple[str, int], dict[str, Any]] = {}
        *lines, _unfinished = path.read_text().split("\n")  # the client may be writing
        for line in lines:
            row = json.loads(line)
            rows[row.pop("type"), row.pop("number")] = row
        for (kind, _), row in rows.items():
            for name in ("keys", "fences", "freed"):
                if name in row:
                    row[name] = tuple(row[name])
            if "holders" in row:
                row["holders"] = tuple(ObservedHolder(**each) for each in row["holders"])
            getattr(history, f"{kind}s").append(RECORD_TYPES[kind](**row))
    history.operations.sort(key=lambda each: each.called)
    history.leases.sort(key=lambda each: each.sent)
    history.beliefs.sort(key=lambda each: each.begun)
    history.finish()
    return history


class LiveClient(Client):
    """A workload client that calls real nodes or a store, and records each request in a file before sending it.

    Against a cluster, a client uses the stream transport or plain HTTP with equal probability. Close it with `aclose`.
    """

    def __init__(
        self,
        name: str,
        *,
        world: RunClock,
        urls: list[str],
        history: PersistentHistory,
        mix: WorkloadParameters,
        rng: Rng,
        ledger_services: LedgerServices | None = None,
        rate: float = 1.0,
        accepts_work: Callable[[], bool] = lambda: True,
    ) -> None:
        clock = BootClock() if rate == 1.0 else SkewedClock(rate)
        self.rate = rate
        store = parse_store_address(urls)
        self._world = world
        self._newest_library: AsyncClient | None = None
        self._persistent_history = history
        self._transport: Transport
        if store is not None:
            self._transport = create_store_transport(store, clock, rng.random)
        else:
            plain = HttpTransport(clock=clock)
            self._transport = StreamTransport(plain, clock) if rng.chance(0.5) else plain
        super().__init__(
            name,
            mix=mix,
            rng=rng,
            history=history,
            endpoints=tuple(urls) if store is None else (store.shown,),
            clock=clock,
            transport=self._transport,
            now=lambda: world.now,
            ref=session_ref if store is None else stores.session_ref,
            ledger_services=ledger_services,
            before_sending=self.flush_history,
            accepts_work=accepts_work,
        )

    def connect(self, ttl_ms: int) -> AsyncClient:
        """Return a new library client, and keep a reference to it, so that it stays open after its callers have ended."""
        self._newest_library = super().connect(ttl_ms)
        return self._newest_library

    def flush_history(self) -> None:
        """Update the record of which locks the client believes it holds, and write all history changes to the file."""
        self.update_beliefs()
        self._persistent_history.flush(self._world.now)

    async def call_external_service(self, decide: Callable[[], Any]) -> Any:
        """Flush the history, run the blocking database call `decide` in a thread, and return its result."""
        self.flush_history()
        return await asyncio.to_thread(decide)

    async def aclose(self) -> None:
        """Close the client's connections."""
        await self._transport.aclose()
