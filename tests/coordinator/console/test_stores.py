"""Tests of the web console of a SQL or Redis store, in Chromium."""

from __future__ import annotations

import asyncio
import contextlib
import re
import sqlite3
from typing import TYPE_CHECKING

import pytest
from playwright.async_api import expect

from coordinator.console.payments import leave_one_of_each
from coordinator.console.scene import HOSTILE
from coordinator.console.store_scene import (
    REDIS,
    SQL_STORES,
    STORES,
    Workers,
    find_address,
    keep_in_gate,
    put_behind_proxy,
    serve,
    start_pause,
)
from holdfast.cli.store_console import calls, routes

if TYPE_CHECKING:
    from playwright.async_api import Locator, Page

ONLY_OF_A_CLUSTER = re.compile(
    r"cluster|\bnode|leader|quorum|history|audit log|Sessions|on_unclean|Delayed|NaN|undefined",
    re.IGNORECASE,
)
ONLY_OF_RECORDS = re.compile(r"closed key|once\(\)|in doubt|record|result|resolve", re.IGNORECASE)

pytestmark = [
    pytest.mark.timeout(240),  # the first one starts the browser and a server
    pytest.mark.asyncio(loop_scope="session"),
    pytest.mark.sampled("store", per_file=True),
]


@pytest.fixture
def address(request: pytest.FixtureRequest, store: str) -> str:
    return find_address(request, store)


async def check_sentences(page: Page, store: str) -> None:
    """Check that neither the text nor a tooltip of the page mentions what the store lacks."""
    text = await page.evaluate(
        "[...document.querySelectorAll('nav, main, dialog')].map((each) => each.innerText)"
        ".concat([...document.querySelectorAll('[title]')].map((each) => each.title)).join()"
    )
    assert ONLY_OF_A_CLUSTER.findall(text) == []
    assert store != "redis" or ONLY_OF_RECORDS.findall(text) == []


async def fill_dialog(page: Page, button: str) -> Locator:
    await page.get_by_role("button", name=button).first.click()
    dialog = page.get_by_role("dialog")
    await dialog.get_by_label("Reason").fill("it hangs")
    await dialog.get_by_label("Your name").fill("ada")
    return dialog


@pytest.mark.parametrize("store", STORES)
async def test_chain_leads_to_stuck_holder_and_force_grants_next_waiter(
    store, address, page, caplog
):
    async with Workers(address) as workers, serve(address, can_change=True) as console:
        await workers.hold("stuck", "accounts/7", context=HOSTILE)
        await workers.hold(HOSTILE, HOSTILE)
        await workers.wait("report", "accounts/7", holding="reports/nightly")
        await page.goto(console.link())
        rows = page.locator("tbody tr")
        await expect(rows).to_contain_text(["accounts/7", HOSTILE, "waits for another lock"])
        assert "token" not in page.url
        await check_sentences(page, store)

        await page.get_by_role("link", name="reports/nightly").click()
        await expect(page.locator(".verdict")).to_contain_text("The chain is blocked by stuck")
        await check_sentences(page, store)
        await page.get_by_role("link", name="Go to").click()
        await expect(page.locator(".verdict")).to_contain_text(HOSTILE)
        await expect(page.locator("img")).to_have_count(0)

        dialog = await fill_dialog(page, "End this hold by force")
        await expect(dialog).to_contain_text("report is next and gets the lock.")
        await check_sentences(page, store)
        await dialog.get_by_role("button", name="End the hold").click()
        await dialog.get_by_role("button", name="Close").click()
        await expect(page.locator(".verdict")).to_contain_text("report has held it")
        assert "'ada' forced the release of 'accounts/7'" in caplog.text

        await page.goto(f"{console.origin}/ui/#/lock/accounts")
        await expect(page.locator(".verdict")).to_contain_text("below it: 1 held")
        await check_sentences(page, store)
        await page.goto(f"{console.origin}/ui/#/locks/none")
        await expect(page.get_by_text("No lock with this prefix")).to_be_visible()
        await check_sentences(page, store)


@pytest.mark.release
@pytest.mark.parametrize("store", STORES)
async def test_read_only_page_shows_deadlock_and_names_the_flag_in_place_of_buttons(
    store, address, page
):
    async with Workers(address) as workers, serve(address) as console:
        await workers.deadlock("stock/blue", "stock/red")
        await page.goto(console.link("/lock/stock%2Fblue"))
        await expect(page.locator(".verdict")).to_contain_text("Probably a deadlock")
        await expect(page.locator(".verdict")).to_contain_text("--allow-changes")
        await expect(page.get_by_role("button")).to_have_count(0)
        await check_sentences(page, store)


