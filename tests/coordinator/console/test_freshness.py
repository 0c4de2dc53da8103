"""Tests that the consoles state the true age of their data, keep the last known state, and blame no holder for their own delay."""

from __future__ import annotations

import re
from signal import SIGCONT, SIGSTOP

import pytest
from playwright.async_api import expect

from coordinator.console.scene import Scene
from coordinator.console.store_scene import Workers, serve
from kit.waiting import until

pytestmark = [
    pytest.mark.timeout(240),  # the first one starts the browser
    pytest.mark.asyncio(loop_scope="session"),
]

POLL_MS = 2000
TWO_HOURS_AGO = re.compile(r", 2 h (\d min )?ago")
STORE_DOWN = {"status": 503, "json": {"code": "store_unavailable", "detail": "it has stopped"}}
RECORD_TEXTS = """() => {
    window.texts = [];
    const record = () => window.texts.push(document.body.innerText);
    new MutationObserver(record).observe(document.body, { subtree: true, childList: true, characterData: true });
}"""


@pytest.fixture
def address(tmp_path):
    return f"sqlite:///{tmp_path / 'locks.db'}"


async def leave_in_doubt(client, key):
    async def time_out() -> None:
        raise TimeoutError

    with pytest.raises(TimeoutError):
        await client.once(key)(time_out)()


async def open_screen(page, route):
    await page.evaluate("route => { location.hash = route }", route)


@pytest.mark.release
async def test_screens_keep_their_age_and_last_state_while_the_store_is_down(address, page):
    async with Workers(address) as workers, serve(address, can_change=True) as console:
        await workers.hold("the holder", "held")
        await leave_in_doubt(await workers.connect("the payer"), "doubtful")
        await page.clock.install()
        await page.goto(console.link("/lock/doubtful"))
        await expect(page.get_by_role("button", name="Resolve").first).to_be_visible()
        await open_screen(page, "/locks")
        await expect(page.locator("tbody")).to_contain_text("the holder")
        await page.route("**/v1/**", lambda route: route.fulfill(**STORE_DOWN))
        outage = page.locator(".notice", has_text="The store cannot be read")
        await expect(outage).to_be_visible()
        await page.clock.fast_forward("02:00:00")

        await open_screen(page, "/lock/doubtful")
        await expect(page.locator(".verdict")).to_contain_text("In doubt")
        await expect(page.locator(".verdict")).to_contain_text("at the last update")
        await expect(outage).to_contain_text(TWO_HOURS_AGO)
        await expect(page.get_by_role("button", name="Resolve")).to_have_count(0)
        await open_screen(page, "/closed")
        await expect(page.get_by_text("no data from before the outage")).to_be_visible()
        await open_screen(page, "/locks")
        await expect(page.locator("tbody")).to_contain_text("the holder")
        await expect(outage).to_contain_text(TWO_HOURS_AGO)
        await expect(page.get_by_text("1 key is in doubt")).to_be_visible()
        await page.get_by_label("Find locks").fill("other")
        await expect(outage).to_contain_text(re.compile("earlier search.*, 2 h "))

        await page.unroute("**/v1/**")
        await expect(page.locator(".state")).to_contain_text("live")


async def test_store_that_hangs_is_stale_within_two_polls(address, page):
    async with Workers(address) as workers, serve(address) as console:
        await workers.hold("the holder", "held")
        await page.clock.install(time=0)
        await page.clock.pause_at(3600)  # so that every answer comes at once, on any machine
        await page.goto(console.link())
        await expect(page.locator("tbody")).to_contain_text("alive")
        await page.route("**/v1/**", lambda route: None)  # never answered
        await page.clock.run_for(2 * POLL_MS)
        await expect(page.locator(".state")).to_contain_text("no response")
        await expect(page.locator("tbody")).to_contain_text("unknown")


@pytest.mark.parametrize("route", ["/locks", "/lock/held"])
async def test_healthy_holder_is_alive_although_the_data_is_older_than_its_lease(
    address, page, route
):
    async with Workers(address) as workers, serve(address) as console:
        await workers.hold("the holder", "held")
        await page.clock.install()
        await page.goto(console.link(route))
        await expect(page.locator("main")).to_contain_text("alive")
        await page.evaluate(RECORD_TEXTS)

        async def age_data():
            """Let more time pass between two polls than the lease lasts, as a slow store does. Return all that was shown."""
            await page.clock.fast_forward(700_000)
            return await page.evaluate("window.texts.join()")

        shown = await until(age_data, lambda shown: re.search("sqlite: read .* ago", shown))
        assert not re.search("lease has ended|silent|0 ms left", shown)


@pytest.mark.release
async def test_hold_has_one_time_after_a_lost_quorum(new_cluster, page):
    async with new_cluster() as cluster, Scene(cluster.url("n1")) as scene:
        await (await scene.program("survivor", 600_000)).lock("kept")
        await page.goto(f"{cluster.url('n1')}/ui/#/lock/kept")
        await expect(page.locator(".verdict")).to_contain_text("survivor has held it")
        for name in ("n2", "n3"):
            cluster.signal(name, SIGSTOP)
        try:
            cut_off = page.locator(".notice", has_text="n1 is cut off")
            for route in ("/lock/kept", "/cluster", "/locks", "/lock/kept"):
                await open_screen(page, route)
                await expect(cut_off).to_contain_text(re.compile(r", ([5-9]\.\d|\d\d) s ago"))
        finally:
            for name in ("n2", "n3"):
                cluster.signal(name, SIGCONT)
        await expect(page.locator(".verdict")).to_contain_text("without a quorum")
        text = await page.locator("main").inner_text()
        time = re.search(r"has held it for ([^,]+),", text)[1]
        assert f"held for {time}, not counting any time without a quorum" in text
        assert re.search(rf"\s{time}\s+still held", text)


@pytest.mark.release
async def test_node_that_hangs_is_not_shown_as_live_or_as_the_leader(new_cluster, page):
    async with new_cluster(nodes=1) as cluster:
        await page.goto(f"{cluster.url('n1')}/ui/#/cluster")
        await expect(page.locator(".state")).to_contain_text("live")
        cluster.signal("n1", SIGSTOP)
        await expect(page.locator(".state")).to_contain_text("no response")
        await expect(page.get_by_role("row", name="n1")).to_contain_text("was leader")
        await expect(page.locator(".notice", has_text="not responding")).to_contain_text(
            re.compile(r", [\d.]+ s ago")
        )
