"""Measure lock cycles as users run them: in processes, threads and tasks, each cycle under a new key.

    python bench/fleet.py                                    all parts
    python bench/fleet.py shapes --shapes processes --quick  one comparison, for a first look
    python bench/fleet.py --baseline CHECKOUT                this tree beside another checkout
    python bench/fleet.py --baseline CHECKOUT --store redis  the same on a store instead of a cluster
    python bench/fleet.py --baseline CHECKOUT --rate 50      the same for the latency with a data centre's delays

Parts:
    datacenter  latency and cycles with 1 ms between nodes and 2 ms more for each sync, beside etcd and Redis
    shapes      cycles without added delays, beside etcd and one fsyncing Redis
    stores      cycles on PostgreSQL, MySQL, SQLite and Redis beside a plain lock there
    concurrent  the same with many threads or tasks that share one client
    hand-over   a hot key on a cluster beside etcd's lock
    start       a script and `holdfast lock` that take one lock, beside a script on redis-py
    poolers     the same cycles on PostgreSQL behind two versions of PgBouncer
    semaphores  cycles of a semaphore on Redis, beside the package py-redis-semaphore
    production  prefix rights, a quota and TLS, relative to the default settings
    once        `once` with a million records on disk, relative to a plain lock cycle
    payments    `payment` and `once` on a cluster and on PostgreSQL, and `once` on MySQL and MariaDB, beside a DBOS workflow
    duplicates  a duplicate of a finished payment, relative to a first call
    latency     percentiles at a fixed arrival rate, without added delays
    typescript  cycles of the TypeScript client, beside the npm package etcd3 and the Python client
    fast-paths  each fast path, relative to the same code without it
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import importlib.metadata
import importlib.util
import shutil
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final

import report
from drivers import semaphores, short_lived, stores, typescript, wrk
from measuring import FOLDER, answer, parser
from peers import (
    PACKAGES,
    Server,
    etcd,
    holdfast_cluster,
    mysql_server,
    pgbouncer_server,
    postgres_server,
    redis_server,
    sqlite_file,
)
from rounds import Contender, Shape, compare, start_workers

import holdfast

SHAPES: Final = {
    "single": Shape("1 process", 1, 1),
    "processes": Shape("32 processes", 32, 1),
    "threads": Shape("32 threads", 1, 32),
    "tasks": Shape("256 tasks", 1, 256, is_async=True),
}
"""The lightest load runs first, because the nodes' snapshots of a heavy load would take both cores during its rounds."""
TASKS_64: Final = Shape("64 tasks", 1, 64, is_async=True)
THREADS_16: Final = Shape("16 threads", 1, 16)
PROCESSES_8: Final = Shape("8 processes", 8, 1)
PROCESSES_16: Final = Shape("16 processes", 16, 1)
ONE_KEY: Final = Shape("8 processes on one key", 8, 1)
STORES: Final[dict[str, Callable[[], Server]]] = {
    "postgresql": postgres_server.Server,
    "mysql": partial(mysql_server.Server, "MySQL"),
    "sqlite": sqlite_file.Server,
    "redis": partial(redis_server.Server, durable=False),
}
STORE_SHAPES: Final = {SHAPES["single"]: "", PROCESSES_8: "", ONE_KEY: "-hot"}
"""The shapes of the parts `stores` and `poolers`, and the suffix of the names of their clients."""
SEMAPHORE_SHAPES: Final = {
    Shape(f"1 process, {semaphores.AMPLE_PERMITS} permits", 1, 1): "",
    Shape(f"8 processes, {semaphores.AMPLE_PERMITS} permits", 8, 1): "",
    Shape(f"8 processes, {semaphores.SCARCE_PERMITS} permits", 8, 1): "-scarce",
}
"""The shapes of the part `semaphores`, and the suffix of the names of their clients."""
ARRIVALS_PER_SECOND: Final = 400
"""The rate of the latency part: under half of what the slowest contender can do."""
PROCESSES_BY_RATE: Final = {
    load.rate: load.processes for load in report.DATACENTER_LOADS.values() if load.rate
}
"""The rates of the part `datacenter`, and the processes that share each."""
RECORDS, QUICK_RECORDS = 1_000_000, 20_000
QUICK_ROUNDS, QUICK_SECONDS = 2, 0.4
NODE_WARM_UP_SECONDS: Final = 3.0
"""The time for Node.js to compile a client's hot functions, in addition to the warm-up of every contender."""
NO_PIPELINE: Final = {
    "holdfast.stores.sql.connections.pipeline.enable_pipelines": "lambda *_: None"
}
POSTGRES_PATH: Final = "holdfast.stores.sql.postgresql.fast_path"
SQLITE_PATH: Final = "holdfast.stores.sql.sqlite.fast_path"
MYSQL_PATH: Final = "holdfast.stores.sql.mysql.fast_path"
NO_SQL_BATCHES: Final = {
    "holdfast.stores.sql.first_tries.FirstTries._suits_batch": "lambda *_: False"
}
FAST_PATHS: Final = {
    "client": {
        "holdfast.stores.connection.requester.Requester.send_on_fast_path": "lambda *_: None"
    },
    "direct-stream": {"holdfast.api.blocking.thread_streams.STREAMS_MAX": "0"},
    "short-frames": {
        "holdfast.api.blocking.direct_stream.SHORT_PAYLOAD_BYTES_MAX": "0",
        "holdfast.api.blocking.direct_stream.encode_frame": (
            "lambda data, ws=import_module('websockets.frames'): ws.Frame(ws.BINARY, data).serialize(mask=True)"
        ),
    },
    "sql-pipeline": NO_PIPELINE,
    "mysql-pipeline": NO_PIPELINE,
    "sql-direct": {"holdfast.runtime.threads.DaemonThreadPool.is_ready": "False"},
    "postgres-uncontended": {f"{POSTGRES_PATH}.is_plain_request": "lambda _: False"},
    "postgres-caller": {f"{POSTGRES_PATH}.PostgresLocks.is_decided_by_server": "False"},
    "sqlite-uncontended": {f"{SQLITE_PATH}.is_plain_request": "lambda _: False"},
    "mysql-uncontended": {f"{MYSQL_PATH}.is_plain_request": "lambda _: False"},
    "postgres-batches": NO_SQL_BATCHES,
    "sqlite-batches": NO_SQL_BATCHES,
    "store-first-try": {"holdfast.stores.transport.StoreTransport.try_entry": "None"},
    "postgres-attempts": {
        "holdfast.stores.sql.postgresql.fast_attempts.PostgresAttempts.find_step": "lambda *_: None"
    },
    "sqlite-wakeups": {"holdfast.stores.sql.sqlite.wake_sockets.IS_SUPPORTED": "False"},
    "redis-direct": {"holdfast.api.blocking.driver.can_call_directly": "lambda: False"},
    "redis-batches": {"holdfast.stores.redis.store.BATCHED_SCRIPTS": "()"},
    "duplicates": {
        "holdfast_coordinator.node.duplicates.DuplicateResponder.try_take": "lambda *_: False"
    },
    "http": {"holdfast_coordinator.http.server.connections.can_use_fast_path": "lambda: False"},
}
"""For each fast path, the names to replace to switch it off, and the source of each replacement."""


