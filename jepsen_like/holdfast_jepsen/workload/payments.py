"""Workers that collect payments: what the lock is for. Each message may come twice, and names a customer whose key is locked.

    take a message, acquire the customer's key, raise the ledger's floor, look whether the payment is captured,
    ask the provider (time passes), capture, release, settle the message

Rule: a worker looks at its deadline before it asks the provider, and never between that and the capture: a process can be stopped
after any look. So the fence has to do what the lock cannot.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, cast

if TYPE_CHECKING:
    from holdfast.client import AsyncClient
    from holdfast_jepsen.workload.client import Client, Hold
    from holdfast_jepsen.workload.ledger import Message, Shop


async def one_message(client: Client, library: AsyncClient) -> None:
    """Take a message, and collect what it says."""
    shop = cast("Shop", client.shop)
    message = shop.messages.take(client.true_time)
    if await _collect(client, library, shop, message):
        shop.messages.settle(message)


async def _collect(client: Client, library: AsyncClient, shop: Shop, message: Message) -> bool:
    """Whether the message is done with. If not, the queue brings it again."""
    mix, rng = client.mix, client.rng
    is_done = False

    async def body(hold: Hold) -> None:
        nonlocal is_done
        if not hold.trusts() or await shop.raise_floor(client, message.key, hold.token) != "ok":
            return
        is_done = await shop.is_captured(client, message.payment)
        if not is_done and hold.trusts():
            work_ms = rng.between(*mix.work_ms)
            await asyncio.sleep(work_ms / 1000)  # the provider; no look afterwards
            is_done = await shop.capture(client, message, hold.token) != "stale"

    await client.hold(library, (message.key,), body, wait_ms=rng.choice(mix.waits_ms))
    return is_done
