"""Holdfast clients that acquire a lock only when they are told to.

The first line on standard input is the cluster's address in JSON. Each later line is the number of a client, which is created
if it is new. It acquires and releases a new key, and the response is the seconds until the grant.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
from time import perf_counter

import uvloop

import holdfast


async def serve() -> None:
    """Respond to each line of the input, and exit at its end."""
    address = json.loads(sys.stdin.readline())
    tls = holdfast.tls_context(ca_file=address["ca"])
    clients: dict[int, holdfast.AsyncClient] = {}
    print("null", flush=True)
    while line := await asyncio.to_thread(sys.stdin.readline):
        number = int(line)
        if number not in clients:
            clients[number] = holdfast.connect(
                address["endpoints"], token=address["token"], tls=tls
            )
        lock = clients[number].lock(f"customers/{os.urandom(16).hex()}")
        asked = perf_counter()
        async with lock:
            seconds = perf_counter() - asked
        print(seconds, flush=True)
    os._exit(0)


if __name__ == "__main__":
    uvloop.run(serve())