class Run:
    """The servers and results of one part. Leaving `stack` stops the servers."""

    def __init__(self, arguments: argparse.Namespace, stack: contextlib.AsyncExitStack) -> None:
        self.arguments = arguments
        folder = tempfile.TemporaryDirectory(prefix="run-", dir=arguments.directory)
        self.directory = Path(stack.enter_context(folder)).resolve()
        self._stack = stack
        self.result: dict[str, Any] = {"versions": {}, "comparisons": {}}

    async def start(self, server: Server) -> Server:
        if (why := server.missing()) is not None:
            raise SystemExit(f"{server.title} cannot be measured without {why}")
        self._stack.push_async_callback(server.stop)
        await server.start(Path(tempfile.mkdtemp(dir=self.directory)))
        self.result["versions"][server.title] = server.version()
        return server

    async def start_holdfast(self, **settings: Any) -> Server:
        return await self.start(holdfast_cluster.Server(**settings))

    async def start_systems(self, *, delayed: bool = False) -> dict[str, Server]:
        """Start Holdfast, etcd and Redis, and return them by the names of their clients."""
        return {
            "holdfast": await self.start_holdfast(delayed=delayed),
            "etcd": await self.start(etcd.Server(delayed=delayed)),
            "redis": await self.start(redis_server.Server(delayed=delayed)),
        }

    async def compare(
        self,
        title: str,
        contenders: Mapping[str, contextlib.AbstractAsyncContextManager[Contender]],
        rounds: int,
        seconds: float,
    ) -> None:
        """Start the contenders' clients, measure them in interleaved rounds, and record the result under `title`."""
        if self.arguments.quick:
            rounds, seconds = QUICK_ROUNDS, QUICK_SECONDS
        rounds, seconds = self.arguments.rounds or rounds, self.arguments.seconds or seconds
        async with contextlib.AsyncExitStack() as stack:
            started = {
                name: await stack.enter_async_context(each) for name, each in contenders.items()
            }
            self.result["comparisons"][title] = await compare(title, started, rounds, seconds)


