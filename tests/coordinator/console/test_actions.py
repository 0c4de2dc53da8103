"""Tests that an operator's actions in the web console affect only the hold that was shown, and are recorded."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

import pytest
from playwright.async_api import expect

import holdfast
from coordinator.console.scene import HOSTILE

if TYPE_CHECKING:
    from playwright.async_api import Locator, Page

TABS_MAX = 8

pytestmark = [
    pytest.mark.timeout(240),  # the first one starts the cluster and the browser
    pytest.mark.asyncio(loop_scope="session"),
]


async def act(page: Page, button: str, verb: str) -> None:
    """Click `button` to open a dialog, fill in a reason and a name, and confirm with the button `verb`."""
    await page.get_by_role("button", name=button).first.click()
    dialog = page.get_by_role("dialog")
    await dialog.get_by_label("Reason").fill("its machine is gone")
    await dialog.get_by_label("Your name").fill("ada")
    await dialog.get_by_role("button", name=verb).click()


async def tab_to(target: Locator) -> None:
    """Press Tab until `target` has the focus, because the number of links before it varies."""
    for _ in range(TABS_MAX):
        await target.page.keyboard.press("Tab")
        if await target.evaluate("element => element === document.activeElement"):
            return
    pytest.fail(f"not reached with {TABS_MAX} times Tab")


async def test_force_release_of_frozen_holder_grants_next_waiter(cluster, scene, page):
    await scene.frozen_holder("frozen/1", ttl_ms=120_000)
    await page.goto(f"{cluster.url('n1')}/ui/#/lock/frozen%2F1")
    await expect(page.locator(".verdict")).to_contain_text("payments worker 3 on eu-1 has held it")
    await act(page, "End this hold by force", "End the hold")
    dialog = page.get_by_role("dialog")
    await expect(dialog).to_contain_text("has to refuse every fence below")
    await dialog.get_by_role("button", name="Close").click()
    await expect(page.locator(".verdict")).to_contain_text("payments worker 4 on eu-2 has held it")
    await expect(page.locator(".rows").last).to_contain_text("ended by force by ada: its machine")


async def test_force_release_from_an_outdated_dialog_does_not_release_the_next_holders_lock(
    cluster, scene, page
):
    holder = await scene.program("first")
    token = await holder.lock("repeat/1")
    await page.goto(f"{cluster.url('n1')}/ui/#/lock/repeat%2F1")
    await page.get_by_role("button", name="End this hold by force").click()
    await holder.release(token)
    await (await scene.program("second")).lock("repeat/1")
    dialog = page.get_by_role("dialog")
    await dialog.get_by_label("Reason").fill("hung")
    await dialog.get_by_label("Your name").fill("ada")
    await dialog.get_by_role("button", name="End the hold").click()
    await expect(dialog).to_contain_text("That hold has ended already. Nothing was changed.")
    await dialog.get_by_role("button", name="Cancel").click()
    await expect(page.locator(".verdict")).to_contain_text("second has held it")


async def test_deadlock_is_shown_and_resolved_by_force_releasing_one_lock(cluster, scene, page):
    await scene.deadlock("dead/one", "dead/other")
    await page.goto(f"{cluster.url('n1')}/ui/#/lock/dead%2Fone")
    await expect(page.locator(".verdict")).to_contain_text("Probably a deadlock")
    await expect(page.locator(".chain li")).to_have_count(3)
    await act(page, "End this hold by force", "End the hold")
    await page.get_by_role("dialog").get_by_role("button", name="Close").click()
    await expect(page.locator(".verdict")).to_contain_text("price import has held it")


async def test_operator_can_find_and_reopen_a_key_blocked_because_its_outcome_is_unknown(
    cluster, scene, page
):
    await scene.closed_keys("closed")
    await page.goto(f"{cluster.url('n1')}/ui/")
    await page.get_by_role("link", name="Show", exact=True).click()
    await expect(page.get_by_role("row").filter(has_text="closed/delayed")).to_contain_text(
        "in 9 min"
    )
    await page.get_by_label("Find closed keys").fill("closed/in")
    await expect(page.get_by_role("row").filter(has_text="closed/")).to_have_count(1)
    await expect(page.get_by_role("row").last).to_contain_text("refunds worker 1")
    await page.get_by_role("link", name="closed/in-doubt").click()
    await expect(page.locator(".verdict")).to_contain_text("In doubt")
    await expect(page.locator(".verdict .facts")).to_contain_text("refunds worker 1")
    await act(page, "Resolve as not done", "Resolve and reopen")
    await expect(page.get_by_role("dialog")).to_contain_text("The key is open.")
    await page.get_by_role("dialog").get_by_role("button", name="Close").click()
    await expect(page.locator(".verdict")).to_contain_text("Free.")


async def store_result(page: Page, button: str, result: str, outcome: str) -> None:
    """Click `button`, store `result` for two days in the dialog, and expect the message `outcome`."""
    await page.get_by_role("button", name=button).click()
    dialog = page.get_by_role("dialog")
    await expect(dialog.get_by_label("Result", exact=True)).to_be_focused()
    await dialog.get_by_label("Result", exact=True).fill(result)
    await dialog.get_by_label("Days to keep it").fill("2")
    await dialog.get_by_label("Reason").fill("charged")
    await dialog.get_by_label("Your name").fill("ada")
    await dialog.get_by_role("button", name="Store the result").click()
    await expect(dialog).to_contain_text(outcome)
    await dialog.get_by_role("button", name="Close").click()


@pytest.mark.release
async def test_operator_can_store_a_result_for_a_failed_run_once_job_and_then_correct_it(
    cluster, page
):
    async with holdfast.connect(cluster.url("n1")) as hf:

        @hf.once("attempt")
        async def collect() -> dict[str, str]:
            raise TimeoutError

        with pytest.raises(TimeoutError):
            await collect()
        await page.goto(f"{cluster.url('n1')}/ui/#/lock/attempt")
        await expect(page.locator(".verdict")).to_contain_text("failed. If the key belongs to")
        await store_result(page, "Resolve as done", HOSTILE, "The result is not JSON")
        await expect(page.locator(".theirs")).to_have_text(HOSTILE)
        await expect(page.locator("img")).to_have_count(0)
        await expect(page.locator(".rows").last).to_contain_text("failed")
        receipt = {"charge": HOSTILE}
        await store_result(page, "Correct the result", json.dumps(receipt), "The key is done")
        await expect(page.get_by_text("marked done by ada")).to_have_count(2)
        assert await collect() == receipt
        assert holdfast.DAY < (await hf.read_lock("attempt")).closed.remaining <= 2 * holdfast.DAY


@pytest.mark.release
async def test_operator_can_mark_an_unlocked_key_completed_after_its_last_holder_failed(
    cluster, page
):
    """An operator can mark a key as done in the web console even if the key is free because its last holder failed.

    The request needs a fencing token. Nobody holds or blocks such a key, so the console must send the last holder's token.
    """
    async with holdfast.connect(cluster.url("n1")) as hf, hf.lock("failing") as grant:
        grant.mark_failed()
    await page.goto(f"{cluster.url('n1')}/ui/#/lock/failing")
    await expect(page.locator(".verdict")).to_contain_text(f"(token {grant.token}) failed")
    await store_result(page, "Resolve as done", "null", "The key is done")
    await expect(page.locator(".verdict")).to_contain_text("Done.")


@pytest.mark.release
async def test_operator_can_force_release_all_locks_of_a_session(cluster, scene, page):
    holder = await scene.program("runaway import")
    for number in range(7):
        await holder.lock(f"runaway/{number}")
    await page.goto(f"{cluster.url('n1')}/ui/#/sessions")
    await page.get_by_label("Find programs").fill("runaway")
    await page.get_by_role("link", name="runaway import").click()
    await expect(page.get_by_role("heading", name="Holds 7 locks")).to_be_visible()
    await act(page, "End all that it holds", "End all of them")
    await expect(page.get_by_role("dialog")).to_contain_text("7 holds ended.")
    await page.get_by_role("dialog").get_by_role("button", name="Close").click()
    await expect(page.get_by_role("heading", name="Holds 0 locks")).to_be_visible()


async def test_operator_can_transfer_leadership(cluster, page):
    await page.goto(f"{cluster.url('n1')}/ui/#/cluster")
    leader = page.get_by_role("row").filter(has_text="leader")
    before = await leader.locator("strong").inner_text()
    await act(page, "Transfer the leadership", "Transfer it")
    await expect(page.get_by_role("dialog")).to_contain_text("leads now.")
    await page.get_by_role("dialog").get_by_role("button", name="Close").click()
    await expect(leader.locator("strong")).not_to_have_text(before)


@pytest.mark.release
async def test_operator_can_find_and_force_release_a_lock_using_only_the_keyboard(
    cluster, scene, page
):
    await (await scene.program("hung worker")).lock("keyboard/1")
    await page.goto(f"{cluster.url('n1')}/ui/")
    await expect(page.get_by_label("Find locks")).to_be_visible()
    await page.keyboard.press("/")
    await page.keyboard.type("keyboard/1")
    await page.keyboard.press("Enter")
    await expect(page.locator("main")).to_be_focused()
    end = page.get_by_role("button", name="End this hold by force")
    await expect(end).to_be_visible()
    await tab_to(end)
    await page.keyboard.press("Enter")
    await page.keyboard.type("hung")
    await page.keyboard.press("Tab")
    await page.keyboard.type("ada")
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("button", name="Close")).to_be_focused()
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("dialog")).to_have_count(0)
    await expect(page.locator(".verdict")).to_contain_text("Free.")
