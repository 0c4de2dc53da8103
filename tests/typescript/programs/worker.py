"""The Python twin of `worker.mjs`."""

import asyncio
import json
import os
import sys

import aiohttp

import holdfast

CHARGES = os.environ["PROVIDER_URL"] + "/charges"
hf = holdfast.connect(ttl=4)


class CardDeclined(Exception):
    pass


async def find_charge(payment: str, amount: int):
    async with aiohttp.request("GET", CHARGES, params={"payment": payment}) as response:
        response.raise_for_status()
        return next(iter(await response.json()), holdfast.NOT_DONE)


@hf.once(
    "payments/{payment}/collect", recover=find_charge, final=CardDeclined, keep=True, verify=True
)
async def collect(payment: str, amount: int) -> dict:
    headers = {"Idempotency-Key": holdfast.current_grant().idempotency_key}
    order = {"payment": payment, "amount": amount}
    async with aiohttp.request("POST", CHARGES, json=order, headers=headers) as response:
        if response.status == 402:
            raise CardDeclined(await response.text())
        response.raise_for_status()
        return await response.json()


async def handle(number, message):
    try:
        if "reconcile" in message:
            reports = await hf.reconcile(collect, older_than=0)
            outcome = {"result": {each.key: each.outcome for each in reports.keys}}
        else:
            outcome = {"result": await collect(**message)}
    except CardDeclined as error:
        outcome = {"declined": str(error)}
    except (holdfast.HoldfastError, aiohttp.ClientError) as error:
        outcome = {"error": repr(error)}
    sys.stdout.write(json.dumps([number, outcome]) + "\n")
    sys.stdout.flush()


async def main():
    async with hf, asyncio.TaskGroup() as tasks:
        while line := await asyncio.to_thread(sys.stdin.readline):
            tasks.create_task(handle(*json.loads(line)))


asyncio.run(main())
