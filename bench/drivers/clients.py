"""One lock cycle on each system, through its fastest usual Python client.

Each `connect_*` function takes the address of its server and returns a cycle: a function that acquires the lock of a payment and
releases it. A blocking cycle returns the time of the grant. A refused acquire or a lost lock raises an exception.

Libraries are imported on demand, so that a worker's memory is that of its own client.
"""

from __future__ import annotations

import os
import ssl
from collections.abc import Awaitable, Callable
from datetime import timedelta
from functools import partial
from time import perf_counter
from typing import Any, Final

from drivers import semaphores, stores

Cycle = Callable[[str], float]
AsyncCycle = Callable[[str], Awaitable[object]]

KEY: Final = "payments/{payment}/collect"
TTL_SECONDS: Final = 10
RETAIN_SECONDS: Final = 3_600
REDIS_RELEASE_SCRIPT: Final = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end"


def _holdfast_options(address: dict[str, Any]) -> dict[str, Any]:
    tls = ssl.create_default_context(cafile=address["ca"]) if address["ca"] else None
    return {"ttl": TTL_SECONDS, "token": address["token"], "tls": tls}


def connect_holdfast(address: dict[str, Any] | str) -> Cycle:
    client = _connect_cluster_or_sql(address)

    def cycle(payment: str) -> float:
        with client.lock(f"payments/{payment}/collect"):
            return perf_counter()

    return cycle


def _connect_cluster_or_sql(address: dict[str, Any] | str) -> Any:
    import holdfast

    if isinstance(address, str):
        return holdfast.connect_sync(address, ttl=TTL_SECONDS)
    return holdfast.connect_sync(address["endpoints"], **_holdfast_options(address))


def connect_holdfast_payment(address: dict[str, Any] | str) -> Cycle:
    """Use `payment` on a cluster or at a SQL address, with a `find` that finds nothing and a `book` that does nothing."""
    import holdfast

    client = _connect_cluster_or_sql(address)
    sent_at: dict[str, float] = {}

    @client.payment(KEY, find=lambda *_: None, book=lambda *_: None, resend_for=timedelta(hours=23))
    def charge(payment: str, amount: int) -> holdfast.Outcome:
        sent_at[payment] = perf_counter()
        return holdfast.Paid(payment)

    def cycle(payment: str) -> float:
        charge(payment, 1999)
        return sent_at.pop(payment)

    return cycle


def connect_holdfast_duplicate(address: dict[str, Any] | str) -> Cycle:
    """Finish one payment, and then repeat its call in each cycle. A duplicate that runs the handler raises an exception."""
    import holdfast

    client = _connect_cluster_or_sql(address)
    finished = os.urandom(16).hex()
    unsent = {finished}

    @client.payment(KEY, find=lambda *_: None, book=lambda *_: None, resend_for=timedelta(hours=23))
    def charge(payment: str, amount: int) -> holdfast.Outcome:
        unsent.remove(payment)
        return holdfast.Paid(payment)

    def cycle(_payment: str) -> float:
        charge(finished, 1999)
        return perf_counter()

    charge(finished, 1999)
    return cycle


def connect_holdfast_once(address: dict[str, Any] | str, *, is_full: bool = False) -> Cycle:
    """Use `once` on a cluster or at a SQL address. With `is_full`, it also keeps its arguments and verifies."""
    import holdfast

    client = _connect_cluster_or_sql(address)
    options: Any = {"keep": True, "verify": True, "recover": lambda *_: holdfast.NOT_DONE}

    @client.once(KEY, retain=RETAIN_SECONDS, **(options if is_full else {}))
    def charge(payment: str, amount: int) -> dict[str, Any]:
        return {"id": payment, "amount": amount, "status": "succeeded", "at": perf_counter()}

    return lambda payment: charge(payment, 1999)["at"]


def connect_dbos(url: str) -> Cycle:
    """Use a workflow with one step, whose id is the payment. It stores its arguments too."""
    from dbos import DBOS, SetWorkflowID

    quiet: Any = {"log_level": "ERROR", "run_admin_server": False, "executor_id": str(os.getpid())}
    DBOS(config={"name": "bench", "system_database_url": url, **quiet})

    @DBOS.step()
    def charge(payment: str, amount: int) -> dict[str, Any]:
        return {"id": payment, "amount": amount, "status": "succeeded", "at": perf_counter()}

    @DBOS.workflow()
    def collect(payment: str, amount: int) -> dict[str, Any]:
        return charge(payment, amount)

    DBOS.launch()

    def cycle(payment: str) -> float:
        with SetWorkflowID(payment):
            return collect(payment, 1999)["at"]

    return cycle


async def _open_async_client(address: dict[str, Any] | str) -> Any:
    import holdfast

    if isinstance(address, str):
        return await holdfast.connect(address, ttl=TTL_SECONDS).__aenter__()
    return await holdfast.connect(address["endpoints"], **_holdfast_options(address)).__aenter__()


async def connect_holdfast_async(address: dict[str, Any] | str) -> AsyncCycle:
    client = await _open_async_client(address)

    async def cycle(payment: str) -> None:
        async with client.lock(f"payments/{payment}/collect"):
            pass

    return cycle


async def connect_holdfast_payment_async(address: dict[str, Any]) -> AsyncCycle:
    import holdfast

    client = await _open_async_client(address)

    @client.payment(KEY, find=lambda *_: None, book=lambda *_: None, resend_for=timedelta(hours=23))
    async def charge(payment: str, amount: int) -> holdfast.Outcome:
        return holdfast.Paid(payment)

    return lambda payment: charge(payment, 1999)