@pytest.mark.parametrize("store", keep_in_gate("sqlite", SQL_STORES))
async def test_closed_keys_are_listed_exported_and_resolved(store, address, page, caplog):
    async with Workers(address) as workers, serve(address, can_change=True) as console:
        hf = await workers.connect("payments")
        await leave_one_of_each(hf, "payments")
        await page.goto(console.link("/closed"))
        await expect(page.locator("tbody tr")).to_have_count(5)
        await expect(page.locator("nav .count")).to_contain_text("2")
        await check_sentences(page, store)
        async with page.expect_download() as download:
            await page.get_by_role("button", name="Export the list").click()
        exported = await (await download.value).path()
        assert (await asyncio.to_thread(exported.read_text)).count("payments/") == 5

        await page.get_by_role("link", name="payments/1234/refund").click()
        dialog = await fill_dialog(page, "Resolve as not done")
        await check_sentences(page, store)
        await dialog.get_by_role("button", name="Resolve and reopen").click()
        await expect(dialog).to_contain_text("The key is open")
        assert (await hf.read_lock("payments/1234/refund")).closed is None
        assert re.search(
            "'ada' resolved 'payments/1234/refund' .* as not done: 'it hangs'", caplog.text
        )


@pytest.mark.release
@pytest.mark.parametrize("store", ["sqlite"])
async def test_force_from_an_old_dialog_spares_the_next_holder(address, page):
    async with Workers(address) as workers, serve(address, can_change=True) as console:
        first = await workers.connect("first")
        await first.acquire_lock("k")
        await page.goto(console.link("/lock/k"))
        dialog = await fill_dialog(page, "End this hold by force")
        await first.release_lock("k")
        token = await workers.hold("second", "k")
        await dialog.get_by_role("button", name="End the hold").click()
        await expect(dialog).to_contain_text("That hold has ended already. Nothing was changed.")
        assert [each.token for each in (await first.read_lock("k")).holders] == [token]


@pytest.mark.parametrize("store", [REDIS])
async def test_force_with_lost_reply_stays_unknown_until_a_retry_is_answered(
    store, address, page, caplog
):
    async with (
        Workers(address) as workers,
        put_behind_proxy(address) as (proxy, proxied),
        serve(proxied, can_change=True) as console,
    ):
        # The first force loads its script, so that the lost reply is that of the script's run.
        warm_up = {"key": "other", "token": 1, "operator": "ada", "reason": "none"}
        assert (await console.call("locks/force-release", warm_up))[1]["code"] == "not_held"
        token = await workers.hold("stuck", "k")
        await page.goto(console.link("/lock/k"))
        dialog = await fill_dialog(page, "End this hold by force")
        confirm = dialog.get_by_role("button", name="End the hold")
        proxy.lose_reply_to(str(token).encode(), then_dead=True)
        await confirm.click()
        await expect(dialog).to_contain_text("The outcome is unknown")
        assert "'ada' tried to force 'k'" in caplog.text

        await confirm.click()
        await expect(dialog).to_contain_text("an earlier one may have taken effect")
        await expect(page.locator(".notice")).to_contain_text("The store cannot be read")
        await expect(page.locator(".verdict")).to_contain_text(
            "stuck held this lock at the last update"
        )
        await check_sentences(page, store)

        proxy.revive()
        await confirm.click()
        # The lost reply may be that of the commit, in which case this try is a repeat.
        await expect(dialog).to_contain_text("hold has ended")
        await expect(page.locator(".verdict")).to_contain_text("Free.")


@pytest.mark.release
@pytest.mark.parametrize("store", ["sqlite"])
async def test_long_hold_gets_the_advice_for_a_hang_although_nobody_waits(address, page):
    async def lengthen_hold(route):
        response = await route.fetch()
        body = await response.json()
        for holder in body.get("holders", []):  # the page also lists the keys below this one
            holder["held_ms"] += 60_000
        await route.fulfill(response=response, json=body)

    async with Workers(address) as workers, serve(address) as console:
        await workers.hold("one", "report")
        await page.route("**/locks/read*", lengthen_hold)
        await page.goto(console.link("/lock/report"))
        await expect(page.get_by_text("Nobody waits.").first).to_be_visible()
        await expect(page.get_by_text("If this one hangs, stop it")).to_be_visible()


@pytest.mark.release
@pytest.mark.parametrize("store", STORES)
async def test_dialog_says_that_force_ends_one_permit_but_all_readers(store, address, page):
    async with Workers(address) as workers, serve(address, can_change=True) as console:
        for owner in ("one", "two"):
            await workers.hold(owner, "partner", mode="shared", limit=3)
            await workers.hold(owner, "catalogue", mode="shared")
        hf = await workers.connect("observer")
        for key, sentence, left in (
            ("partner", "Its permit becomes free", ["two"]),
            ("catalogue", "So do all other shared holds", []),
        ):
            await page.goto(console.link(f"/lock/{key}"))
            await expect(page.get_by_role("heading", name=key)).to_be_visible()
            dialog = await fill_dialog(page, "End by force")
            await expect(dialog).to_contain_text(sentence)
            await check_sentences(page, store)
            await dialog.get_by_role("button", name="End the hold").click()
            await dialog.get_by_role("button", name="Close").click()
            assert [each.owner for each in (await hf.read_lock(key)).holders] == left


