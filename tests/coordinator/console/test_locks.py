"""Tests of finding and inspecting locks in the web console."""

from __future__ import annotations

import asyncio

import pytest
from playwright.async_api import expect

from coordinator.console.scene import HOSTILE

pytestmark = [
    pytest.mark.timeout(240),  # the first one starts the cluster and the browser
    pytest.mark.asyncio(loop_scope="session"),
]


async def test_overview_links_to_a_page_showing_holder_and_waiters_of_a_contended_lock(
    cluster, scene, page
):
    await scene.slow_holder("payments/1", waiters=3)
    await page.goto(cluster.url("n2"))
    await page.get_by_role("link", name="payments/1", exact=True).click()
    verdict = page.locator(".verdict")
    await expect(verdict).to_contain_text("payments worker 7 on eu-3 has held it for")
    await expect(verdict).to_contain_text("and is alive")
    await expect(page.get_by_role("heading", name="Queue: 3 waiting")).to_be_visible()


async def test_focused_content_area_has_no_outline(cluster, scene, page):
    """After navigation, the web console focuses its main content area for the benefit of screen readers.

    That area must not get a focus outline, which would make it look like a control.
    """
    await (await scene.program("anybody")).lock("frame/1")
    await page.goto(f"{cluster.url('n1')}/ui/")
    await page.get_by_role("link", name="Cluster").press("Enter")
    await expect(page.locator("#content")).to_be_focused()
    await expect(page.locator("#content")).to_have_css("outline-style", "none")


async def test_markup_in_lock_name_is_rendered_as_text(cluster, scene, page):
    dialogs: list[str] = []
    page.on("dialog", lambda dialog: dialogs.append(dialog.message))
    await (await scene.program(HOSTILE + "o" * 150)).lock(HOSTILE, context=HOSTILE[:40])
    await page.goto(f"{cluster.url('n1')}/ui/")
    await page.get_by_role("link", name=HOSTILE).first.click()
    await expect(page.get_by_role("heading", level=1)).to_have_text(HOSTILE)
    await page.reload()
    await expect(page.get_by_role("heading", level=1)).to_have_text(HOSTILE)
    await expect(page.locator(".verdict .headline")).to_contain_text(HOSTILE)
    assert await page.locator("img").count() == 0
    assert dialogs == []
    await page.set_viewport_size({"width": 320, "height": 640})
    await expect(page.get_by_text("still held")).to_be_visible()
    await page.get_by_role("button", name="End this hold").click()
    wider = "['html', 'dialog'].map(document.querySelector, document).map(one => one.scrollWidth - one.clientWidth)"
    assert await page.evaluate(wider) == [0, 0]


@pytest.mark.release
async def test_console_lists_most_contended_lock_first_and_searches_ten_thousand_locks(
    cluster, scene, page
):
    holder = await scene.program("bulk import", 120_000)
    await holder.lock_many([f"bulk/{number:05}" for number in range(10_000)])
    crowd = await scene.program("crowd", 120_000)
    for number in range(500):
        crowd.wait_for("bulk/07777", context=str(number))
    await page.goto(f"{cluster.url('n1')}/ui/")
    first = page.get_by_role("row").nth(1)
    await expect(first).to_contain_text("bulk/07777")
    await expect(first).to_contain_text("500")
    await page.keyboard.press("/")
    await page.keyboard.type("bulk/0999", delay=150)  # the page is drawn anew meanwhile
    await expect(page.get_by_role("row")).to_have_count(11)
    await page.get_by_role("link", name="bulk/09995").click()
    await expect(page.locator(".verdict")).to_contain_text("bulk import has held it")


async def test_write_rejected_for_a_stale_fencing_token_is_shown_on_overview_and_lock_page(
    cluster, scene, page
):
    fence, highest = await scene.late_write("late/1")
    await page.goto(f"{cluster.url('n1')}/ui/")
    await page.locator(".news").get_by_role("link", name="late/1").click()
    refusal = page.locator(
        ".notice", has_text="A late write of payments worker 5 on eu-1 was refused"
    )
    await expect(refusal).to_contain_text(f"fence {fence}, after fence {highest}")
    await expect(refusal).to_contain_text("its message must be delivered again")
    row = page.get_by_role("row", name="payments worker 5")
    await expect(row).to_contain_text("late write refused")


@pytest.mark.release
async def test_lock_history_and_list_of_completed_keys_are_paginated(cluster, scene, page):
    holder = await scene.program("archivist")
    for number in range(16):
        await holder.release(await holder.lock("paged", context=f"turn {number:02}"))

    async def complete(number: int) -> None:
        done = {
            "token": await holder.lock(f"paged/{number:02}"),
            "result": "1",
            "retain_ms": 60_000,
        }
        await holder.post("locks/complete", {"session": holder.session, **done})

    await asyncio.gather(*map(complete, range(51)))
    await page.goto(f"{cluster.url('n1')}/ui/#/closed/paged%2F")
    await page.get_by_role("button", name="Next page").click()
    await expect(page.get_by_role("link", name="paged/")).to_have_text(["paged/50"])

    await page.goto(f"{cluster.url('n1')}/ui/#/lock/paged")
    await expect(page.get_by_text("history reaches back to")).to_be_visible()
    await page.get_by_role("button", name="Older holds").click()
    await expect(page.get_by_text("turn ")).to_have_text(["turn 00"])
    await page.get_by_label("Who held it at").fill("2020-01-07T09:30")
    await page.get_by_role("button", name="Show holds up to then").click()
    await expect(page.get_by_text("no holds of this lock up to then")).to_be_visible()
    await page.get_by_role("button", name="Newest holds").click()
    await expect(page.get_by_text("turn 15")).to_be_visible()