async def connect_holdfast_once_async(address: dict[str, Any]) -> AsyncCycle:
    client = await _open_async_client(address)

    @client.once(KEY, retain=RETAIN_SECONDS)
    async def charge(payment: str, amount: int) -> dict[str, Any]:
        return {"id": payment, "amount": amount, "status": "succeeded"}

    return lambda payment: charge(payment, 1999)


def connect_redis(port: int) -> Cycle:
    """Use redis-py's `Lock`, with the hiredis parser."""
    import redis

    client = redis.Redis("127.0.0.1", port)

    def cycle(payment: str) -> float:
        with client.lock(f"payments/{payment}/collect", timeout=TTL_SECONDS, blocking=False):
            return perf_counter()

    return cycle


def connect_redis_port(address: dict[str, Any]) -> Cycle:
    """Use redis-py on one node of Holdfast; the processes of a fleet spread over the nodes."""
    ports = address["redis_ports"]
    return connect_redis(ports[os.getpid() % len(ports)])


async def connect_redis_async(port: int) -> AsyncCycle:
    """Use valkey-glide, which multiplexes all tasks on one connection."""
    import glide

    node = glide.NodeAddress("127.0.0.1", port)
    configuration = glide.GlideClientConfiguration([node], request_timeout=TTL_SECONDS * 1000)
    client = await glide.GlideClient.create(configuration)
    script = await client.custom_command(["SCRIPT", "LOAD", REDIS_RELEASE_SCRIPT])
    ttl_ms = str(TTL_SECONDS * 1000)

    async def cycle(payment: str) -> None:
        key = f"payments/{payment}/collect"
        _require(await client.custom_command(["SET", key, payment, "NX", "PX", ttl_ms]))
        _require(await client.custom_command(["EVALSHA", script, "1", key, payment]))

    return cycle


def connect_etcd(leader_port: int) -> Cycle:
    """Use gRPC directly, at the leader: put if absent under a lease, then delete if unchanged."""
    from peers.etcd_client import build_acquire, build_release, open_blocking, pb

    bind, lease = open_blocking(leader_port)
    txn = bind("/etcdserverpb.KV/Txn", pb.TxnRequest, pb.TxnResponse)

    def cycle(payment: str) -> float:
        key = f"payments/{payment}/collect".encode()
        acquired = txn(build_acquire(key, lease))
        granted_at = perf_counter()
        _require(acquired.succeeded and txn(build_release(key, acquired.header.revision)).succeeded)
        return granted_at

    return cycle


async def connect_etcd_async(leader_port: int) -> AsyncCycle:
    from peers.etcd_client import LEASE_SECONDS, Client, own_key, pb

    client = Client(leader_port)
    lease = (await client.grant(pb.GrantRequest(ttl=LEASE_SECONDS))).id

    async def cycle(payment: str) -> None:
        acquire, release = own_key(client, f"payments/{payment}/collect".encode(), lease)
        await acquire()
        await release()

    return cycle


def _require(succeeded: object) -> None:
    if not succeeded:
        raise RuntimeError("the lock of a new key was refused or lost; check the server's log")


CLIENTS: Final[dict[str, tuple[str, Callable[[Any], Any]]]] = {
    "holdfast": ("holdfast:connect_sync", connect_holdfast),
    "holdfast-payment": ("holdfast:connect_sync", connect_holdfast_payment),
    "holdfast-duplicate": ("holdfast:connect_sync", connect_holdfast_duplicate),
    "holdfast-once": ("holdfast:connect_sync", connect_holdfast_once),
    "holdfast-keep": ("holdfast:connect_sync", partial(connect_holdfast_once, is_full=True)),
    "store": ("holdfast:connect_sync", stores.connect_holdfast),
    "store-hot": ("holdfast:connect_sync", partial(stores.connect_holdfast, is_hot=True)),
    "plain": ("time", stores.connect_plain),
    "plain-hot": ("time", partial(stores.connect_plain, is_hot=True)),
    "plain-each-thread": ("time", stores.connect_plain_for_each_thread),
    "plain-async": ("time", stores.connect_plain_async),
    "plain-unprepared": ("time", partial(stores.connect_plain, prepares=False)),
    "plain-unprepared-hot": ("time", partial(stores.connect_plain, is_hot=True, prepares=False)),
    "semaphore": ("holdfast:connect_sync", semaphores.connect_holdfast),
    "semaphore-scarce": (
        "holdfast:connect_sync",
        partial(semaphores.connect_holdfast, is_scarce=True),
    ),
    "peer-semaphore": ("redis_semaphore", semaphores.connect_peer),
    "peer-semaphore-scarce": ("redis_semaphore", partial(semaphores.connect_peer, is_scarce=True)),
    "etcd-hot": ("peers.etcd_client", stores.connect_etcd_lock),
    "dbos": ("dbos", connect_dbos),
    "holdfast-async": ("holdfast", connect_holdfast_async),
    "holdfast-payment-async": ("holdfast", connect_holdfast_payment_async),
    "holdfast-once-async": ("holdfast", connect_holdfast_once_async),
    "redis-port": ("redis", connect_redis_port),
    "redis": ("redis", connect_redis),
    "redis-async": ("glide", connect_redis_async),
    "etcd": ("peers.etcd_client", connect_etcd),
    "etcd-async": ("peers.etcd_client", connect_etcd_async),
}
"""What each client imports before the workers fork, and its `connect_*` function."""