@contextlib.asynccontextmanager
async def connect(
    client: str, server: Server, shape: Shape, **options: Any
) -> AsyncIterator[Contender]:
    address = server.address
    if client.startswith("etcd"):
        from peers.etcd_client import leader_port

        address = await leader_port(address)
    async with start_workers(client, address, shape, **options) as load:
        yield Contender(server, load)


@contextlib.asynccontextmanager
async def connect_wrk(server: Server) -> AsyncIterator[Contender]:
    yield Contender(server, await wrk.prepare_load(server.address["endpoints"][0]))


def require_program(name: str) -> None:
    if shutil.which(name) is None:
        raise SystemExit(f"{name} is not installed; run: apt-get install {name}")


async def measure_datacenter(run: Run) -> None:
    require_program("strace")
    servers = await run.start_systems(delayed=True)
    for title, load in report.DATACENTER_LOADS.items():
        shape = Shape(title, load.processes, 1)
        contenders = {
            client: connect(client, server, shape, rate=load.rate)
            for client, server in servers.items()
        }
        await run.compare(title, contenders, 3, 2.5 if load.rate else 1.5)


async def measure_shapes(run: Run) -> None:
    if importlib.util.find_spec("glide") is None:
        raise SystemExit(f"valkey-glide is not installed; {PACKAGES}")
    servers = await run.start_systems()
    for name in run.arguments.shapes:
        shape = SHAPES[name]
        contenders = {client: connect(client, server, shape) for client, server in servers.items()}
        if shape.concurrency == 1:
            contenders["redis-port"] = connect("redis-port", servers["holdfast"], shape)
        await run.compare(shape.title, contenders, 7, 0.7 if name == "single" else 2)


async def compare_with_plain_lock(
    run: Run, server: Server, title: str, peer: str = "plain"
) -> None:
    """Measure Holdfast beside the client `peer` on one store, in each of `STORE_SHAPES`."""
    if server.title != "Redis":
        stores.create_plain_table(server.address)
    for shape, suffix in STORE_SHAPES.items():
        contenders = {
            "holdfast": connect(f"store{suffix}", server, shape),
            "peer": connect(f"{peer}{suffix}", server, shape),
        }
        await run.compare(f"{title}, {shape.title}", contenders, 7, 1)


async def measure_stores(run: Run) -> None:
    for create_server in STORES.values():
        server = await run.start(create_server())
        await compare_with_plain_lock(run, server, server.title)


async def measure_concurrent(run: Run) -> None:
    for unstarted, shapes in (
        (postgres_server.Server(), (TASKS_64, THREADS_16)),
        (sqlite_file.Server(), (THREADS_16,)),
        (redis_server.Server(durable=False), (TASKS_64,)),
    ):
        server = await run.start(unstarted)
        if server.title != "Redis":
            stores.create_plain_table(server.address)
        for shape in shapes:
            contenders = {
                "holdfast": connect("holdfast", server, shape),
                "peer": connect("plain" if shape.is_async else "plain-each-thread", server, shape),
            }
            await run.compare(f"{server.title}, {shape.title}", contenders, 7, 0.8)
    run.result["versions"] |= {
        "asyncpg": importlib.metadata.version("asyncpg"),
        "redis-py": importlib.metadata.version("redis"),
    }


async def measure_start(run: Run) -> None:
    redis, cluster = await run.start(redis_server.Server(durable=False)), await run.start_holdfast()
    run.result["versions"]["redis-py"] = importlib.metadata.version("redis")
    nodes = ",".join(cluster.address["endpoints"])
    loads = {
        "redis-script": Contender(redis, short_lived.build_script(redis.address)),
        "redis-command": Contender(redis, short_lived.build_command(redis.address)),
        "peer": Contender(redis, short_lived.build_redis_py_script(redis.address)),
        "cluster-script": Contender(cluster, short_lived.build_script(nodes)),
        "cluster-command": Contender(cluster, short_lived.build_command(nodes)),
    }
    contenders = {name: contextlib.nullcontext(each) for name, each in loads.items()}
    await run.compare("one lock", contenders, 9, 0.6)


