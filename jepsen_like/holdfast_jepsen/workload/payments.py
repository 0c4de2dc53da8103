"""The payment worker of the ledger workloads. A message may be delivered twice, and names the customer key to lock.

For each message, the worker locks the customer's key, tells the ledger to reject lower fencing tokens, and checks whether the
payment is already captured. It then calls the payment provider (which takes time), captures the payment in the ledger, releases
the lock and acknowledges the message.

A worker checks its lease before it calls the provider, and deliberately not again before the capture. A process can stall after
any check, so only the fencing token can stop a late write.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

if TYPE_CHECKING:
    from holdfast.api.asynchronous import AsyncClient
    from holdfast_jepsen.workload.client import Client, Hold
    from holdfast_jepsen.workload.ledger import LedgerServices


async def process_message(client: Client, library: AsyncClient) -> None:
    """Take one message from the queue, capture its payment under its customer's lock, and acknowledge it if that succeeded."""
    shop = cast("LedgerServices", client.ledger_services)
    message = shop.messages.take(client.true_time)
    mix, rng = client.mix, client.rng
    is_done = False

    async def body(hold: Hold) -> None:
        nonlocal is_done
        if (
            hold.grant.remaining() <= 0.0
            or await shop.raise_floor(client, message.key, hold.token) != "ok"
        ):
            return
        is_done = await shop.is_captured(client, message.payment)
        if not is_done and hold.grant.remaining() > 0.0:
            await client.work()  # The provider call, with no lease check after it.
            is_done = await shop.capture(client, message, hold.token) != "stale"

    await client.hold(library, (message.key,), body, wait_ms=rng.choice(mix.waits_ms))
    if is_done:
        shop.messages.acknowledge(message)