@pytest.mark.release
@pytest.mark.parametrize("store", ["sqlite"])
async def test_launch_code_opens_one_tab_which_survives_a_reload_and_notices_the_end(address, page):
    async with Workers(address) as workers, serve(address) as console:
        await workers.hold("worker", "k")
        launch = f"{console.origin}/ui/#token={console.access.issue_launch_code()}"
        await page.goto(launch)
        await expect(page.locator("tbody")).to_contain_text("worker")
        await page.reload()
        await expect(page.locator("tbody")).to_contain_text("worker")
        other = await page.context.new_page()
        await other.goto(launch)
        await expect(other.get_by_text("Open the whole link")).to_be_visible()
        await other.goto(console.link())
        await expect(other.locator("tbody")).to_contain_text("worker")
    await expect(other.locator(".notice")).to_contain_text("holdfast ui is not responding")


@pytest.mark.release
@pytest.mark.parametrize("store", ["sqlite"])
async def test_hold_of_an_older_worker_is_shown_without_its_age(store, address, page):
    async with Workers(address) as workers, serve(address) as console:
        await workers.hold("old worker", "k")
        with contextlib.closing(sqlite3.connect(address.removeprefix("sqlite:///"))) as file, file:
            file.execute("UPDATE holdfast_locks SET hold_details = NULL")
        await page.goto(console.link("/lock/k"))
        await expect(page.locator(".verdict")).to_contain_text("held it for an unknown time")
        await check_sentences(page, store)


@pytest.mark.release
@pytest.mark.parametrize("store", ["sqlite"])
async def test_page_says_when_locks_are_not_ranked_or_followed(address, page, monkeypatch):
    monkeypatch.setattr(routes, "PAGE_KEYS", 12)
    async with Workers(address) as workers, serve(address) as console:
        hf = await workers.connect("worker")
        for number in range(61):
            await hf.acquire_lock(f"k/{number:02}")
        await page.goto(console.link())
        await expect(
            page.get_by_text("the first 50 of 60 locks. More locks are in use")
        ).to_be_visible()
        await page.goto(f"{console.origin}/ui/#/lock/k%2F60")
        await expect(page.locator(".verdict")).to_contain_text("worker has held it")
        await expect(page.locator(".verdict")).to_contain_text("Too many locks are in use")


@pytest.mark.release
async def test_banner_of_a_new_mysql_store_claims_no_loss(mysql_url, page):
    async with Workers(mysql_url) as workers, serve(mysql_url) as console:
        await leave_one_of_each(await workers.connect("payments"), "payments")
        await page.goto(console.link("/closed"))
        await expect(page.locator(".notice")).to_contain_text(
            re.compile("after tables were created .* ago: the store is new")
        )


@pytest.mark.release
@pytest.mark.parametrize("store", ["sqlite"])
async def test_verification_banner_names_a_command_with_the_address(store, address, page):
    async with Workers(address) as workers, serve(address) as console:
        hf = await workers.connect("operator")
        await hf.start_verification(reason="a restore", operator="ada")
        await page.goto(console.link())
        await expect(page.locator(".notice")).to_contain_text(
            "holdfast verification end --endpoints"
        )
        await check_sentences(page, store)


@pytest.mark.parametrize("store", ["sqlite"])
async def test_pause_is_shown_on_every_screen_until_it_is_ended(store, address, page, monkeypatch):
    monkeypatch.setattr(calls, "REUSE_SECONDS", 0.0)
    await start_pause(address)
    banner = page.locator(".notice", has_text="Grants are paused")
    async with Workers(address) as workers, serve(address) as console:
        await page.clock.install()
        await page.goto(console.link())
        for route, text in (
            ("locks", "The store shows no lock here"),
            ("closed", "Closed keys"),
            ("lock/k", "The store shows no holder, but grants are paused."),
        ):
            await page.evaluate("(route) => { location.hash = `#/${route}`; }", route)
            await expect(page.locator("main")).to_contain_text(text)
            await expect(banner).to_contain_text(
                re.compile(r"\d+ s\. The store may have lost .*table")
            )
        await check_sentences(page, store)

        await (await workers.connect("operator")).end_verification(reason="a test", operator="ada")
        await page.clock.fast_forward(4000)
        await expect(banner).to_have_count(0)
        await expect(page.locator(".verdict")).to_contain_text("Free.")


@pytest.mark.release
@pytest.mark.parametrize("store", [REDIS])
async def test_pause_counts_down_and_disappears_without_a_further_answer(store, address, page):
    banner = page.locator(".notice", has_text="Grants are paused")
    async with serve(address) as console:
        pause = {"left_ms": 4000, "reason": HOSTILE, "is_after_loss": False}
        await page.route("**/console/pause", lambda route: None)
        await page.route(
            "**/console/pause", lambda route: route.fulfill(json={"pause": pause}), times=1
        )
        await page.clock.install(time=0)
        await page.clock.pause_at(3600)
        await page.goto(console.link())
        await expect(banner).to_contain_text(f"another 4 s. {HOSTILE}. If it had locks before")
        await check_sentences(page, store)
        await page.clock.run_for(3000)
        await expect(banner).to_contain_text("another 1 s")
        await page.clock.run_for(1000)
        await expect(banner).to_have_count(0)
