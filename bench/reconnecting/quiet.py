"""The latency of a quiet client, which may stay on a follower: of its very first acquire, and of its rare later ones.

All clusters run throughout. In each pass, every client acquires once, and the contenders take turns at each acquire.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Mapping, Sequence
from typing import Final

from measuring import FOLDER, percentile

from reconnecting.client_process import start_client_process
from reconnecting.service import Service

CLIENTS: Final = 90
"""Each starts at a random node, so about sixty start at a follower."""
RARE_PASSES: Final = 3
PAUSE_SECONDS: Final = 0.025
"""After each acquire, for what a client then does in the background, such as a move to the leader. A pass then takes 6 s."""
WARM_UP_CLIENTS: Final = range(-10, 0)
"""Their acquires are not measured. They make the client's process and every node import what they need."""


def summarize_latencies(seconds: Sequence[float]) -> dict[str, float]:
    """Return the percentiles in milliseconds."""
    ordered = sorted(seconds)
    return {
        "samples": len(ordered),
        "p50_ms": round(1000 * percentile(ordered, 0.5), 2),
        "p90_ms": round(1000 * percentile(ordered, 0.9), 2),
    }


async def measure_quiet_clients(
    services: Mapping[str, Service], clients: int = CLIENTS
) -> dict[str, dict[str, dict[str, float]]]:
    """Return the latencies of the `first` and of `rare` acquires, for each contender."""
    command = (sys.executable, str(FOLDER / "drivers" / "quiet_clients.py"))
    async with contextlib.AsyncExitStack() as stack:
        asks = {}
        for name, service in services.items():
            starting = start_client_process(command, service.client_environment)
            _, asks[name] = await stack.enter_async_context(starting)
            await asks[name](service.address)

        async def run_pass(numbers: Sequence[int]) -> dict[str, list[float]]:
            latencies: dict[str, list[float]] = {name: [] for name in asks}
            for number in numbers:
                for name in reversed(asks) if number % 2 else asks:
                    latencies[name].append(await asks[name](number))
                    await asyncio.sleep(PAUSE_SECONDS)
            return latencies

        await run_pass(WARM_UP_CLIENTS)
        passes = {
            "first": await run_pass(range(clients)),
            "rare": await run_pass([*range(clients)] * RARE_PASSES),
        }
    return {
        kind: {name: summarize_latencies(seconds) for name, seconds in latencies.items()}
        for kind, latencies in passes.items()
    }
