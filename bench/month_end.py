"""Run a shop's month end through `payment`, on three nodes and on PostgreSQL, beside a running `holdfast reconcile`.

    python bench/month_end.py                       both stores
    python bench/month_end.py --stores cluster --quick

1. Idle: the CPU time of reconciler and store with nothing due, beside a tenth of the processing debits and beside all of them.
2. Month end: the bank has settled further debits, which are due for a check, and all card payments start at once. The leader is
   killed. One of two providers stops answering charges halfway, and then lookups too. The other loses some responses. No message is
   delivered again.
3. Rates: batches in one `asyncio.gather`, with and without a semaphore.

The run fails if it misses a target: the books disagree, a lock is lost, a doubt at the healthy provider waits a minute after it
is due, the idle CPU time doubles, or an unbounded batch has less than 0.8 of the best semaphore's rate.

One run of each store on two cores, with 20,000 debits due, lookups of 0.1 s, charges of 0.2 s, and the provider back 90 s after
the batch: three nodes have booked all after 134 s, and PostgreSQL after 201 s. The reconciler peaks at 51 and 79 MiB, and a node
at 458 MiB. Without faults, a batch of 100,000 runs at 866 and 306 payments a second.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import statistics
import sys
import tempfile
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from time import perf_counter
from typing import TYPE_CHECKING, Any, Final

from drivers.shop import Shop
from measuring import FOLDER, answer, parser, read_peak_mib, say, tree_cpu_seconds
from msgspec.structs import replace
from peers import postgres_server

import holdfast
from holdfast_coordinator.local_cluster import LocalCluster

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Sequence

RECONCILER_CONCURRENCY: Final = 64
IMPORT_RECORDS: Final = 200
DRAIN_SECONDS_MAX: Final = 1200.0
RATE_RATIO_MIN: Final = 0.8
IDLE_RATIO_MAX: Final = 2.0
DELAY_SECONDS_MAX: Final = 60.0

RECONCILED_MODULE: Final = """
import sys
sys.path.insert(0, {bench!r})
import holdfast
from drivers.shop import Shop
shop = Shop(holdfast.connect({address!r}), {books!r})
healthy, failing, debit = shop.healthy, shop.failing, shop.debit
"""


@dataclass(frozen=True)
class Size:
    """The numbers of debits and payments, and the durations in seconds. `older_than` and `every` are the reconciler's defaults."""

    debits: int = 250_000
    payments: int = 20_000
    large_batch: int = 100_000
    semaphores: Sequence[int] = (256, 1024, 4096)
    idle: float = 40.0
    outage: float = 30.0
    older_than: float = 60.0
    every: float = 10.0


QUICK: Final = Size(2_500, 1_000, 2_000, (256,), idle=4.0, outage=3.0, older_than=2.0, every=1.0)


