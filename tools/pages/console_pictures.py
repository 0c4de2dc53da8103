"""Take the screenshot for docs/operations/operators.md, on a cluster with deadlocks, stuck holders and keys in doubt.

    .venv/bin/python tools/pages/console_pictures.py [DIRECTORY]

It needs Chromium and takes a minute. With DIRECTORY, it instead saves screenshots of every screen there, in the light theme, the
dark theme and at phone size, for reviewing changes to the console.
"""

from __future__ import annotations

import asyncio
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Final

ROOT: Final = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "tests"))

import holdfast  # noqa: E402
from coordinator.console.browsing import chromium  # noqa: E402
from coordinator.console.payments import OWNER, leave_one_of_each  # noqa: E402
from coordinator.console.scene import HOSTILE, Scene  # noqa: E402
from holdfast_coordinator.local_cluster import LocalCluster  # noqa: E402

if TYPE_CHECKING:
    from playwright.async_api import Browser, Page

WIDE: Final = (1120, 800)
PHONE: Final = (390, 844)
LOOKS: Final = {"light": (WIDE, "light"), "dark": (WIDE, "dark"), "phone": (PHONE, "light")}
SCREENS: Final = {
    "frozen": "#/lock/payments%2F2292",
    "locks": "#/locks",
    "slow": "#/lock/payments%2F2291",
    "waits": "#/lock/reports%2Fnightly",
    "deadlock": "#/lock/stock%2Fblue",
    "in-doubt": "#/lock/refunds%2Fin-doubt",
    "done": "#/lock/refunds%2Fdone",
    "declined": "#/lock/payments%2F1236%2Fcollect",
    "pending": "#/lock/payments%2F12345%2Fcollect",
    "below": "#/lock/payments%2F1234",
    "free": "#/lock/free",
    "late-write": "#/lock/payments%2F2290",
    "sessions": "#/sessions",
    "closed": "#/closed",
    "cluster": "#/cluster",
}
DOCUMENTED_SIZE: Final = (1000, 440)

FROZEN_TTL_MS: Final = 80_000
"""The lease of the simulated frozen client. The console shows that client as silent after half of this time."""


async def trouble(scene: Scene) -> None:
    await scene.frozen_holder("payments/2292", FROZEN_TTL_MS)
    holder = await scene.slow_holder("payments/2291", waiters=5, usual_seconds=0.9)
    report = await scene.program("nightly report on eu-1")
    await report.lock("reports/nightly", context="sum up")
    report.wait_for("payments/2291", context="sum up")
    await scene.deadlock("stock/blue", "stock/red")
    await scene.closed_keys("refunds")
    async with holdfast.connect(scene.url, owner=OWNER) as hf:
        await leave_one_of_each(hf, "payments")
    await scene.late_write("payments/2290")
    for number in range(12):
        mail = await scene.program(f"mail worker {number}")
        await mail.lock(f"mail/batch-{number + 400}")
    await holder.lock(HOSTILE)


async def opened(browser: Browser, url: str, size: tuple[int, int], scheme: str) -> Page:
    width, height = size
    page = await browser.new_page(
        viewport={"width": width, "height": height},
        color_scheme="dark" if scheme == "dark" else "light",
    )
    page.on("pageerror", lambda error: print(f"error: {error}", file=sys.stderr))
    await page.goto(f"{url}/ui/")
    return page


async def show(page: Page, screen: str) -> None:
    await page.evaluate("where => { location.hash = where }", SCREENS[screen])
    await page.get_by_text("Loading…").wait_for(state="hidden")
    await page.wait_for_timeout(300)


async def every_screen(browser: Browser, url: str, directory: Path) -> None:
    for look, (size, scheme) in LOOKS.items():
        page = await opened(browser, url, size, scheme)
        for name in SCREENS:
            await show(page, name)
            await page.screenshot(path=directory / f"{name}-{look}.png", full_page=True)
        await show(page, "slow")
        await page.get_by_role("button", name="by force").first.click()
        await page.screenshot(path=directory / f"force-{look}.png")
        await page.close()


async def documented(browser: Browser, url: str) -> None:
    page = await opened(browser, url, DOCUMENTED_SIZE, "light")
    await show(page, "locks")
    await page.screenshot(path=ROOT / "docs" / "operations" / "console-locks.png")
    await page.close()


async def main(directory: Path | None) -> None:
    with tempfile.TemporaryDirectory() as data:
        async with LocalCluster(Path(data)) as cluster, Scene(cluster.url("n1")) as scene:
            await trouble(scene)
            await asyncio.sleep(FROZEN_TTL_MS / 1000 * 0.55)
            async with chromium() as browser:
                if directory is None:
                    await documented(browser, cluster.url("n1"))
                else:
                    await every_screen(browser, cluster.url("n1"), directory)


if __name__ == "__main__":
    wanted = Path(sys.argv[1]) if len(sys.argv) > 1 else None
    if wanted is not None:
        wanted.mkdir(parents=True, exist_ok=True)
    asyncio.run(main(wanted))
