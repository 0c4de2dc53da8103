"""A `once` handler for the client of an earlier release, whose source is in PYTHONPATH: `older_worker.py ADDRESS ORDER...`.

It gives each order to each variant of the handler, and prints as JSON what the calls returned and for which orders the body ran.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
from typing import Any

import holdfast

TEMPLATE = "payments/{order}"
AMOUNT = 5


async def find(order: str, amount: int) -> Any:
    return "found by once"


async def miss(order: str, amount: int) -> Any:
    return holdfast.NOT_DONE


async def main(address: str, *orders: str) -> None:
    is_older = holdfast.__file__.startswith(os.environ["PYTHONPATH"])
    assert is_older, f"{holdfast.__file__} is not of an earlier release"
    sent: list[str] = []
    returned: dict[str, list[object]] = {order: [] for order in orders}
    raised: dict[str, list[str]] = {order: [] for order in orders}

    async def collect(order: str, amount: int):
        sent.append(order)
        if order == "timeout":
            raise TimeoutError
        return f"once-{order}"

    async def note(order: str, call: Any) -> None:
        try:
            result = await call
        except (holdfast.HoldfastError, TimeoutError) as error:
            raised[order].append(type(error).__name__)
        else:
            returned[order] += [] if result is holdfast.NOT_DONE else [result]

    async with holdfast.connect(address, timeout=60.0) as client:
        has_lookups = hasattr(client, "settle")
        handlers = [client.once(TEMPLATE)(collect)]
        handlers += [client.once(TEMPLATE, recover=each)(collect) for each in (miss, find)]
        if has_lookups:  # this one accepts any digest
            handlers.append(client.once(TEMPLATE, recover=miss, payload=())(collect))
        for order in orders:
            for handler in handlers[: 1 if order == "timeout" else None]:
                await note(order, handler(order, AMOUNT))
                if has_lookups and handler is not handlers[0]:
                    await note(order, client.settle(handler, order, AMOUNT))
        for handler in handlers[1:] if has_lookups and "timeout" not in orders else ():
            await client.reconcile(handler, older_than=0, reopen_after=0, rerun=True)
    sys.stdout.write(json.dumps({"sent": sent, "returned": returned, "raised": raised}))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