class MonthEnd:
    """One run on one store. `cluster` is None for PostgreSQL, whose processes are below `server_pids`."""

    def __init__(
        self,
        address: str,
        folder: Path,
        size: Size,
        cluster: LocalCluster | None,
        server_pids: list[int],
    ) -> None:
        self._address, self._folder, self._size = address, folder, size
        self._cluster, self._server_pids = cluster, server_pids
        self._lost_locks: list[object] = []
        self._client = holdfast.connect(address, on_lost=self._lost_locks.append)
        self._shop = Shop(self._client, folder / "books.db")
        self._names = (f"p{number}" for number in itertools.count())
        self._endings: Counter[str] = Counter()

    async def run(self) -> dict[str, Any]:
        """Run the three parts, and return their figures."""
        size, shop = self._size, self._shop
        with contextlib.closing(shop.books):
            async with self._client, self._start_reconciler() as reconciler:
                await self._client.acquire_lock("month-end")
                await shop.debit("first")
                idle = []
                for numbers in (range(size.debits // 10), range(size.debits // 10, size.debits)):
                    await self._copy_debits([f"d{each}" for each in numbers], is_due=False)
                    idle.append(await self._measure_idle(reconciler))
                result = {
                    "idle_cpu_ms": idle,
                    **await self._close_month(),
                    **await self._measure_rates(),
                }
                nodes = self._list_store_pids() if self._cluster else []
                return result | {
                    "locks_lost": len(self._lost_locks)
                    + (not await self._client.release_lock("month-end")),
                    "charged_twice": shop.count(
                        "SELECT 1 FROM charges GROUP BY payment HAVING count(*) > 1"
                    ),
                    "disagreements": self._count_disagreements(),
                    "reconciler_mib": read_peak_mib(reconciler),
                    "node_mib": max(map(read_peak_mib, nodes), default=0.0),
                }

    @contextlib.asynccontextmanager
    async def _start_reconciler(self) -> AsyncIterator[int]:
        paths = {"bench": str(FOLDER), "books": str(self._folder / "books.db")}
        (self._folder / "reconciled.py").write_text(
            RECONCILED_MODULE.format(address=self._address, **paths)
        )
        options = {
            "concurrency": RECONCILER_CONCURRENCY,
            "older-than": self._size.older_than,
            "every": self._size.every,
        }
        with (self._folder / "reconciler.log").open("w") as log:
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", "holdfast", "reconcile", "reconciled"),
                *(f"--{name}={value}" for name, value in options.items()),
                cwd=self._folder,
                stdout=log,
                stderr=log,
            )

        async def fail_at_exit() -> None:
            await process.wait()
            raise RuntimeError(f"the reconciler has ended: {Path(log.name).read_text()[-4000:]}")  # noqa: ASYNC240 - the run is over

        try:
            async with asyncio.TaskGroup() as group:
                watcher = group.create_task(fail_at_exit())
                yield process.pid
                watcher.cancel()
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()

    async def _copy_debits(self, names: list[str], *, is_due: bool) -> None:
        """Import copies of the record of a real debit, which is several times as fast as making the calls."""
        say(f"importing {len(names):,} debits")
        page = await self._client.read_records("debits/first")
        (first,) = page.records
        doubt: Any = first.doubt
        if is_due:
            doubt = replace(doubt, check_after_ms=0, age_ms=86_400_000)
        for start in range(0, len(names), IMPORT_RECORDS):
            part = names[start : start + IMPORT_RECORDS]
            doubts = [replace(doubt, arguments=doubt.arguments.replace("first", it)) for it in part]
            copies = [
                replace(first, key=f"debits/{name}", doubt=each)
                for name, each in zip(part, doubts, strict=True)
            ]
            await self._client.import_records(
                copies, floor=page.floor, operator="bench", prefix="debits/"
            )

    def _list_store_pids(self) -> list[int]:
        cluster = self._cluster
        return self._server_pids if cluster is None else list(map(cluster.pid, cluster.running))

    async def _measure_idle(self, reconciler: int) -> float:
        """Return the CPU milliseconds a second of reconciler and store, after a pause for the snapshots or vacuum of the import."""
        pids, seconds = [reconciler, *self._list_store_pids()], self._size.idle
        await asyncio.sleep(seconds / 2)
        before = tree_cpu_seconds(pids)
        await asyncio.sleep(seconds)
        return (tree_cpu_seconds(pids) - before) * 1000 / seconds

    async def _pay(self, handler: Callable[[str], Awaitable[object]], name: str) -> None:
        try:
            ending = await handler(name)
        except (holdfast.HoldfastError, TimeoutError) as error:
            ending = error
        self._endings[type(ending).__name__] += 1

    async def _close_month(self) -> dict[str, Any]:
        size, shop = self._size, self._shop
        settled = [f"s{number}" for number in range(size.payments)]
        with shop.books:
            shop.books.execute("BEGIN")
            shop.books.executemany("INSERT INTO charges VALUES (?)", zip(settled))
        await self._copy_debits(settled, is_due=True)
        say(f"{size.payments:,} payments at once")
        began, handlers = perf_counter(), itertools.cycle((shop.healthy, shop.failing))
        due_at: dict[str, float] = {}
        async with asyncio.TaskGroup() as faults:
            faults.create_task(self._take_provider_down())
            faults.create_task(self._kill_leader())
            faults.create_task(self._lose_responses(due_at))
            await asyncio.gather(
                *(self._pay(next(handlers), next(self._names)) for _ in range(size.payments))
            )
            batch_seconds = perf_counter() - began
        wanted = 2 * size.payments + len(due_at)
        while (
            booked := shop.count("SELECT 1 FROM bookings")
        ) < wanted and perf_counter() < began + DRAIN_SECONDS_MAX:
            say(f"{booked:,} of {wanted:,} booked")
            await asyncio.sleep(size.every)
        booked_at = dict(shop.books.execute("SELECT payment, at FROM bookings"))
        return {
            "batch_seconds": batch_seconds,
            "endings": dict(self._endings),
            "drain_seconds": max(booked_at.values()) - began,
            "unbooked": wanted - booked,
            "doubt_delay_seconds": max(
                booked_at.get(name, perf_counter()) - at for name, at in due_at.items()
            ),
        }

    async def _await_share_of_batch(self, share: float) -> None:
        while self._endings.total() < share * self._size.payments:  # noqa: ASYNC110 - a counter is no event
            await asyncio.sleep(0.1)

    async def _take_provider_down(self) -> None:
        await self._await_share_of_batch(0.5)
        self._shop.books.execute("INSERT INTO outages VALUES ('failing charges')")
        await self._await_share_of_batch(1.0)
        self._shop.books.execute("INSERT INTO outages VALUES ('failing lookups')")
        await asyncio.sleep(self._size.outage + self._size.older_than)
        self._shop.books.execute("DELETE FROM outages")

    async def _kill_leader(self) -> None:
        if self._cluster is not None:
            leader: Any = (await self._client.status()).leader
            await self._await_share_of_batch(0.25)
            await self._cluster.kill(leader)
            await self._await_share_of_batch(0.75)
            await self._cluster.start(leader)

    async def _lose_responses(self, due_at: dict[str, float]) -> None:
        """Leave new doubts at the healthy provider, from another worker, and note when each is due."""
        async with holdfast.connect(self._address) as client:
            shop = Shop(client, self._folder / "books.db")
            with contextlib.closing(shop.books):
                for number in range(6):
                    with contextlib.suppress(TimeoutError):
                        await shop.healthy(f"lost{number}")
                    due_at[f"lost{number}"] = perf_counter() + self._size.older_than
                    await asyncio.sleep(1.1 * self._size.every)

    async def _measure_rates(self) -> dict[str, Any]:
        """Return, for each size of a batch, its rate without a semaphore and with the best one.

        A cluster's rate swings twofold with its snapshots, and is lower in a long batch. So it gets a second round in the opposite
        order, and a large batch with the best semaphore too.
        """
        size, limits = self._size, [None, *self._size.semaphores]
        self._endings.clear()
        rates: dict[int | None, list[float]] = {each: [] for each in limits}
        for limit in limits + limits[::-1] if self._cluster else limits:
            rates[limit].append(await self._measure_rate(size.payments, limit))
        mean = {limit: statistics.harmonic_mean(each) for limit, each in rates.items()}
        best = max(size.semaphores, key=mean.__getitem__)
        large = await self._measure_rate(size.large_batch, None)
        bounded = await self._measure_rate(size.large_batch, best) if self._cluster else mean[best]
        return {
            "rates": {size.payments: (mean[None], mean[best]), size.large_batch: (large, bounded)},
            "failed_calls": self._endings.total() - self._endings["Paid"],
        }

    async def _measure_rate(self, count: int, limit: int | None) -> float:
        """Return the payments a second of one batch. Workers on a shared iterator stand for a semaphore, at less cost."""
        names = itertools.islice(self._names, count)

        async def work() -> None:
            for name in names:
                await self._pay(self._shop.healthy, name)

        began = perf_counter()
        await asyncio.gather(*(work() for _ in range(limit or count)))
        rate = count / (perf_counter() - began)
        say(f"{count:,} payments, {limit or count:,} at a time: {rate:,.0f} a second")
        return rate

    def _count_disagreements(self) -> int:
        charged, booked = "SELECT payment FROM charges", "SELECT payment FROM bookings"
        paid = f"{booked} WHERE is_paid"
        return self._shop.count(f"{charged} EXCEPT {paid}") + self._shop.count(
            f"{booked} EXCEPT {charged}"
        )


async def measure(store: str, folder: Path, size: Size) -> dict[str, Any]:
    """Start `store`, which is `cluster` or `postgres`, and run the month end on it."""
    if store == "cluster":
        async with LocalCluster(folder / "nodes") as cluster:
            return await MonthEnd(cluster.endpoints, folder, size, cluster, []).run()
    server = postgres_server.Server()
    await server.start(folder)
    try:
        return await MonthEnd(server.address, folder, size, None, server.pids).run()
    finally:
        await server.stop()


def find_failures(result: dict[str, Any]) -> list[str]:
    """Return a sentence for each target that a run has missed."""
    counts = ("locks_lost", "charged_twice", "disagreements", "unbooked", "failed_calls")
    failures = [f"{name} is {result[name]:,}" for name in counts if result[name]]
    if others := result["endings"].keys() - {"Paid", "TimeoutError"}:
        failures.append(f"payments of the month end ended with {', '.join(sorted(others))}")
    if (delay := result["doubt_delay_seconds"]) >= DELAY_SECONDS_MAX:
        failures.append(f"a doubt waited {delay:.0f} s after it was due")
    few, many = result["idle_cpu_ms"]
    if many > IDLE_RATIO_MAX * few:
        failures.append(f"the idle CPU time rose from {few:.1f} to {many:.1f} ms a second")
    return failures + [
        f"{count:,} payments at once had {rate / best:.2f} of the best semaphore's rate"
        for count, (rate, best) in result["rates"].items()
        if rate < RATE_RATIO_MIN * best
    ]


def format_column(result: dict[str, Any]) -> dict[str, str]:
    few, many = result["idle_cpu_ms"]
    return {
        **{
            f"{count:,} at once: payments a second, and to the best semaphore": f"{rate:,.0f}, {rate / best:.2f}"
            for count, (rate, best) in result["rates"].items()
        },
        "month end: the batch, s": f"{result['batch_seconds']:.0f}",
        "month end: payments left to the reconciler": f"{result['endings'].get('TimeoutError', 0):,}",
        "month end: until all is booked, s": f"{result['drain_seconds']:.0f}",
        "longest delay of a doubt at the healthy provider, s": f"{result['doubt_delay_seconds']:.1f}",
        "locks lost, charged twice, wrong in the books": "{locks_lost}, {charged_twice}, {disagreements}".format(
            **result
        ),
        "idle CPU, ms a second: a tenth of the debits, all": f"{few:.1f}, {many:.1f}",
        "peak MiB of the reconciler": f"{result['reconciler_mib']:.0f}",
        "peak MiB of a node": f"{result['node_mib']:.0f}" if result["node_mib"] else "",
    }


def format_table(results: dict[str, dict[str, Any]]) -> str:
    columns = list(map(format_column, results.values()))
    rows = [["", *results], ["---", *["---:"] * len(columns)]]
    rows += [[name, *(each[name] for each in columns)] for name in columns[0]]
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def main() -> None:
    options = parser(__doc__)
    stores = ("cluster", "postgres")
    options.add_argument("--stores", nargs="+", choices=stores, default=stores)
    arguments = options.parse_args()
    arguments.directory.mkdir(parents=True, exist_ok=True)
    results = {}
    for store in arguments.stores:
        with tempfile.TemporaryDirectory(prefix="run-", dir=arguments.directory) as folder:
            results[store] = asyncio.run(
                measure(store, Path(folder).resolve(), QUICK if arguments.quick else Size())
            )
    answer(results, as_json=arguments.json, table=format_table(results))
    if failures := [
        f"{store}: {each}" for store, result in results.items() for each in find_failures(result)
    ]:
        sys.exit("\n".join(failures))


if __name__ == "__main__":
    main()
