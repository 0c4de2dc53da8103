"""One client of a live run as a process: `python -m holdfast_jepsen.live.worker SPECIFICATION`, a JSON object.

It works until it is told to end (SIGTERM), or killed. It knows its workload, the nodes, and the file of its history.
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
from typing import TYPE_CHECKING, NoReturn

from holdfast.stores.address import parse_store_address
from holdfast_jepsen.live.client import KeptHistory, LiveClient, RealWorld
from holdfast_jepsen.live.ledger import shop_for
from holdfast_jepsen.live.payments import LiveProcess
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.workload import catalog as workloads
from holdfast_jepsen.workload.once.worker import Worker

if TYPE_CHECKING:
    from holdfast_jepsen.workload.parameters import Mix


@dataclass(frozen=True, slots=True)
class Specification:
    """`urls`: of the nodes, or of one store. `began_ns`: when the run began, on CLOCK_BOOTTIME. `rate`: how fast the clock of the
    client runs."""

    name: str
    seed: int
    workload: str
    urls: list[str]
    began_ns: int
    history: str
    rate: float = 1.0
    backend: str = ""
    """The socket of the payment backend, under the `once` workload."""

    def to_json(self) -> str:
        """For the command line of the process."""
        return json.dumps(asdict(self))


PACE_MS = (5, 100)
"""Thinking and working: real time is dear, so every client is a busy one."""
OVERSTAY = 0.03
"""Fewer than in the simulator, where it costs nothing to wait for a lease."""


LONG_WORK_MS = (400, 1000)
"""With the one lock of another store: longer than it takes a replica to take over, so that whoever held it is still at work."""


def mix_of(workload: str, seed: int, *, on_store: bool) -> Mix:
    """The same for every process of a run."""
    mix = workloads.make(workload, Rng(seed, "live workload"))
    mix = replace(mix, think_ms=PACE_MS, overstay=OVERSTAY)
    if workload not in workloads.LEDGER_KEYS:
        is_long = on_store and workload == "hot-key"
        mix = replace(mix, work_ms=LONG_WORK_MS if is_long else PACE_MS)
    return mix.on_store() if on_store else mix


async def work(specification: Specification) -> NoReturn:
    """Until the process is told to end. It ends here, at once: a task that is cancelled gives its hold back, and what is sent after
    the last line of the history would be in none."""
    ended = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, ended.set)
    world = RealWorld(specification.began_ns)
    path = Path(specification.history)
    history = KeptHistory(path)
    on_store = parse_store_address(specification.urls) is not None
    mix = mix_of(specification.workload, specification.seed, on_store=on_store)
    client = LiveClient(
        specification.name,
        world=world,
        urls=specification.urls,
        history=history,
        mix=mix,
        rng=Rng(specification.seed, specification.name),
        shop=shop_for(mix, path.parent, specification.seed),
        rate=specification.rate,
    )
    if specification.backend:
        worker = Worker(client, LiveProcess(specification.backend, path.parent))
        working = asyncio.ensure_future(worker.run())
    else:
        working = asyncio.ensure_future(workloads.work(client))
    ending = asyncio.ensure_future(ended.wait())
    try:
        await asyncio.wait({working, ending}, return_when=asyncio.FIRST_COMPLETED)
    except asyncio.CancelledError:  # an injected SIGTERM: the worker releases its locks first
        await asyncio.wait({working})
        await client.aclose()
        raise
    client.keep()
    history.close(world.now)
    broken = working.exception() if working.done() else None
    if broken is not None:  # a fault of the harness
        traceback.print_exception(broken)
    os._exit(broken is not None)


def main() -> None:
    """Of the process."""
    asyncio.run(work(Specification(**json.loads(sys.argv[1]))))


if __name__ == "__main__":
    main()
