"""The time and memory that `holdfast records export` and `import` need, on PostgreSQL, three nodes and SQLite.

    .venv/bin/python bench/transfer.py [--records 1000000] [--stores postgresql,cluster,sqlite]

It starts the servers itself, and they sync their disks. The records travel through the stores in turn: each imports the export of
the one before, imports it again as the last step of a move does, and exports. Results have 200 to 400 bytes, and one record in a
hundred is a doubt with kept arguments. The run fails unless every export has the keys, digests, results and arguments of the first.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import hashlib
import json
import random
import sys
import tempfile
import uuid
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path
from time import perf_counter
from typing import Final, NamedTuple

from measuring import cpu_seconds, parse_peak_mib, read_peak_mib

from holdfast import wire
from holdfast.cli.records.record_file import FORMAT, ExportReader, ExportWriter, Header
from holdfast.portable import PortableDoubt, PortableRecord
from holdfast_coordinator.local_cluster import LocalCluster
from holdfast_jepsen.servers.postgres import PostgresServer

STORES: Final = ("postgresql", "cluster", "sqlite")
RECORDS_PER_DOUBT: Final = 100
FLOOR: Final = 18_000_000_000_000
DAY_MS: Final = 86_400_000

MEASURED_COMMAND: Final = """
import atexit, pathlib, time
from holdfast.__main__ import main
status = pathlib.Path("/proc/self/status")
atexit.register(lambda: print(status.read_text(), "CPU:", time.process_time()))
main()
"""
"""The command, followed by its use of memory and CPU. `ru_maxrss` would include the memory of the process that has forked it."""


class Usage(NamedTuple):
    """What one command has needed."""

    seconds: float
    cpu_seconds: float
    peak_mib: float


def generate_records(count: int) -> Iterator[PortableRecord]:
    """Yield the same records in every run, in the order of their keys as an export has them."""
    draw = random.Random(0)  # noqa: S311 - test data
    for number in range(count):
        payment = uuid.UUID(int=(number << 128) // count + draw.getrandbits(64))
        key, digest = f"payments/{payment}/collect", draw.randbytes(16).hex()
        order = {"payment": str(payment), "amount": draw.randrange(100, 100_000), "currency": "eur"}
        if number % RECORDS_PER_DOUBT == 0:
            arguments = json.dumps(order)
            doubt = PortableDoubt("released", DAY_MS, error="TimeoutError", arguments=arguments)
            yield PortableRecord(key, digest, doubt=doubt)
        else:
            receipt = draw.randbytes(draw.randrange(40, 140)).hex()
            result = json.dumps({**order, "status": "paid", "receipt": receipt})
            yield PortableRecord(key, digest, result, draw.randrange(DAY_MS, wire.RETAIN_MS_MAX))


def write_first_export(file: Path, count: int) -> None:
    with file.open("wb") as stream:
        writer = ExportWriter(stream, Header(FORMAT, "", FLOOR, "postgresql", ""))
        for record in generate_records(count):
            writer.write([record], FLOOR)
        writer.finish()


def hash_content(file: Path) -> int:
    """Return a hash of what must survive a move, whatever the order of the records."""
    total = 0
    with file.open("rb") as stream:
        for block in ExportReader(stream).read_blocks():
            for each, _ in block.records:
                kept = (each.key, each.digest, each.result, each.doubt and each.doubt.arguments)
                total += int.from_bytes(hashlib.sha256(repr(kept).encode()).digest())
    return total


async def run_command(*arguments: str) -> Usage:
    began = perf_counter()
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", MEASURED_COMMAND, *arguments, stdout=asyncio.subprocess.PIPE
    )
    output = (await process.communicate())[0].decode()
    if process.returncode != 0:
        raise SystemExit(f"holdfast {' '.join(arguments[:2])} has failed:\n{output}")
    return Usage(perf_counter() - began, float(output.split()[-1]), parse_peak_mib(output))


@contextlib.asynccontextmanager
async def start_store(store: str, directory: Path) -> AsyncIterator[tuple[str, list[int]]]:
    """Yield the address of an empty store, and the process ids of its nodes."""
    if store == "cluster":
        async with LocalCluster(directory / "cluster") as cluster:
            yield cluster.endpoints, [cluster.pid(name) for name in cluster.names]
    elif store == "postgresql":
        with PostgresServer() as server:
            yield server.new_database(), []
    else:
        yield f"sqlite:///{directory / 'locks.db'}", []


async def measure_store(store: str, source: Path, export: Path) -> dict[str, Usage]:
    """Import `source` twice into an empty store, export it, and print what each step has needed."""
    importing = ("import", str(source), "--operator", "bench")
    steps = {"import": importing, "repeat": importing, "export": ("export", str(export))}
    usages = {}
    async with start_store(store, export.parent) as (address, nodes):
        for step, arguments in steps.items():
            before = cpu_seconds(nodes)
            usage = usages[step] = await run_command("records", *arguments, "--endpoints", address)
            line = f"{store:<11}{step:<7}{usage.seconds:7.1f} s"
            line += f"   command: {usage.cpu_seconds:5.1f} s of CPU, {usage.peak_mib:3.0f} MiB"
            if nodes:
                used, peak_mib = cpu_seconds(nodes) - before, max(map(read_peak_mib, nodes))
                line += f"   nodes: {used:5.1f} s of CPU, up to {peak_mib:.0f} MiB each"
            print(line, flush=True)
    return usages


async def measure(count: int, stores: Sequence[str], directory: Path) -> None:
    source = directory / "generated.jsonl"
    write_first_export(source, count)
    content = hash_content(source)
    usages = {}
    for store in stores:
        export = directory / f"{store}.jsonl"
        usages[store] = await measure_store(store, source, export)
        if hash_content(export) != content:
            raise SystemExit(f"the export of {store} differs from what was imported")
        source.unlink()
        source = export
    seconds = sum(
        max(each[step].seconds for each in usages.values()) for step in ("export", "import")
    )
    peak_mib = max(usage.peak_mib for each in usages.values() for usage in each.values())
    print(
        f"moved {count:,} records: the slowest export and import take {seconds:.1f} s together, "
        f"and a command needs at most {peak_mib:.0f} MiB"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--records", type=int, default=1_000_000)
    parser.add_argument("--stores", default=",".join(STORES), help="the stores, in order")
    options = parser.parse_args()
    stores = options.stores.split(",")
    if not set(stores) <= set(STORES) or len(set(stores)) != len(stores):
        parser.error(f"--stores {options.stores}: name each of {', '.join(STORES)} at most once")
    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(measure(options.records, stores, Path(directory)))


if __name__ == "__main__":
    main()
