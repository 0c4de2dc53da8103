"""A client process of a live run: `python -m holdfast_jepsen.live.worker SPECIFICATION`, where the argument is a JSON object.

The process runs its workload and writes its history to a file until it receives SIGTERM or is killed. When `END_CALLERS_FILE`
appears beside that file, the process finishes its calls, creates a file with `IDLE_SUFFIX`, and keeps its client open.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
import traceback
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Final, NoReturn

from holdfast.stores.address import parse_store_address
from holdfast.stores.capabilities import REDIS, SQL_STORES
from holdfast_jepsen.live import fast_grants, redis_mutants, sql_mutants
from holdfast_jepsen.live.client import LiveClient, PersistentHistory, RunClock
from holdfast_jepsen.live.ledger import create_shop
from holdfast_jepsen.live.payments import LiveProcess
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.workload import catalog as workloads
from holdfast_jepsen.workload import long_lived
from holdfast_jepsen.workload.once.worker import Worker, shorten_payment_waits

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from holdfast.stores.store_address import StoreAddress
    from holdfast_jepsen.workload.parameters import WorkloadParameters

END_CALLERS_FILE: Final = "end-callers"
IDLE_SUFFIX: Final = ".idle"


@dataclass(frozen=True, slots=True)
class ClientSpecification:
    """The parameters of one client process, passed as JSON on its command line.

    Attributes:
        urls: The URLs of the nodes, or the address of one store.
        began_ns: The start of the run, on CLOCK_BOOTTIME.
        history: The path of the client's history file.
        rate: The speed of the client's clock relative to real time.
        mutant: The name of a bug of `list_mutants` to plant in the client.
    """

    seed: int
    workload: str
    urls: list[str]
    began_ns: int
    backend: str = ""
    """The socket of the payment backend, under the `once` workload."""
    name: str = ""
    history: str = ""
    rate: float = 1.0
    mutant: str = ""

    def to_json(self) -> str:
        """Return the specification as the JSON argument of the client process."""
        return json.dumps(asdict(self))


THINK_AND_WORK_MS = (5, 100)
"""The range of think times and work times. They are short, so that a run does many operations in little real time."""
OVERSTAY_CHANCE = 0.03
"""The probability that a holder outlasts its lease. It is lower than in the simulator, where waiting for an expiry is free."""


LONG_WORK_MS = (400, 1000)
"""The work times of `hot-key` on a store. They exceed a failover, so the old holder still works when the replica takes over."""


def live_workload_parameters(workload: str, seed: int, *, on_store: bool) -> WorkloadParameters:
    """Return the workload parameters for a live run, which every process derives identically from the seed."""
    if workload == long_lived.LONG_LIVED:
        return long_lived.PARAMETERS
    mix = workloads.make(workload, Rng(seed, "live workload"))
    mix = replace(mix, think_ms=THINK_AND_WORK_MS, overstay=OVERSTAY_CHANCE)
    if workload not in workloads.LEDGER_KEYS:
        is_long = on_store and workload == "hot-key"
        mix = replace(mix, work_ms=LONG_WORK_MS if is_long else THINK_AND_WORK_MS)
    return mix.for_store() if on_store else mix


def list_mutants(store: StoreAddress) -> Mapping[str, Callable[[], None]]:
    """Return the functions that plant a bug in a client of `store`, by name."""
    return redis_mutants.BY_NAME if store.capabilities.store == REDIS.store else sql_mutants.BY_NAME


async def _work(client: LiveClient, backend: str, history: Path, *, is_on_sql: bool) -> None:
    """Run the workload until its callers are told to end, and then stay idle."""
    if client.mix.name == long_lived.LONG_LIVED:
        await long_lived.Callers(client, has_records=is_on_sql).run()
    elif backend:
        with shorten_payment_waits(client.mix):
            await Worker(client, LiveProcess(backend, history.parent)).run()
    else:
        await workloads.run_workload(client)
    history.with_suffix(IDLE_SUFFIX).touch()
    await asyncio.Event().wait()


async def run_client(specification: ClientSpecification) -> NoReturn:
    """Run the workload until SIGTERM, then close the history and exit the process.

    The exit skips all cleanup: a cancelled task would release its lock, and that request would be missing from the history.
    """
    store = parse_store_address(specification.urls)
    if store is not None and specification.mutant:
        list_mutants(store)[specification.mutant]()
    ended = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, ended.set)
    world = RunClock(specification.began_ns)
    path = Path(specification.history)
    history = PersistentHistory(path)
    if store is not None and store.capabilities.store in fast_grants.STORES:
        fast_grants.start_recording(path)
    on_store = store is not None
    mix = live_workload_parameters(specification.workload, specification.seed, on_store=on_store)
    client = LiveClient(
        specification.name,
        world=world,
        urls=specification.urls,
        history=history,
        mix=mix,
        rng=Rng(specification.seed, specification.name),
        ledger_services=create_shop(mix, path.parent, specification.seed),
        rate=specification.rate,
        accepts_work=lambda: not path.with_name(END_CALLERS_FILE).exists(),
    )
    is_on_sql = store is not None and store.capabilities.store in SQL_STORES
    working = asyncio.ensure_future(_work(client, specification.backend, path, is_on_sql=is_on_sql))
    ending = asyncio.ensure_future(ended.wait())
    try:
        await asyncio.wait({working, ending}, return_when=asyncio.FIRST_COMPLETED)
    except asyncio.CancelledError:  # an injected SIGTERM: the worker releases its locks first
        await asyncio.wait({working})
        await client.aclose()
        raise
    client.flush_history()
    history.close(world.now)
    error = working.exception() if working.done() else None
    if error is not None:  # a bug in the harness
        traceback.print_exception(error)
    os._exit(error is not None)


if __name__ == "__main__":
    asyncio.run(run_client(ClientSpecification(**json.loads(sys.argv[1]))))
