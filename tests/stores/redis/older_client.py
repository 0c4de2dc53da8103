"""A client of an earlier release, whose source is in PYTHONPATH: `older_client.py ADDRESS`.

It holds `other`, waits for `k` and prints how the previous hold ended. When it has lost `other`, it locks `k` once more.
"""

from __future__ import annotations

import asyncio
import os
import sys

import holdfast


def report(line: str) -> None:
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


async def main(address: str) -> None:
    assert holdfast.__file__.startswith(os.environ["PYTHONPATH"]), holdfast.__file__
    async with asyncio.timeout(60), holdfast.connect(address, ttl=6.0) as client:
        other_is_lost = asyncio.Event()
        await client.lock("other", on_lost=lambda *_: other_is_lost.set()).acquire()
        grant = await client.lock("k", wait=None, context="older").acquire()
        report(grant.previous.ended)
        await other_is_lost.wait()
        async with client.lock("k") as grant:
            report(grant.previous.ended)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