async def measure_hand_over(run: Run) -> None:
    contenders = {
        "holdfast": connect("store-hot", await run.start_holdfast(), ONE_KEY),
        "peer": connect("etcd-hot", await run.start(etcd.Server()), ONE_KEY),
    }
    await run.compare(report.HAND_OVER, contenders, 7, 1)


async def measure_poolers(run: Run) -> None:
    for is_current in (False, True):
        server = pgbouncer_server.Server(is_current=is_current)
        await run.start(server)
        peer = "plain" if server.supports_prepared_statements else "plain-unprepared"
        await compare_with_plain_lock(run, server, f"PgBouncer {server.version()}", peer)


async def measure_semaphores(run: Run) -> None:
    for module in ("redis_semaphore", "hiredis"):
        if importlib.util.find_spec(module) is None:
            raise SystemExit(f"the module {module} is not installed; {PACKAGES}")
    server = await run.start(redis_server.Server(durable=False))
    run.result["versions"] |= {
        "Holdfast": holdfast.__version__,
        "py-redis-semaphore": importlib.metadata.version("py-redis-semaphore"),
        "redis-py": importlib.metadata.version("redis"),
    }
    for shape, suffix in SEMAPHORE_SHAPES.items():
        contenders = {
            "holdfast": connect(f"semaphore{suffix}", server, shape),
            "peer": connect(f"peer-semaphore{suffix}", server, shape),
        }
        await run.compare(shape.title, contenders, 9, 1)


async def measure_production(run: Run) -> None:
    servers = {
        "default": await run.start_holdfast(),
        "restricted": await run.start_holdfast(restricted=True),
        "tls": await run.start_holdfast(restricted=True, tls=True),
    }
    for shape in (TASKS_64, SHAPES["processes"]):
        contenders = {name: connect("holdfast", server, shape) for name, server in servers.items()}
        await run.compare(shape.title, contenders, 15, 1)


async def measure_once(run: Run) -> None:
    records = run.result["records"] = QUICK_RECORDS if run.arguments.quick else RECORDS
    backup = run.arguments.directory / f"records-{records}.backup"
    if not backup.exists():
        command = [sys.executable, FOLDER / "bulk_load.py", backup, str(records)]
        await asyncio.to_thread(subprocess.run, command, check=True)
    shape = SHAPES["processes"]
    contenders = {
        "cycle": connect("holdfast", await run.start_holdfast(backup=backup), shape),
        "once": connect("holdfast-once", await run.start_holdfast(backup=backup), shape),
    }
    await run.compare(shape.title, contenders, 9, 4)


async def measure_payments(run: Run) -> None:
    servers = {
        "cluster": await run.start_holdfast(),
        "postgres": await run.start(postgres_server.Server()),
    }
    run.result["versions"]["DBOS"] = importlib.metadata.version("dbos")
    contenders = {
        f"{name}-{kind}": connect(f"holdfast-{kind}", server, PROCESSES_16)
        for name, server in servers.items()
        for kind in ("payment", "once", "keep")
    }
    for name, title in report.MYSQL_SERVERS.items():
        server = await run.start(mysql_server.Server(title))
        contenders[name] = connect("holdfast-once", server, PROCESSES_16)
    contenders["dbos"] = connect("dbos", servers["postgres"], PROCESSES_16)
    await run.compare(PROCESSES_16.title, contenders, 9, 2)


async def measure_duplicates(run: Run) -> None:
    for title, server in (
        ("PostgreSQL", await run.start(postgres_server.Server())),
        ("three nodes", await run.start_holdfast()),
    ):
        contenders = {
            "first": connect("holdfast-payment", server, SHAPES["single"]),
            "duplicate": connect("holdfast-duplicate", server, SHAPES["single"]),
        }
        await run.compare(title, contenders, 7, 1)


async def measure_latency(run: Run) -> None:
    run.result["rate"] = ARRIVALS_PER_SECOND
    contenders = {
        client: connect(client, server, SHAPES["processes"], rate=ARRIVALS_PER_SECOND)
        for client, server in (await run.start_systems()).items()
    }
    await run.compare("local", contenders, 5, 5)


@contextlib.asynccontextmanager
async def connect_node(
    run: Run, server: Server, module: Path, endpoints: str, call: str, shape: Shape
) -> AsyncIterator[Contender]:
    async with typescript.start_worker(module, endpoints, call, shape.concurrency) as load:
        if not run.arguments.quick:
            await load(NODE_WARM_UP_SECONDS)
        yield Contender(server, load)


