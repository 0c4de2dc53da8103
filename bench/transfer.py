"""The time for which `holdfast move` lets no lock be taken, and the memory that it needs.

    .venv/bin/python bench/transfer.py [--records 1000000] [--stores postgresql,cluster,sqlite]

It starts the servers itself, and they sync their disks. The records move through the stores in turn, so two stores make one move.
Meanwhile a worker keeps taking a lock on the source, or on the target if the source is sealed. Its longest wait is the result.
Results have 200 to 400 bytes, and one record in a hundred is a doubt with kept arguments. A first store of SQL fills fastest.

One run of each move, with a million records, and with the stores and the command on one machine with two cores:

    move                         no lock for    the whole command    its peak memory
    PostgreSQL to three nodes          212 s                251 s            132 MiB
    three nodes to SQLite              271 s                327 s            110 MiB

A cluster imports at the pace of its snapshots, so a large import may slow its other requests. No node exceeded 243 MiB.

With release 0.8.0, `holdfast records` imports a million records into PostgreSQL in 175 s and into SQLite in 133 s, and exports
them in 25 and 20 s, with up to 86 MiB. While a cluster of that release imports 400,000 records, no node exceeds 279 MiB.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import json
import random
import sqlite3
import sys
import tempfile
import uuid
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from pathlib import Path
from time import perf_counter
from typing import Final, NamedTuple

import psycopg
from measuring import cpu_seconds, parse_peak_mib, read_peak_mib

import holdfast
from holdfast import wire
from holdfast.stores.sql.schema import tables
from holdfast.table.portable import PortableDoubt, PortableRecord
from holdfast_coordinator.local_cluster import LocalCluster
from holdfast_jepsen.servers.mysql import MysqlServer
from holdfast_jepsen.servers.postgres import PostgresServer

STORES: Final = ("postgresql", "cluster", "sqlite", "mysql")
RECORDS_PER_DOUBT: Final = 100
SHOPS: Final = 100
"""The number of key prefixes, which all have the same records. A SQL store imports those of one, and copies their rows."""
RECORDS_PER_BATCH: Final = 100
"""The records of one import, which stay below the size limit of a request."""
FLOOR: Final = 18_000_000_000_000
DAY_MS: Final = 86_400_000
PROBE_SECONDS: Final = 0.05

MEASURED_COMMAND: Final = """
import atexit, pathlib, time
from holdfast.__main__ import main
status = pathlib.Path("/proc/self/status")
atexit.register(lambda: print(status.read_text(), "CPU:", time.process_time()))
main()
"""
"""The command, followed by its use of memory and CPU. `ru_maxrss` would include the memory of the process that has forked it."""


class Store(NamedTuple):
    """A running store. A cluster has the process ids of its `nodes`, and any other store can `execute` a statement."""

    kind: str
    address: str
    nodes: Sequence[int] = ()
    execute: Callable[[str], object] | None = None


class Usage(NamedTuple):
    """What one command has needed."""

    seconds: float
    cpu_seconds: float
    peak_mib: float


def generate_records(prefix: str, count: int) -> Iterator[PortableRecord]:
    """Yield the same records in every run, in the order of their keys."""
    draw = random.Random(0)  # noqa: S311 - test data
    for number in range(count):
        payment = uuid.UUID(int=(number << 128) // count + draw.getrandbits(64))
        key, digest = f"{prefix}{payment}/collect", draw.randbytes(16).hex()
        order = {"payment": str(payment), "amount": draw.randrange(100, 100_000), "currency": "eur"}
        if number % RECORDS_PER_DOUBT == 0:
            arguments = json.dumps(order)
            doubt = PortableDoubt("released", DAY_MS, error="TimeoutError", arguments=arguments)
            yield PortableRecord(key, digest, doubt=doubt)
        else:
            receipt = draw.randbytes(draw.randrange(40, 140)).hex()
            result = json.dumps({**order, "status": "paid", "receipt": receipt})
            yield PortableRecord(key, digest, result, draw.randrange(DAY_MS, wire.RETAIN_MS_MAX))


def name_prefix(shop: int) -> str:
    return f"shop-{shop:02}/payments/"


async def import_shop(client: holdfast.AsyncClient, shop: int, count: int) -> None:
    records = generate_records(name_prefix(shop), count)
    for batch in itertools.batched(records, RECORDS_PER_BATCH, strict=False):
        while True:
            try:
                await client.import_records(batch, floor=FLOOR, operator="bench")
                break
            except holdfast.LimitReached as error:  # a cluster imports at the pace of its snapshots
                if error.retry_after is None:
                    raise
                await asyncio.sleep(error.retry_after)


async def fill(store: Store, count: int) -> None:
    """Give the empty store `count` records."""
    async with holdfast.connect(store.address) as client:
        for shop in range(SHOPS if store.execute is None else 1):
            await import_shop(client, shop, count // SHOPS)
    if store.execute is None:
        return
    table, first = tables.records.name, name_prefix(0)
    others = ", ".join(each.name for each in tables.records.columns if each.name != "key")
    for shop in range(1, SHOPS):
        store.execute(
            f"INSERT INTO {table} SELECT replace(r.key, '{first}', '{name_prefix(shop)}'), {others} "  # noqa: S608 - constants
            f"FROM {table} r WHERE r.key < '{name_prefix(1)}'"
        )
    if store.kind == "postgresql":  # or else these would run in the background during the move
        store.execute("VACUUM ANALYZE")
        store.execute("CHECKPOINT")


def execute_on_sqlite(file: Path, statement: str) -> None:
    with contextlib.closing(sqlite3.connect(file, autocommit=True)) as database:
        database.execute(statement)


def execute_on_postgres(url: str, statement: str) -> None:
    with psycopg.connect(url.replace("+psycopg", ""), autocommit=True) as connection:
        connection.execute(statement.encode())


@contextlib.asynccontextmanager
async def start_store(kind: str, path: Path) -> AsyncIterator[Store]:
    """Yield an empty store. The names of its files begin with `path`, unless it has a database server."""
    if kind == "cluster":
        async with LocalCluster(path) as cluster:
            yield Store(kind, cluster.endpoints, [cluster.pid(name) for name in cluster.names])
    elif kind == "sqlite":
        file = path.with_suffix(".db")
        yield Store(kind, f"sqlite:///{file}", execute=lambda sql: execute_on_sqlite(file, sql))
    elif kind == "postgresql":
        with PostgresServer() as postgres:
            url = postgres.new_database()
            yield Store(kind, url, execute=lambda sql: execute_on_postgres(url, sql))
    else:
        with MysqlServer() as mysql:
            url = mysql.new_database()
            yield Store(kind, url, execute=lambda sql: mysql.query(sql, url))


async def run_move(source: Store, target: Store, count: int) -> Usage:
    """Run the command, and exit unless it has moved and verified `count` records."""
    began = perf_counter()
    arguments = ("move", source.address, target.address, "--operator", "bench", "--json")
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", MEASURED_COMMAND, *arguments,
        stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    output, errors = (each.decode() for each in await process.communicate())
    if process.returncode != 0 or json.JSONDecoder().raw_decode(output)[0]["records"] != count:
        raise SystemExit(f"holdfast move has not moved {count} records:\n{output}{errors[-2000:]}")
    return Usage(perf_counter() - began, float(output.split()[-1]), parse_peak_mib(output))


async def measure_longest_wait(source: Store, target: Store) -> float:
    """Take a lock again and again until the target grants it, and return the longest time without a grant."""
    longest, granted_at = 0.0, perf_counter()
    async with holdfast.connect(source.address) as old, holdfast.connect(target.address) as new:
        while True:
            for client in (old, new):
                with contextlib.suppress(holdfast.Sealed):
                    if await try_lock(client):
                        longest = max(longest, perf_counter() - granted_at)
                        granted_at = perf_counter()
                        if client is new:
                            return longest
                    break
            await asyncio.sleep(PROBE_SECONDS)


async def try_lock(client: holdfast.AsyncClient) -> bool:
    """Return whether a lock was granted. A store that is busy with the copy may fail to respond."""
    try:
        async with client.lock("probe"):
            return True
    except (
        holdfast.NotAcquired,
        holdfast.Unreachable,
        holdfast.UnknownOutcome,
        holdfast.LimitReached,
    ):
        return False


async def measure_move(source: Store, target: Store, count: int) -> None:
    """Move the records, and print what that has needed."""
    nodes = [*source.nodes, *target.nodes]
    before = cpu_seconds(nodes)
    usage, wait = await asyncio.gather(
        run_move(source, target, count), measure_longest_wait(source, target)
    )
    line = f"{source.kind} to {target.kind}: no lock for {wait:.1f} s"
    line += f"; command: {usage.seconds:.1f} s, {usage.cpu_seconds:.1f} s of CPU, {usage.peak_mib:.0f} MiB"
    if nodes:
        used, peak_mib = cpu_seconds(nodes) - before, max(map(read_peak_mib, nodes))
        line += f"; nodes: {used:.1f} s of CPU, up to {peak_mib:.0f} MiB each"
    print(line, flush=True)


async def measure(count: int, kinds: Sequence[str], directory: Path) -> None:
    async with contextlib.AsyncExitStack() as stack:

        async def start(number: int) -> tuple[Store, contextlib.AsyncExitStack]:
            own = await stack.enter_async_context(contextlib.AsyncExitStack())
            starting = start_store(kinds[number], directory / str(number))
            return await own.enter_async_context(starting), own

        source, source_stack = await start(0)
        began = perf_counter()
        await fill(source, count)
        print(
            f"filled {source.kind} with {count:,} records in {perf_counter() - began:.1f} s",
            flush=True,
        )
        for number in range(1, len(kinds)):
            target, target_stack = await start(number)
            await measure_move(source, target, count)
            await source_stack.aclose()
            source, source_stack = target, target_stack


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--records", type=int, default=1_000_000)
    parser.add_argument(
        "--stores", default="postgresql,cluster,sqlite", help="the stores, in order"
    )
    options = parser.parse_args()
    stores = options.stores.split(",")
    if not set(stores) <= set(STORES) or not stores[1:]:
        parser.error(f"--stores {options.stores}: name two or more of {', '.join(STORES)}")
    if options.records < SHOPS or options.records % SHOPS:
        parser.error(f"--records {options.records}: give a positive multiple of {SHOPS}")
    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(measure(options.records, stores, Path(directory)))


if __name__ == "__main__":
    main()
