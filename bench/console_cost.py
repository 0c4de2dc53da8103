"""What the console costs: the first view of a cluster with many locks, and what open pages take from the node that serves them.

    .venv/bin/python bench/console_cost.py [--locks 100000] [--pages 10] [--seconds 20]

Needs Chromium. CPU time hardly depends on other load; the time of the first view does. The pages are in sight and not left alone
for a minute, so they ask at their full rate.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

ROOT: Final = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT / "tests"))

from measuring import cpu_seconds, family, resident_mib, say  # noqa: E402

from coordinator.console.browsing import chromium  # noqa: E402
from coordinator.console.scene import Scene  # noqa: E402
from holdfast_coordinator.local_cluster import LocalCluster  # noqa: E402

if TYPE_CHECKING:
    from playwright.async_api import Browser

SETTLE_SECONDS: Final = 15.0
VIEWS: Final = 5
SCREENS: Final = {"the list of locks": "#/locks", "one lock": "#/lock/bulk%2F7"}


async def first_view(browser: Browser, url: str) -> tuple[float, int]:
    """Seconds from an empty browser to the first row of the list, and the bytes that came over the wire."""
    context = await browser.new_context()
    page = await context.new_page()
    network = await context.new_cdp_session(page)
    await network.send("Network.enable")
    sizes: list[int] = []

    def count(event: dict[str, Any]) -> None:
        sizes.append(int(event["encodedDataLength"]))

    network.on("Network.loadingFinished", count)
    began = time.perf_counter()
    await page.goto(f"{url}/ui/")
    await page.locator("tbody tr").first.wait_for()
    took = time.perf_counter() - began
    await context.close()
    return took, sum(sizes)


async def cost(browser: Browser, url: str, pid: int, pages: int, seconds: float) -> None:
    """Prints what a page on each of the screens costs."""
    await asyncio.sleep(seconds / 4)
    before = cpu_seconds([pid])
    await asyncio.sleep(seconds)
    idle = (cpu_seconds([pid]) - before) / seconds
    print(f"without a page the node takes {idle:.2%} of a core, {resident_mib(pid):.0f} MiB")
    for name, where in SCREENS.items():
        contexts = [await browser.new_context() for _ in range(pages)]
        for context in contexts:
            await (await context.new_page()).goto(f"{url}/ui/{where}")
        await asyncio.sleep(seconds / 4)
        before = cpu_seconds([pid])
        await asyncio.sleep(seconds)
        each = ((cpu_seconds([pid]) - before) / seconds - idle) / pages
        print(
            f"an open page ({name}): {each:.3%} of a core; with {pages}: {resident_mib(pid):.0f} MiB"
        )
        for context in contexts:
            await context.close()


async def main(options: argparse.Namespace) -> None:
    with tempfile.TemporaryDirectory() as data:
        async with LocalCluster(Path(data)) as cluster, Scene(cluster.url("n1")) as scene:
            holder = await scene.program("bulk import", 600_000)
            await holder.lock_many([f"bulk/{number}" for number in range(options.locks)])
            say("the locks are held")
            await asyncio.sleep(SETTLE_SECONDS)
            async with chromium() as browser:
                before = cpu_seconds(family([os.getpid()]))
                views = [await first_view(browser, cluster.url("n1")) for _ in range(VIEWS)]
                spent = (cpu_seconds(family([os.getpid()])) - before) / VIEWS
                took, size = sorted(views)[VIEWS // 2]
                print(f"first view of {options.locks} locks, median of {VIEWS}: {took:.2f} s")
                print(f"CPU time of a view: {spent:.2f} s; over the wire: {size / 1000:.0f} kB")
                await cost(
                    browser, cluster.url("n1"), cluster.pid("n1"), options.pages, options.seconds
                )


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--locks", type=int, default=100_000)
parser.add_argument("--pages", type=int, default=10)
parser.add_argument("--seconds", type=float, default=20)
asyncio.run(main(parser.parse_args()))