async def list_leader_last(server: Server) -> str:
    """Return a cluster's endpoints with a follower first, as two of three users have them."""
    endpoints = server.address["endpoints"]
    async with holdfast.connect(endpoints) as client:
        status = await client.status()
    leader = next(node.http for node in status.nodes if node.name == status.leader)
    return ",".join(sorted(endpoints, key=lambda each: each == leader))


async def measure_typescript(run: Run) -> None:
    require_program("npm")
    ours = typescript.build_client(run.directory)
    etcd3, etcd3_version = typescript.install_etcd3(run.directory)
    cluster, peer = await run.start_holdfast(), await run.start(etcd.Server())
    run.result["versions"] |= {"Node.js": typescript.read_node_version(), "etcd3": etcd3_version}
    from peers.etcd_client import leader_port

    for shape in (Shape("1 task", 1, 1, is_async=True), TASKS_64):
        nodes = await list_leader_last(cluster)
        etcd_leader = f"http://127.0.0.1:{await leader_port(peer.address)}"
        contenders = {
            "typescript": connect_node(run, cluster, ours, nodes, "lock", shape),
            "etcd3": connect_node(run, peer, etcd3, etcd_leader, "etcd-lease", shape),
            "etcd3-lock": connect_node(run, peer, etcd3, etcd_leader, "etcd-lock", shape),
            "python": connect("holdfast", cluster, shape),
        }
        await run.compare(shape.title, contenders, 13, 1)


def switch_off(fast_path: str, directory: Path) -> dict[str, str]:
    """Return the environment in which a Python process runs without a fast path."""
    folder = directory / fast_path
    folder.mkdir()
    patches = "; ".join(
        f"patch({name!r}, {source}).start()" for name, source in FAST_PATHS[fast_path].items()
    )
    # Python only warns about an error in sitecustomize, which would leave the path switched on.
    (folder / "sitecustomize.py").write_text(
        "import os, traceback\nfrom importlib import import_module\nfrom unittest.mock import patch\n"
        f"try: {patches}\nexcept Exception: traceback.print_exc(); os._exit(1)\n"
    )
    return {"PYTHONPATH": str(folder)}


async def measure_fast_paths(run: Run) -> None:
    chosen = run.arguments.fast_paths or FAST_PATHS
    run.result["is_partial"] = set(chosen) != set(FAST_PATHS)
    if "http" in chosen:
        require_program("wrk")
    fast = await run.start_holdfast()
    postgres = await run.start(postgres_server.Server())
    mysql = await run.start(mysql_server.Server("MySQL"))
    redis = await run.start(redis_server.Server(durable=False))
    sqlite = await run.start(sqlite_file.Server())
    for name, client, server, shape in (
        ("client", "holdfast", fast, SHAPES["tasks"]),
        ("direct-stream", "holdfast", fast, SHAPES["processes"]),
        ("short-frames", "holdfast", fast, SHAPES["processes"]),
        ("sql-pipeline", "holdfast-once", postgres, PROCESSES_16),
        ("mysql-pipeline", "holdfast-once", mysql, PROCESSES_16),
        ("sql-direct", "holdfast-once", postgres, PROCESSES_16),
        ("postgres-uncontended", "store", postgres, PROCESSES_8),
        ("postgres-caller", "store", postgres, PROCESSES_8),
        ("sqlite-uncontended", "store", sqlite, SHAPES["single"]),
        ("mysql-uncontended", "store", mysql, PROCESSES_8),
        ("postgres-batches", "holdfast", postgres, TASKS_64),
        ("sqlite-batches", "holdfast", sqlite, THREADS_16),
        ("store-first-try", "holdfast", postgres, TASKS_64),
        ("postgres-attempts", "holdfast-payment", postgres, PROCESSES_16),
        ("sqlite-wakeups", "store-hot", sqlite, ONE_KEY),
        ("redis-direct", "store", redis, PROCESSES_8),
        ("redis-batches", "holdfast", redis, TASKS_64),
    ):
        if name not in chosen:
            continue
        off = switch_off(name, run.directory)
        contenders = {
            "on": connect(client, server, shape),
            "off": connect(client, server, shape, environment=off),
        }
        # A gain that is close to the 10 % that a fast path needs takes more rounds to measure.
        is_close = name in ("short-frames", "sqlite-uncontended")
        await run.compare(name, contenders, *((31, 1.5) if is_close else (9, 1)))
    if "duplicates" in chosen:
        logging = await run.start_holdfast(environment=switch_off("duplicates", run.directory))
        contenders = {
            state: connect("holdfast-duplicate", server, SHAPES["single"])
            for state, server in (("on", fast), ("off", logging))
        }
        await run.compare("duplicates", contenders, 9, 1)
    if "http" in chosen:
        general = await run.start_holdfast(environment=switch_off("http", run.directory))
        await run.compare("http", {"on": connect_wrk(fast), "off": connect_wrk(general)}, 9, 1)


async def measure_baseline(run: Run) -> None:
    theirs = holdfast_cluster.select_checkout(run.arguments.baseline)
    shapes, seconds = [SHAPES[name] for name in run.arguments.shapes], 1.0
    if rate := run.arguments.rate:
        require_program("strace")
        run.result["rate"] = rate
        title = f"acquire at {rate} a second"
        shapes, seconds = [Shape(title, PROCESSES_BY_RATE[rate], 1)], 2.5
    if store := run.arguments.store:
        ours, baseline = await run.start(STORES[store]()), await run.start(STORES[store]())
    else:
        ours = await run.start_holdfast(delayed=bool(rate))
        baseline = await run.start_holdfast(delayed=bool(rate), environment=theirs)
    client = {} if run.arguments.same_client else theirs
    for shape in shapes:
        contenders = {
            "this tree": connect("holdfast", ours, shape, rate=rate),
            "baseline": connect("holdfast", baseline, shape, rate=rate, environment=client),
        }
        await run.compare(shape.title, contenders, 15, seconds)


PARTS: Final = {
    "datacenter": measure_datacenter,
    "shapes": measure_shapes,
    "stores": measure_stores,
    "concurrent": measure_concurrent,
    "hand-over": measure_hand_over,
    "start": measure_start,
    "poolers": measure_poolers,
    "semaphores": measure_semaphores,
    "production": measure_production,
    "once": measure_once,
    "payments": measure_payments,
    "duplicates": measure_duplicates,
    "latency": measure_latency,
    "typescript": measure_typescript,
    "fast-paths": measure_fast_paths,
}


async def measure(arguments: argparse.Namespace) -> dict[str, Any]:
    parts = {name: PARTS[name] for name in arguments.parts or PARTS}
    results = {}
    for name, part in ({"baseline": measure_baseline} if arguments.baseline else parts).items():
        async with contextlib.AsyncExitStack() as stack:
            run = Run(arguments, stack)
            await part(run)
        results[name] = run.result
    return results


def main() -> None:
    options = parser(__doc__)
    options.add_argument("parts", nargs="*", metavar="PART", help="default: all")
    options.add_argument(
        "--shapes",
        nargs="+",
        choices=SHAPES,
        default=list(SHAPES),
        help="for the part `shapes` and --baseline",
    )
    options.add_argument(
        "--fast-paths", nargs="+", choices=FAST_PATHS, help="only these rows of that part"
    )
    options.add_argument("--rounds", type=int, help="rounds of each comparison; at least 2")
    options.add_argument("--seconds", type=float, help="length of a window")
    options.add_argument("--baseline", type=Path, help="compare with this checkout instead")
    options.add_argument(
        "--same-client", action="store_true", help="use this tree's client on the baseline's nodes"
    )
    load = options.add_mutually_exclusive_group()
    load.add_argument("--store", choices=STORES, help="with --baseline, compare on this store")
    load.add_argument(
        "--rate",
        type=int,
        choices=PROCESSES_BY_RATE,
        help="with --baseline, compare the latency of this row of the part `datacenter`",
    )
    arguments = options.parse_args()
    if (arguments.rate or arguments.store) and not arguments.baseline:
        options.error("--rate and --store need --baseline")
    if unknown := set(arguments.parts) - set(PARTS):
        options.error(f"unknown part {unknown.pop()!r}; choose from {', '.join(PARTS)}")
    if arguments.rounds is not None and arguments.rounds < 2:
        options.error(f"--rounds must be at least 2, not {arguments.rounds}")
    if arguments.seconds is not None and not arguments.seconds > 0:
        options.error(f"--seconds must be positive, not {arguments.seconds}")
    if arguments.baseline and not (arguments.baseline / "client" / "holdfast").is_dir():
        options.error(f"{arguments.baseline} is not a checkout of Holdfast")
    arguments.directory.mkdir(parents=True, exist_ok=True)
    results = asyncio.run(measure(arguments))
    answer(results, as_json=arguments.json, table=report.render_terminal(results))


if __name__ == "__main__":
    main()
